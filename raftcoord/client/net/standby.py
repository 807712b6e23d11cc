"""Standby connections to followers, which spare the client a TLS handshake after a failover.

A TLS handshake costs each side up to 3 ms of CPU time. After a failover all clients reconnect at once, and
with a thousand clients, sessions would expire before every handshake was done. So a client with a token
connects and authenticates to the followers in advance, and only sends a new hello when one becomes the
leader.

Invariants:
  1. Standby connections are optional. Without one, leader discovery connects as usual.
  2. They are opened slowly, one at a time, and only while the client has a session. Leader discovery also
     leaves its connections to followers here, so it needs one handshake per replica, however long it runs.
  3. Each replica has at most one, however many addresses it has. The leader has none.
  4. A connection is removed from the pool while it is in use.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from raftcoord.client.addresses import KnownReplicas
from raftcoord.client.logs import get_logger
from raftcoord.client.net.backoff import ConnectTimeouts
from raftcoord.client.net.connection import ClientLink
from raftcoord.client.net.handshake import is_hello, try_handshake
from raftcoord.client.net.resolver import Endpoint, Resolver
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.errors import Code
from raftcoord.protocol.versions import STANDBY_SINCE
from raftcoord.runtime import Runtime

logger = get_logger(__name__)

STANDBY_MAX: Final = 6
PAUSE_S: Final = 10.0  # the average delay before opening or refreshing a connection
RENEW_AFTER_S: Final = 100.0  # replicas close them after five minutes, and many firewalls sooner
RETRY_AFTER_S: Final = 15.0  # for an unreachable endpoint, whose replica may be about to start
RETRY_AFTER_REJECTION_S: Final = 300.0
ENDPOINTS_MAX: Final = 100  # the number of endpoints to remember


class _Standby(msgspec.Struct, frozen=True, eq=False):
    """An idle connection to a follower. `answered_at` is the time of its last response, on the client's
    clock.
    """

    connection: ClientLink
    server: object  # the replica's name
    answered_at: float


class StandbyConnections:
    """The pool of standby connections of one client. Bound to one event loop.

    Args:
        leader: returns the name of the replica where the session is attached, and the cluster version.
    """

    def __init__(
        self,
        replicas: KnownReplicas,
        resolver: Resolver,
        token: TokenSource,
        runtime: Runtime,
        leader: Callable[[], tuple[object, int]],
    ) -> None:
        self._replicas = replicas
        self._resolver = resolver
        self._token = token
        self._runtime = runtime
        self._leader = leader
        self._timeouts = ConnectTimeouts()
        self._ready: dict[str, _Standby] = {}  # all three are keyed by endpoint name
        self._servers: dict[str, object] = {}  # the replica last seen at each endpoint
        self._not_before: dict[str, float] = {}  # when to retry a failed endpoint
        self._task: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<StandbyConnections {list(self._ready)}>"

    def __len__(self) -> int:
        return len(self._ready)

    def __contains__(self, name: str) -> bool:
        return name in self._ready

    def start(self, name: str) -> None:
        """Start opening connections to followers, now that the leader at endpoint `name` has attached the
        session.
        """
        self._servers[name], _ = self._leader()
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._maintain_loop())

    def pause(self) -> list[asyncio.Task[None]]:
        """Stop opening connections during leader discovery. Return the cancelled task, if any, in a list."""
        task, self._task = self._task, None
        if task is None:
            return []
        task.cancel()
        return [task]

    def close(self) -> list[asyncio.Task[None]]:
        """Close all connections. Return the cancelled task, if any, in a list."""
        tasks = self.pause()
        for name in list(self._ready):
            self._close(name)
        return tasks

    def take(self, name: str) -> ClientLink | None:
        """Remove and return the connection to an endpoint, or None if there is none."""
        standby = self._ready.pop(name, None)
        if standby is None:
            return None
        standby.connection.on_closed = lambda: None
        return standby.connection

    def keep(self, name: str, connection: ClientLink) -> None:
        """Add a follower connection to the pool. A replica of an older release will close it."""
        if len(self._ready) >= STANDBY_MAX:  # hints can name any address
            connection.close()
        if connection.is_open:
            standby = _Standby(connection, self._servers.get(name), self._runtime.clock.now())
            connection.on_message = lambda message: connection.close()  # no message is expected
            connection.on_closed = lambda: self._forget(name, standby)
            self._ready[name] = standby

    def _forget(self, name: str, standby: _Standby) -> None:
        if self._ready.get(name) is standby:
            del self._ready[name]

    async def _maintain_loop(self) -> None:
        while True:
            await asyncio.sleep(PAUSE_S * (0.5 + self._runtime.rng.random()))
            server, _ = self._leader()
            for name in [name for name, standby in self._ready.items() if standby.server == server]:
                self._close(name)  # now the leader, and the session is attached through another connection
            endpoints = [
                endpoint
                for endpoint in await self._resolver.resolve(self._replicas.all)
                if self._needs_handshake(endpoint)
            ]
            if endpoints:
                await self._open_or_refresh(endpoints[int(self._runtime.rng.random() * len(endpoints))])

    def _needs_handshake(self, endpoint: Endpoint) -> bool:
        """Whether to open a connection to `endpoint`, or to refresh one that has been idle for long."""
        now = self._runtime.clock.now()
        standby = self._ready.get(endpoint.name)
        if standby is not None:
            return now - standby.answered_at > RENEW_AFTER_S
        return (
            self._leader()[1] >= STANDBY_SINCE
            and len(self._ready) < STANDBY_MAX
            and now >= self._not_before.get(endpoint.name, 0.0)
            and self._is_free(self._servers.get(endpoint.name))
        )

    def _is_free(self, server: object) -> bool:
        """Whether a replica is neither the leader nor already in the pool (invariant 3)."""
        taken = self._leader()[0], *(standby.server for standby in self._ready.values())
        return server is None or server not in taken

    def _close(self, name: str) -> None:
        if (connection := self.take(name)) is not None:
            connection.close()

    async def _open_or_refresh(self, endpoint: Endpoint) -> None:
        """Open a standby connection, or send a hello on the existing one to keep it alive."""
        options = {"cluster": self._replicas.cluster}
        existing = self.take(endpoint.name)
        response = await try_handshake(
            self._timeouts, self._runtime, endpoint, "standby", options, self._token, standby=existing
        )
        if len(self._servers) + len(self._not_before) > ENDPOINTS_MAX:  # addresses may change many times
            self._servers.clear()
            self._not_before.clear()
        now = self._runtime.clock.now()
        if isinstance(response, str):
            self._not_before[endpoint.name] = now + RETRY_AFTER_S
            return
        connection, message, _ = response
        code, payload = message[2:] if is_hello(message) else (None, None)
        if code != Code.OK or type(payload) is not dict:
            self._not_before[endpoint.name] = now + RETRY_AFTER_REJECTION_S
            connection.close()
            return
        server = self._servers[endpoint.name] = payload.get("server")
        if self._is_free(server):
            self.keep(endpoint.name, connection)
        else:
            connection.close()
