"""Kubernetes rollouts: each restart gives a replica a new address, while DNS still has the old address.

The replicas are replaced as the Helm chart's StatefulSet replaces its pods: from the highest number down, and
each only once the previous replica is ready. Rollouts follow each other until the time limit.

Invariants:
  1. Every start moves a replica, also a start by another nemesis. The old address drops all packets.
  2. Without another nemesis, no session with the default TTL is lost. The workload's clients cannot show
     that, because their TTLs are shorter, and they are killed and paused. So other clients hold locks.
"""

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Final

from jepsen_tests.clients.objects import CONNECT_WAIT_S
from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.hosts.replica import POLL_INTERVAL_S, ROOT, Replica
from jepsen_tests.nemesis.family import FaultContext, FaultFamily, InvariantViolated, NoEffect, Script
from jepsen_tests.nemesis.operator import TIMEOUT_S
from jepsen_tests.settings import DNS_CACHE_S, NO_READINESS_DELAY, REPLICAS, Settings
from raftcoord import RaftcoordError, aio

HOLDERS: Final = 8
_MANIFEST: Final = ROOT / "cluster" / "kubernetes.yaml"
_STEP_MARGIN_S: Final = 2.0  # the time to stop a replica, and to start the next step


def _readiness_delay_s(settings: Settings) -> float:
    """Return the chart's readiness delay. With another cache time, keep the chart's margin above it."""
    if settings.variant == NO_READINESS_DELAY:
        return 0.0
    (delay_s,) = re.findall(r"initialDelaySeconds: (\d+)", _MANIFEST.read_text(encoding="utf-8"))
    return int(delay_s) - DNS_CACHE_S + settings.dns_cache_s


def time_limit_min_s(settings: Settings) -> float:
    """Return how long the workload must run to cover one rollout."""
    return REPLICAS * (_readiness_delay_s(settings) + _STEP_MARGIN_S)


async def _replace(replica: Replica, settings: Settings) -> bool:
    """Restart a replica, and wait as its readiness probe would. Return whether it became ready."""
    code = await replica.stop()
    replica.start()
    if code is not None and code > 0:  # another nemesis may have killed it
        raise InvariantViolated(f"{replica.name} exited with code {code} after SIGTERM")
    deadline = time.monotonic() + settings.dns_cache_s + TIMEOUT_S
    await asyncio.sleep(_readiness_delay_s(settings))
    while not ((status := await replica.status()) and status["ready"]):
        if time.monotonic() > deadline:
            return False
        await asyncio.sleep(POLL_INTERVAL_S)
    return True


@contextlib.asynccontextmanager
async def _holding_locks(cluster: Cluster, count: int) -> AsyncIterator[Callable[[str], None]]:
    """Hold a lock in each of `count` sessions. Yield a check that takes the last step, for its error."""
    replica_names = ",".join(replica.settings["advertise"] for replica in cluster.replicas)
    async with contextlib.AsyncExitStack() as stack:
        sessions, locks = {}, []
        for number in range(count):
            address = replica_names if number % 2 else cluster.address
            client = aio.Client(address, name=f"holder-{number}", set_as_default=False)
            stack.push_async_callback(client.close)
            await client.connect(CONNECT_WAIT_S)
            locks.append(aio.Lock(f"rollout-{number}", client=client))
            await locks[-1].acquire()
            sessions[client] = client.session_id

        def check(step: str) -> None:
            if lost := sum(client.session_id != session for client, session in sessions.items()):
                raise InvariantViolated(f"{lost} of {count} sessions were lost, with their locks, in {step}")

        yield check
        try:
            for lock in locks:
                await lock.release()
        except RaftcoordError as error:
            raise InvariantViolated(f"a lock did not outlast the last rollout: {error}") from None


async def _roll_until_time_limit(context: FaultContext) -> int:
    """Return the number of complete rollouts."""
    cluster, settings = context.cluster, context.client_pool.settings
    is_alone = len(settings.nemesis) == 1
    ends_at = time.monotonic() + settings.time_limit_s
    rollouts = 0
    async with _holding_locks(cluster, HOLDERS if is_alone else 0) as check_sessions:
        while not rollouts or time.monotonic() + time_limit_min_s(settings) < ends_at:
            for replica in reversed(cluster.replicas):
                is_ready = await _replace(replica, settings)
                check_sessions(f"rollout {rollouts + 1}, after the restart of {replica.name}")
                if not is_ready:
                    failure = InvariantViolated if is_alone else NoEffect
                    raise failure(f"{replica.name} was not ready {TIMEOUT_S:g} s after DNS had its address")
            rollouts += 1
        await asyncio.sleep(ends_at - time.monotonic())  # other nemeses may still restart replicas
    return rollouts


async def _rollouts(context: FaultContext) -> str:
    cluster = context.cluster
    assert cluster.network is not None
    for replica in cluster.replicas:
        replica.launch.before_start = partial(cluster.change_address, replica)
    try:
        rollouts = await _roll_until_time_limit(context)
    finally:
        for replica in cluster.replicas:
            replica.launch.before_start = None
    dropped = cluster.network.dropped_at_old_addresses()
    if not dropped:
        raise NoEffect("no packet was sent to an old address")
    return f"rollouts: {rollouts}; packets dropped at old addresses: {dropped}"


FAMILY: Final = FaultFamily(
    description="replicas restart at the Helm chart's pace, each at a new address that DNS learns late",
    faults={"new addresses": _rollouts},
    needs_network=True,
    needs=("mount", "/etc/resolv.conf", "/etc/nsswitch.conf"),
    uses_dns=True,
    script=Script(replicas=REPLICAS, seconds=0.0),  # see `time_limit_min_s`
)
