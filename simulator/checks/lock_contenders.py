"""Clients that compete for one lock, and need no shared log to check it: they may reach different clusters.

Checked invariants:
  1. Once a client has acquired the lock, no other client believes that it still holds the lock.
"""

import asyncio
import contextlib
from typing import Any, Final

from raftcoord import aio
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.runtime import Runtime
from raftcoord.testing.world.hosts import ReplicaHost, SimRng
from raftcoord.testing.world.network import HostNetwork
from raftcoord.testing.world.process import Process, SimClock
from raftcoord.testing.world.scheduler import seeded_rng
from raftcoord.testing.world.violation import Violation
from raftcoord.testing.world.world import World

SESSION_TTL_S: Final = 2.0  # below a restored replica's probation, so a lost cluster's grants have expired
ATTEMPT_S: Final = 0.5
POLL_S: Final = 0.05
_FIRST_NUMBER: Final = 100  # above the process numbers of the replicas


class LockContenders:
    """One client per replica. Each tries for the lock while its replica serves, and never releases it.

    Attributes:
        grants: how often the lock was acquired since `start`.
    """

    def __init__(self, world: World[Any], secret: str) -> None:
        self._world, self._secret = world, secret
        self._processes: list[Process] = []
        self._is_stopping = False
        self._newest = ("", 0)  # the client that acquired the lock last, and its fencing token
        self.grants = 0

    @property
    def fence(self) -> int:
        """The fencing token of the latest grant, or 0."""
        return self._newest[1]

    def start(self) -> None:
        """Start the clients, in place of any that ran before."""
        self.kill()
        world, self._is_stopping, self.grants = self._world, False, 0
        for number, host in enumerate(world.replicas.values(), start=_FIRST_NUMBER):
            name, clock = f"c{number}", SimClock(world.scheduler, start_s=1000.0 * number, rate=1.0)
            rng = seeded_rng(world.seed, name)
            process = Process(world.scheduler, name=name, number=number, clock=clock, rng=rng)
            network = HostNetwork(world.network, process, name)
            runtime = Runtime(clock=clock, rng=SimRng(rng), network=network, reports_stalls=False)
            self._processes.append(process)
            process.spawn(self._contend(name, host, runtime))

    def stop(self) -> None:
        """Make each client close after its current attempt."""
        self._is_stopping = True

    def kill(self) -> None:
        """Kill the client processes."""
        for process in self._processes:
            process.kill()
        self._processes.clear()

    async def _contend(self, name: str, host: ReplicaHost, runtime: Runtime) -> None:
        while not self._is_stopping:
            await asyncio.sleep(POLL_S)
            if host.server is None or not host.server.frontend.is_serving:
                continue
            # A new client each time, because a client that has seen the new cluster avoids the old cluster.
            client = aio.Client(
                host.config.listen,
                name=name,  # the default name is random
                namespace=False,
                session_ttl=SESSION_TTL_S,
                timeout=ATTEMPT_S,
                set_as_default=False,
                runtime=runtime,
            )
            client._token = TokenSource.of_secret(self._secret)
            with contextlib.suppress(RaftcoordError):
                lock = aio.Lock("leader", client)
                if await lock.acquire(timeout=ATTEMPT_S):
                    await self._hold(name, lock)
            await client.close()

    async def _hold(self, name: str, lock: aio.Lock) -> None:
        """Check invariant 1 until `lock.fence` raises LockLost."""
        self._newest = (name, lock.fence)
        self.grants += 1
        while not self._is_stopping:
            if (own := (name, lock.fence)) != self._newest:
                text = f"two clients hold the lock, as (name, fencing token): {own} and {self._newest}"
                self._world.scheduler.fail(Violation("one holder across clusters", text))
            await asyncio.sleep(POLL_S)
