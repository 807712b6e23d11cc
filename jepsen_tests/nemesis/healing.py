"""The steps that `damage`, `wear` and `folders` share: break one disk, and require that its replica heals.

Invariants:
  1. The replica heals without an operator. If it exits or stays behind, the run is INVALID.
  2. A write that was acknowledged just before the fault is read back afterwards, whatever the workload.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, TypeAlias

from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.hosts.corruption import Corruption, Target, log_end, read_segments
from jepsen_tests.hosts.replica import POLL_INTERVAL_S, Replica
from jepsen_tests.log_messages import CORRUPTION_FOUND, CORRUPTION_SKIPPED, DIRECTORY_OPENED, REJOIN_ALLOWED
from jepsen_tests.nemesis.family import FaultAction, FaultContext, InvariantViolated, NoEffect, one_at_a_time
from jepsen_tests.nemesis.operator import wait_until
from raftcoord import aio
from raftcoord.protocol.errors import RaftcoordError

WINDOW_S: Final = 1.0  # the manual excludes the loss of only the batches from this long before a crash
ELECTION_S: Final = 1.5  # enough for two election timeouts
_WITNESS: Final = "witness"
_CALL_TIMEOUT_S: Final = 5.0

# Takes the victim, the lagging replicas and a function that corrupts the disk. Returns that function's text.
Crash: TypeAlias = Callable[[FaultContext, Replica, Sequence[Replica], Callable[[], str]], Awaitable[str]]


async def crash_alone(
    context: FaultContext, victim: Replica, lagging: Sequence[Replica], corrupt: Callable[[], str]
) -> str:
    """Crash only the victim, so that the other replicas keep serving."""
    victim.kill()
    what = corrupt()
    victim.start()
    return what


async def crash_all(
    context: FaultContext, victim: Replica, lagging: Sequence[Replica], corrupt: Callable[[], str]
) -> str:
    """Crash all replicas, and first start the quorum in which only the victim had the latest writes."""
    for replica in context.cluster.replicas:
        replica.send_sigkill()
    for replica in context.cluster.replicas:
        replica.kill()
    what = corrupt()
    await offer_election(context, [victim, *lagging])
    return what


async def offer_election(context: FaultContext, quorum: Sequence[Replica]) -> None:
    """Start `quorum`, and give it the time to elect a leader if it wrongly can."""

    async def have_started() -> bool:
        return all([replica.pid is None or await replica.status() for replica in quorum])

    for replica in quorum:
        replica.start()
    await wait_until(have_started, "the restarted replicas respond")
    deadline = time.monotonic() + ELECTION_S + context.duration_s
    while time.monotonic() < deadline and await context.cluster.leader() is None:  # noqa: ASYNC110
        await asyncio.sleep(POLL_INTERVAL_S)


def corruption_fault(corruptions: Sequence[Corruption], crash: Crash) -> FaultAction:
    """Return a fault that applies one of `corruptions` to a random replica."""

    @one_at_a_time
    async def inject(context: FaultContext) -> str:
        victim = context.rng.choice(context.cluster.replicas)
        return await corrupt_and_heal(context, victim, context.rng.choice(corruptions), crash)

    return inject


async def corrupt_and_heal(
    context: FaultContext,
    victim: Replica,
    corruption: Corruption,
    crash: Crash,
    *,
    may_be_harmless: bool = False,
) -> str:
    """Corrupt the disk of `victim`, and wait until the victim has healed.

    Unless `crash` is `crash_alone`, as many other replicas as possible are down during the latest writes.

    Args:
        may_be_harmless: the victim need not notice the corruption.
    """
    cluster = context.cluster
    others = [replica for replica in cluster.replicas if replica is not victim]
    lagging = [] if crash is crash_alone else context.rng.sample(others, len(others) // 2)
    old_id = await prepare(cluster, victim)
    witness, crashes = context.rng.getrandbits(48), len(victim.crashes)
    try:
        for replica in lagging:
            replica.kill()
        target = await _write_and_age(context, victim, witness)
        log_offset = len(victim.log_text())
        what = await crash(context, victim, lagging, lambda: corruption(target))
    finally:
        for replica in cluster.replicas:
            replica.start()
    if await _call_witness(cluster, lambda variable: variable.get(_CALL_TIMEOUT_S, default=None)) != witness:
        raise InvariantViolated(f"an acknowledged write was lost after {what} on {victim.name}")
    if await wait_until_healed(cluster, victim, what, crashes) != old_id:
        return f"{victim.name} rejoined after {what}"
    if CORRUPTION_FOUND in victim.log_text()[log_offset:]:
        return f"{victim.name} repaired its log after {what}"
    if CORRUPTION_SKIPPED in victim.log_text()[log_offset:]:
        return f"{victim.name} discarded a corrupt segment that it no longer needed after {what}"
    if may_be_harmless:
        return f"{victim.name} needed no repair after {what}"
    raise NoEffect(f"{victim.name} did not notice that {what}")


async def prepare(cluster: Cluster, victim: Replica) -> str:
    """Wait until the cluster is whole and would let `victim` rejoin at once. Return the victim's member id.

    As the manual says, a leader delays a member's second rejoin by a minute, and each further rejoin by
    longer. A restart resets that delay.
    """
    for replica in cluster.replicas:
        since_start = replica.log_text().rpartition(DIRECTORY_OPENED)[2]
        if REJOIN_ALLOWED + victim.member in since_start:
            await replica.stop()
            replica.start()
    return await wait_until_healed(cluster, victim, "the previous fault", len(victim.crashes))


async def wait_until_healed(cluster: Cluster, victim: Replica, what: str, crashes: int) -> str:
    """Wait until all replicas are voters in the same membership and `victim` has caught up. Return its id.

    Args:
        crashes: how often the victim had exited before the fault.
    """
    statuses: dict[str, dict[str, Any]] = {}

    async def has_healed() -> bool:
        nonlocal statuses
        victim.poll_exit()
        if len(victim.crashes) > crashes:
            last_line = victim.log_text().rstrip().rpartition("\n")[2]
            raise InvariantViolated(f"{victim.name} exited instead of healing after {what}: {last_line}")
        statuses = await cluster.statuses()
        ids = {status["id"] for status in statuses.values()}
        return len(statuses) == len(cluster.replicas) and all(
            status["ready"]
            and cluster.is_membership_stable(status)
            and {status["id"], *(peer["id"] for peer in status["peers"])} == ids
            for status in statuses.values()
        )

    await wait_until(has_healed, f"{victim.name} has healed after {what}")
    return str(statuses[victim.name]["id"])


async def _write_and_age(context: FaultContext, victim: Replica, witness: int) -> Target:
    """Write `witness`, and let the victim run until that write is older than the manual's window."""
    earlier = read_segments(victim.data)

    async def has_grown() -> bool:
        return log_end(read_segments(victim.data)) != log_end(earlier)

    await _call_witness(context.cluster, lambda variable: variable.set(witness, timeout=_CALL_TIMEOUT_S))
    await wait_until(has_grown, f"{victim.name} stores a write")
    aged_end, responses = log_end(read_segments(victim.data)), 0

    async def has_aged() -> bool:
        nonlocal responses  # time in which another fault pauses the victim does not count
        responses += await victim.status() is not None
        return responses > WINDOW_S / POLL_INTERVAL_S + 1

    await wait_until(has_aged, f"{victim.name} has run for {WINDOW_S:g} s")
    return Target(victim.data, earlier, aged_end, context.rng)


async def _call_witness(cluster: Cluster, call: Callable[[aio.Variable[Any]], Awaitable[Any]]) -> Any:
    """Retry a call on the witness variable until it succeeds, and return its result."""
    results = []

    async def has_succeeded() -> bool:
        try:
            async with aio.Client(cluster.address, set_as_default=False) as client:
                results.append(await call(aio.Variable(_WITNESS, client=client)))
        except RaftcoordError:
            pass  # another fault is in the way
        return bool(results)

    await wait_until(has_succeeded, "the cluster serves a call")
    return results[0]
