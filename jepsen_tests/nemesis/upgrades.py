"""Rolling upgrades to the next release, and back. In the end the version rises, and nobody can go back.

Both releases run side by side, and each of them leads for a while.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.nemesis.family import Broken, Family, Scene
from jepsen_tests.nemesis.kill import names_of
from jepsen_tests.nemesis.operator import command, order, until
from jepsen_tests.releases import NEXT_RELEASE, ask_for_news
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
    await replica.join()


async def _install_everywhere(scene: Scene, *, newer: bool) -> list[Replica]:
    """Install a release on one replica after the other; those that join meanwhile have it already."""
    scene.cluster.options = _with_release(scene.cluster.options, newer=newer)
    ranked = await scene.cluster.ranked(scene.rng)
    for replica in reversed(ranked):  # the leader last, as the manual says
        await _install(replica, newer=newer)
    return ranked


async def _there_and_back(scene: Scene) -> str:
    """All replicas get the next release, and then this one again."""
    ranked = await _install_everywhere(scene, newer=True)
    await _answers(scene, Code.UPGRADE_NEEDED)
    await asyncio.sleep(scene.for_s)
    await _install_everywhere(scene, newer=False)
    await _answers(scene, Code.UNKNOWN_OPERATION)
    return f"{names_of(ranked)} ran the next release"


async def _side_by_side(scene: Scene) -> str:
    """One replica gets the next release, and leads."""
    newer = (await scene.cluster.ranked(scene.rng))[-1]
    await _install(newer, newer=True)
    await _lead(scene, newer)
    await asyncio.sleep(scene.for_s)
    if (await command(scene.cluster, "upgrade")).code == 0:
        raise Broken("the cluster's version rose, though two replicas run the old release")
    await _install(newer, newer=False)
    return f"{newer.name} led with the next release"


async def _upgrade(scene: Scene) -> str:
    """All get the next release, the version rises, and a replica with the old release refuses to start."""
    await _install_everywhere(scene, newer=True)
    text = await order(scene.cluster, "upgrade")
    await _answers(scene, Code.OK, Code.UNSET)
    late = scene.rng.choice(scene.cluster.replicas)
    printed = len(late.log_text())

    async def has_refused() -> bool:
        return late.pid is None and _TOO_OLD in late.log_text()[printed:]

    late.excuse()
    try:
        await late.stop()
        late.launch.options = _with_release(late.launch.options, newer=False)
        late.start()
        await until(has_refused, f"{late.name} refuses to run the old release")
    finally:
        await _install(late, newer=True)
        late.excuse(for_s=0)
    return f"{text} {late.name} refused to go back"


async def _lead(scene: Scene, replica: Replica) -> None:
    """Hand over until a replica leads."""
    admin = Admin(scene.cluster.address)

    async def leads() -> bool:
        if await scene.cluster.leader() is replica:
            return True
        with contextlib.suppress(RaftcoordError):
            await asyncio.to_thread(admin.transfer_leadership, replica.member)
        return False

    await until(leads, f"{replica.name} leads")


async def _answers(scene: Scene, *codes: Code) -> None:
    """Ask the leader for the operation of the next release; it has to answer with one of these."""
    seen: list[Code] = []

    async def has_answered() -> bool:
        leader = await scene.cluster.leader()
        if leader is None:
            return False
        try:
            seen.append(await asyncio.to_thread(ask_for_news, leader.address))
        except OSError:
            return False
        return True

    await until(has_answered, "a leader answers")
    if seen[0] not in codes:
        raise Broken(f"the operation of the next release was answered with {seen[0].name}")


FAMILY: Final = Family(
    about="replicas get the next release and go back, side by side with others; at last the version rises",
    faults={"there and back": _there_and_back, "side by side": _side_by_side, "upgrade": _upgrade},
    seconds=(0.5, 2.0),
    heals_within_s=15.0,
    last="upgrade",
)
