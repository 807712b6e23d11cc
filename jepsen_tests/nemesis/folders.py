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
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily
from jepsen_tests.nemesis.operator import (
    TIMEOUT_S,
    back_up,
    replace_data_dir,
    wait_for_all_up,
    wait_for_stable_membership,
    wait_until,
)

_HEALED: Final = ("caught_up_after_damage", "folder_given_up")
_REFUSED: Final = "damaged"
_GARBAGE: Final = b"\xa5" * 16


async def _roll_back(context: FaultContext) -> str:
    """The folder is replaced by a copy that was made before the last start."""
    victim = context.rng.choice(context.cluster.replicas)
    copy = victim.data.with_name(f"{victim.data.name}.copy")
    await victim.stop()
    shutil.copytree(victim.data, copy)
    victim.start()
    await wait_for_all_up(context.cluster)  # only who has met the later start can tell that the copy is older
    await asyncio.sleep(context.duration_s)

    def restore_copy() -> None:
        shutil.rmtree(victim.data)
        copy.rename(victim.data)

    await _expect_rejoin(context, victim, restore_copy)
    return f"{victim.name} noticed that its folder was an older copy, and got its place back"


async def _deleted(context: FaultContext) -> str:
    """The folder is deleted."""
    victim = context.rng.choice(context.cluster.replicas)
    await _expect_rejoin(context, victim, lambda: shutil.rmtree(victim.data))
    return f"{victim.name} lost its folder, and got its place back"


async def _expect_rejoin(context: FaultContext, victim: Replica, corrupt: Callable[[], None]) -> None:
    """Kill a replica, harm its folder, and see it get its place back as a new member."""
    await wait_for_all_up(context.cluster)
    before = await victim.status(timeout_s=TIMEOUT_S)
    assert before is not None, f"{victim.name} is up, and does not answer"
    victim.kill()
    victim.allow_exit()

    async def is_replaced() -> bool:
        leader = await context.cluster.leader()
        now = None if leader is None else await leader.status()
        return now is not None and before["id"] not in {now["id"], *(peer["id"] for peer in now["peers"])}

    try:
        corrupt()
        victim.start()
        await wait_until(is_replaced, f"{victim.name} gets its place back")
        await wait_for_stable_membership(context.cluster)
    finally:
        victim.start()
        victim.allow_exit(for_s=0)


def _corrupt_file(pattern: str, *, with_backup: bool = False) -> FaultAction:
    """Return a fault that damages the newest file of that kind.

    Args:
        with_backup: take a backup first, for which the leader writes a snapshot.
    """

    async def inject(context: FaultContext) -> str:
        if with_backup:
            await back_up(context.cluster, context.cluster.replicas[0])
        victim = context.rng.choice([one for one in context.cluster.replicas if [*one.data.glob(pattern)]])

        def damage() -> str:
            return f"a damaged {_overwrite(max(victim.data.glob(pattern)), context.rng)}"

        return await corrupt_and_recover(context, victim, damage)

    return inject


def _overwrite(path: Path, rng: Random) -> str:
    """Overwrite some bytes in the first half of what was written; return which."""
    data = path.read_bytes()
    offset = rng.randrange(len(data.rstrip(b"\0")) // 2)
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(_GARBAGE)
    return f"{path.name}, at byte {offset}"


async def corrupt_and_recover(context: FaultContext, victim: Replica, corrupt: Callable[[], str]) -> str:
    """Kill a replica while all others are up, harm its folder, and see it heal.

    If it refuses its folder instead, it has to say so. Then it is replaced.
    """
    await wait_for_all_up(context.cluster)
    victim.kill()
    victim.allow_exit()
    try:
        what = corrupt()
        log_offset = len(victim.log_text())

        def has_healed() -> bool:
            text = victim.log_text()[log_offset:]
            return any(each in text for each in _HEALED)

        async def has_refused() -> bool:
            has_logged = _REFUSED in victim.log_text()[log_offset:] and victim.pid is None
            return has_logged or has_healed()

        victim.start()
        await wait_until(has_refused, f"{victim.name} refuses {what}, and says {_REFUSED!r}")
        if has_healed():
            await wait_for_stable_membership(context.cluster)
            return f"{victim.name} went on with {what}"
        await replace_data_dir(context.cluster, victim)
    finally:
        victim.start()
        victim.allow_exit(for_s=0)
    return f"{victim.name} refused {what}, and was replaced"


FAMILY: Final = FaultFamily(
    description="a data folder is deleted, damaged or an older copy; the replica heals, or is replaced",
    faults={
        "older copy": _roll_back,
        "deleted": _deleted,
        "damaged log": _corrupt_file("journal/*.log"),
        "damaged snapshot": _corrupt_file("snapshots/*.snap", with_backup=True),
        "damaged list of starts": _corrupt_file("starts"),
    },
    seconds=(0.5, 2.0),
    heals_within_s=5.0,
    is_exclusive=True,
)
