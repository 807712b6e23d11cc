"""Data folders that are lost, damaged, or older copies, while all other replicas are up.

A replica gets from the others what it lacks. If it cannot know what it had promised, it gets its place back
as a new member. All else it has to notice, and say so. Then it is replaced by one with an empty folder.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.nemesis.family import Family, Scene, Work
from jepsen_tests.nemesis.operator import PATIENCE_S, all_up, back_up, renew, settled, until

_HEALED: Final = ("caught_up_after_damage", "folder_given_up")
_REFUSED: Final = "damaged"
_DAMAGE: Final = b"\xa5" * 16


async def _older(scene: Scene) -> str:
    """The folder is replaced by a copy that was made before the last start."""
    victim = scene.rng.choice(scene.cluster.replicas)
    copy = victim.data.with_name(f"{victim.data.name}.copy")
    await victim.stop()
    shutil.copytree(victim.data, copy)
    victim.start()
    await all_up(scene.cluster)  # only who has met the later start can tell that the copy is older
    await asyncio.sleep(scene.for_s)

    def put_back() -> None:
        shutil.rmtree(victim.data)
        copy.rename(victim.data)

    await _renewed(scene, victim, put_back)
    return f"{victim.name} noticed that its folder was an older copy, and got its place back"


async def _deleted(scene: Scene) -> str:
    """The folder is deleted."""
    victim = scene.rng.choice(scene.cluster.replicas)
    await _renewed(scene, victim, lambda: shutil.rmtree(victim.data))
    return f"{victim.name} lost its folder, and got its place back"


async def _renewed(scene: Scene, victim: Replica, harm: Callable[[], None]) -> None:
    """Kill a replica, harm its folder, and see it get its place back as a new member."""
    await all_up(scene.cluster)
    before = await victim.status(timeout_s=PATIENCE_S)
    assert before is not None, f"{victim.name} is up, and does not answer"
    victim.kill()
    victim.excuse()

    async def is_replaced() -> bool:
        leader = await scene.cluster.leader()
        now = None if leader is None else await leader.status()
        return now is not None and before["id"] not in {now["id"], *(peer["id"] for peer in now["peers"])}

    try:
        harm()
        victim.start()
        await until(is_replaced, f"{victim.name} gets its place back")
        await settled(scene.cluster)
    finally:
        victim.start()
        victim.excuse(for_s=0)


def _damaged(pattern: str, *, with_backup: bool = False) -> Work:
    """Return a fault that damages the newest file of that kind.

    Args:
        with_backup: take a backup first, for which the leader writes a snapshot.
    """

    async def work(scene: Scene) -> str:
        if with_backup:
            await back_up(scene.cluster, scene.cluster.replicas[0])
        victim = scene.rng.choice([one for one in scene.cluster.replicas if [*one.data.glob(pattern)]])

        def damage() -> str:
            return f"a damaged {_overwrite(max(victim.data.glob(pattern)), scene.rng)}"

        return await harmed(scene, victim, damage)

    return work


def _overwrite(path: Path, rng: Random) -> str:
    """Overwrite some bytes in the first half of what was written; return which."""
    data = path.read_bytes()
    offset = rng.randrange(len(data.rstrip(b"\0")) // 2)
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(_DAMAGE)
    return f"{path.name}, at byte {offset}"


async def harmed(scene: Scene, victim: Replica, harm: Callable[[], str]) -> str:
    """Kill a replica while all others are up, harm its folder, and see it heal.

    If it refuses its folder instead, it has to say so. Then it is replaced.
    """
    await all_up(scene.cluster)
    victim.kill()
    victim.excuse()
    try:
        what = harm()
        printed = len(victim.log_text())

        def has_healed() -> bool:
            text = victim.log_text()[printed:]
            return any(each in text for each in _HEALED)

        async def has_refused() -> bool:
            has_said = _REFUSED in victim.log_text()[printed:] and victim.pid is None
            return has_said or has_healed()

        victim.start()
        await until(has_refused, f"{victim.name} refuses {what}, and says {_REFUSED!r}")
        if has_healed():
            await settled(scene.cluster)
            return f"{victim.name} went on with {what}"
        await renew(scene.cluster, victim)
    finally:
        victim.start()
        victim.excuse(for_s=0)
    return f"{victim.name} refused {what}, and was replaced"


FAMILY: Final = Family(
    about="a data folder is deleted, damaged or an older copy; the replica heals, or is replaced",
    faults={
        "older copy": _older,
        "deleted": _deleted,
        "damaged log": _damaged("journal/*.log"),
        "damaged snapshot": _damaged("snapshots/*.snap", with_backup=True),
        "damaged list of starts": _damaged("starts"),
    },
    seconds=(0.5, 2.0),
    heals_within_s=5.0,
    is_alone=True,
)
