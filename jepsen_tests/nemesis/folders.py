"""Deletes, corrupts or rolls back one data directory while all other replicas are up.

A replica fetches missing data from its peers. If it cannot know what it had acknowledged, it rejoins as a new
member. In every other case it must detect and report the problem, and is then replaced with an empty data
directory.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.log_messages import (
    CAUGHT_UP,
    DIRECTORY_GIVEN_UP,
    DIRECTORY_OPENED,
    MUST_BE_REPLACED,
    REJOIN_ALLOWED,
)
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily
from jepsen_tests.nemesis.operator import (
    TIMEOUT_S,
    back_up,
    replace_data_dir,
    wait_for_all_up,
    wait_for_stable_membership,
    wait_until,
)

_HEALED: Final = (CAUGHT_UP, DIRECTORY_GIVEN_UP)
_GARBAGE: Final = b"\xa5" * 16


async def _roll_back(context: FaultContext) -> str:
    """Roll back a data directory to a copy taken before the replica's last start."""
    victim = context.rng.choice(context.cluster.replicas)
    copy = victim.data.with_name(f"{victim.data.name}.copy")
    await victim.stop()
    shutil.copytree(victim.data, copy)
    victim.start()
    await wait_for_all_up(context.cluster)  # only peers that saw the later boot can detect the rollback
    await asyncio.sleep(context.duration_s)

    def restore_copy() -> None:
        shutil.rmtree(victim.data)
        copy.rename(victim.data)

    await _expect_rejoin(context, victim, restore_copy)
    return f"{victim.name} detected that its data directory was rolled back, and rejoined"


async def _deleted(context: FaultContext) -> str:
    """Delete a replica's data directory."""
    victim = context.rng.choice(context.cluster.replicas)
    await _expect_rejoin(context, victim, lambda: shutil.rmtree(victim.data))
    return f"{victim.name} lost its data directory and rejoined"


async def _reset_rejoin_backoff(context: FaultContext, victim: Replica) -> None:
    """Restart each replica that has already let `victim` rejoin, then wait until all replicas are up.

    A leader delays a member's second rejoin by a minute, and each further rejoin by longer.
    """
    for replica in context.cluster.replicas:
        since_start = replica.log_text().rpartition(DIRECTORY_OPENED)[2]
        if REJOIN_ALLOWED + victim.member in since_start:
            await replica.stop()
            replica.start()
            await replica.wait_for_leader()
    await wait_for_all_up(context.cluster)


async def _expect_rejoin(context: FaultContext, victim: Replica, corrupt: Callable[[], None]) -> None:
    """Kill a replica, call `corrupt`, and wait for the replica to rejoin as a new member."""
    await _reset_rejoin_backoff(context, victim)
    before = await victim.status(timeout_s=TIMEOUT_S)
    assert before is not None, f"{victim.name} is running but unreachable"
    victim.kill()
    victim.allow_exit()

    async def is_replaced() -> bool:
        leader = await context.cluster.leader()
        now = None if leader is None else await leader.status()
        return now is not None and before["id"] not in {now["id"], *(peer["id"] for peer in now["peers"])}

    try:
        corrupt()
        victim.start()
        await wait_until(is_replaced, f"{victim.name} rejoins as a new member")
        await wait_for_stable_membership(context.cluster)
    finally:
        victim.start()
        victim.allow_exit(for_s=0)


def _corrupt_file(pattern: str, *, with_backup: bool = False) -> FaultAction:
    """Return a fault that corrupts the newest file matching `pattern`.

    Args:
        with_backup: take a backup first, which makes the leader write a snapshot.
    """

    async def inject(context: FaultContext) -> str:
        if with_backup:
            await back_up(context.cluster, context.cluster.replicas[0])
        victim = context.rng.choice([one for one in context.cluster.replicas if [*one.data.glob(pattern)]])

        def damage() -> str:
            return f"corruption in {_overwrite(max(victim.data.glob(pattern)), context.rng)}"

        return await corrupt_and_recover(context, victim, damage)

    return inject


def _overwrite(path: Path, rng: Random) -> str:
    """Overwrite a few bytes in the first half of the file's data, and return the location."""
    data = path.read_bytes()
    offset = rng.randrange(len(data.rstrip(b"\0")) // 2)
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(_GARBAGE)
    return f"{path.name}, at byte {offset}"


async def corrupt_and_recover(context: FaultContext, victim: Replica, corrupt: Callable[[], str]) -> str:
    """Kill a replica while all others are up, call `corrupt`, and wait for the replica to heal.

    If the replica refuses to start instead, it must log the reason. It is then replaced.
    """
    await _reset_rejoin_backoff(context, victim)
    victim.kill()
    victim.allow_exit()
    try:
        what = corrupt()
        log_offset = len(victim.log_text())

        def has_healed() -> bool:
            text = victim.log_text()[log_offset:]
            return any(each in text for each in _HEALED)

        async def has_refused() -> bool:
            has_logged = MUST_BE_REPLACED in victim.log_text()[log_offset:] and victim.pid is None
            return has_logged or has_healed()

        victim.start()
        await wait_until(has_refused, f"{victim.name} heals or logs {MUST_BE_REPLACED!r} after {what}")
        if has_healed():
            # The membership still looks stable until the leader notices that the victim is rejoining.
            await wait_for_all_up(context.cluster)
            await wait_for_stable_membership(context.cluster)
            return f"{victim.name} healed after {what}"
        await replace_data_dir(context.cluster, victim)
    finally:
        victim.start()
        victim.allow_exit(for_s=0)
    return f"{victim.name} refused to start after {what}, and was replaced"


FAMILY: Final = FaultFamily(
    description="a data directory is deleted, corrupted or rolled back, and the replica heals or is replaced",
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
