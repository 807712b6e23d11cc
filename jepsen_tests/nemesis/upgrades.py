"""Rolling upgrades to the next release, and back. In the end the version rises, and nobody can go back.

Both releases run side by side, and each of them leads for a while.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.nemesis.family import FaultContext, FaultFamily, InvariantViolated
from jepsen_tests.nemesis.kill import names_of
from jepsen_tests.nemesis.operator import command, retry_command, wait_until
from jepsen_tests.releases import NEXT_RELEASE, call_new_operation
from raftcoord.admin.admin import Admin
from raftcoord.protocol.errors import Code, RaftcoordError

_TOO_OLD: Final = "or newer on this host, and start the replica again"


def _with_release(options: list[str], *, newer: bool) -> list[str]:
    return [*(option for option in options if option != NEXT_RELEASE), *[NEXT_RELEASE] * newer]


async def _install(replica: Replica, *, newer: bool) -> None:
    """Install the next release on a replica, or this one again."""
    replica.launch.options = _with_release(replica.launch.options, newer=newer)  # other faults may start it
    await replica.stop()
    replica.start()
    await replica.wait_for_leader()


async def _install_everywhere(context: FaultContext, *, newer: bool) -> list[Replica]:
    """Install a release on one replica after the other; those that join meanwhile have it already."""
    context.cluster.options = _with_release(context.cluster.options, newer=newer)
    ranked = await context.cluster.leader_first(context.rng)
    for replica in reversed(ranked):  # the leader last, as the manual says
        await _install(replica, newer=newer)
    return ranked


async def _upgrade_and_roll_back(context: FaultContext) -> str:
    """All replicas get the next release, and then this one again."""
    ranked = await _install_everywhere(context, newer=True)
    await _expect_response_code(context, Code.UPGRADE_NEEDED)
    await asyncio.sleep(context.duration_s)
    await _install_everywhere(context, newer=False)
    await _expect_response_code(context, Code.UNKNOWN_OPERATION)
    return f"{names_of(ranked)} ran the next release"


async def _mixed_versions(context: FaultContext) -> str:
    """One replica gets the next release, and leads."""
    newer = (await context.cluster.leader_first(context.rng))[-1]
    await _install(newer, newer=True)
    await _make_leader(context, newer)
    await asyncio.sleep(context.duration_s)
    if (await command(context.cluster, "upgrade")).code == 0:
        raise InvariantViolated("the cluster's version rose, though two replicas run the old release")
    await _install(newer, newer=False)
    return f"{newer.name} led with the next release"


async def _upgrade(context: FaultContext) -> str:
    """All get the next release, the version rises, and a replica with the old release refuses to start."""
    await _install_everywhere(context, newer=True)
    text = await retry_command(context.cluster, "upgrade")
    await _expect_response_code(context, Code.OK, Code.UNSET)
    downgraded = context.rng.choice(context.cluster.replicas)
    log_offset = len(downgraded.log_text())

    async def has_refused() -> bool:
        return downgraded.pid is None and _TOO_OLD in downgraded.log_text()[log_offset:]

    downgraded.allow_exit()
    try:
        await downgraded.stop()
        downgraded.launch.options = _with_release(downgraded.launch.options, newer=False)
        downgraded.start()
        await wait_until(has_refused, f"{downgraded.name} refuses to run the old release")
    finally:
        await _install(downgraded, newer=True)
        downgraded.allow_exit(for_s=0)
    return f"{text} {downgraded.name} refused to go back"


async def _make_leader(context: FaultContext, replica: Replica) -> None:
    """Hand over until a replica leads."""
    admin = Admin(context.cluster.address)

    async def leads() -> bool:
        if await context.cluster.leader() is replica:
            return True
        with contextlib.suppress(RaftcoordError):
            await asyncio.to_thread(admin.transfer_leadership, replica.member)
        return False

    await wait_until(leads, f"{replica.name} leads")


async def _expect_response_code(context: FaultContext, *codes: Code) -> None:
    """Ask the leader for the operation of the next release; it has to answer with one of these."""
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

    await wait_until(has_answered, "a leader answers")
    if seen[0] not in codes:
        raise InvariantViolated(f"the operation of the next release was answered with {seen[0].name}")


FAMILY: Final = FaultFamily(
    description="replicas get the next release and go back, side by side with others; at last the version rises",
    faults={"there and back": _upgrade_and_roll_back, "side by side": _mixed_versions, "upgrade": _upgrade},
    seconds=(0.5, 2.0),
    heals_within_s=15.0,
    final_fault="upgrade",
)
