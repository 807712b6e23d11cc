"""Rolling upgrades to a simulated next release, rollbacks, and finally an irreversible version increase.

The two releases run side by side, and each provides the leader for a while.
"""

import asyncio
import contextlib
from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.log_messages import TOO_OLD
from jepsen_tests.nemesis.family import FaultContext, FaultFamily, InvariantViolated, one_at_a_time
from jepsen_tests.nemesis.kill import names_of
from jepsen_tests.nemesis.operator import command, retry_command, wait_until
from jepsen_tests.releases import NEXT_RELEASE, call_new_operation
from raftcoord.admin.admin import Admin
from raftcoord.protocol.errors import Code, RaftcoordError


def _with_release(options: list[str], *, newer: bool) -> list[str]:
    return [*(option for option in options if option != NEXT_RELEASE), *[NEXT_RELEASE] * newer]


async def _install(replica: Replica, *, newer: bool) -> None:
    """Restart a replica with the next release if `newer`, else with the current release."""
    # Set the options first, because another fault may restart the replica at any time.
    replica.launch.options = _with_release(replica.launch.options, newer=newer)
    await replica.stop()
    replica.start()
    await replica.wait_for_leader()


async def _install_everywhere(context: FaultContext, *, newer: bool) -> list[Replica]:
    """Install a release with a rolling restart. Replicas that join meanwhile start with that release."""
    context.cluster.options = _with_release(context.cluster.options, newer=newer)
    ranked = await context.cluster.leader_first(context.rng)
    for replica in reversed(ranked):  # the leader goes last, as the manual recommends
        await _install(replica, newer=newer)
    return ranked


async def _upgrade_and_roll_back(context: FaultContext) -> str:
    """Install the next release on all replicas, then roll back without finalizing the upgrade."""
    ranked = await _install_everywhere(context, newer=True)
    await _expect_response_code(context, Code.UPGRADE_NEEDED)
    await asyncio.sleep(context.duration_s)
    await _install_everywhere(context, newer=False)
    await _expect_response_code(context, Code.UNKNOWN_OPERATION)
    return f"{names_of(ranked)} ran the next release"


async def _mixed_versions(context: FaultContext) -> str:
    """Make one upgraded replica the leader, and check that the upgrade cannot be finalized."""
    newer = (await context.cluster.leader_first(context.rng))[-1]
    await _install(newer, newer=True)
    await _make_leader(context, newer)
    await asyncio.sleep(context.duration_s)
    if (await command(context.cluster, "upgrade")).code == 0:
        raise InvariantViolated("the cluster version increased although two replicas run the old release")
    await _install(newer, newer=False)
    return f"{newer.name} was the leader with the next release"


@one_at_a_time  # the replica that refuses to start must have data to refuse
async def _upgrade(context: FaultContext) -> str:
    """Upgrade all replicas, finalize the upgrade, and check that the old release refuses to start."""
    await _install_everywhere(context, newer=True)
    text = await retry_command(context.cluster, "upgrade")
    await _expect_response_code(context, Code.OK, Code.UNSET)
    downgraded = context.rng.choice(context.cluster.replicas)
    log_offset = len(downgraded.log_text())

    async def has_refused() -> bool:
        return downgraded.pid is None and TOO_OLD in downgraded.log_text()[log_offset:]

    downgraded.allow_exit()
    try:
        await downgraded.stop()
        downgraded.launch.options = _with_release(downgraded.launch.options, newer=False)
        downgraded.start()
        await wait_until(has_refused, f"{downgraded.name} refuses to run the old release")
    finally:
        await _install(downgraded, newer=True)
        downgraded.allow_exit(for_s=0)
    return f"{text} {downgraded.name} refused to downgrade"


async def _make_leader(context: FaultContext, replica: Replica) -> None:
    """Transfer leadership until `replica` is the leader."""
    admin = Admin(context.cluster.address)

    async def leads() -> bool:
        if await context.cluster.leader() is replica:
            return True
        with contextlib.suppress(RaftcoordError):
            await asyncio.to_thread(admin.transfer_leadership, replica.member)
        return False

    await wait_until(leads, f"{replica.name} is the leader")


async def _expect_response_code(context: FaultContext, *codes: Code) -> None:
    """Send the next release's new operation to the leader, and expect one of `codes` in response."""
    seen: list[Code] = []

    async def has_answered() -> bool:
        leader = await context.cluster.leader()
        if leader is None:
            return False
        try:
            seen.append(await asyncio.to_thread(call_new_operation, leader.address))
        except OSError:
            return False
        return True

    await wait_until(has_answered, "a leader responds")
    if seen[0] not in codes:
        raise InvariantViolated(f"unexpected response to the next release's operation: {seen[0].name}")


FAMILY: Final = FaultFamily(
    description="rolling upgrades and rollbacks with mixed releases, followed by a finalized upgrade",
    faults={"there and back": _upgrade_and_roll_back, "side by side": _mixed_versions, "upgrade": _upgrade},
    seconds=(0.5, 2.0),
    heals_within_s=15.0,
    final_fault="upgrade",
)
