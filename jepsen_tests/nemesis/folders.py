"""Deletes or rolls back one data directory, or corrupts its snapshot or a metadata file.

The replica fetches missing data from its peers. If it cannot know what it had acknowledged, it rejoins as a
new member.
"""

import asyncio
import shutil
from functools import partial
from pathlib import Path
from typing import Any, Final

from jepsen_tests.hosts.corruption import FILE_CORRUPTIONS, Target, remove_file
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, NoEffect, one_at_a_time
from jepsen_tests.nemesis.healing import (
    corrupt_and_heal,
    corruption_fault,
    crash_all,
    crash_alone,
    prepare,
    wait_until_healed,
)
from jepsen_tests.nemesis.operator import back_up, wait_until
from raftcoord.runtime import RealDisk
from raftcoord.storage.metadata_file import read_fields

_SNAPSHOTS: Final = "snapshots/*.snap"


def _boot_history(data: Path) -> Any:
    return read_fields(RealDisk(), str(data / "starts"))


@one_at_a_time
async def _roll_back(context: FaultContext) -> str:
    """Roll back a data directory to a copy taken before the replica's last start."""
    cluster = context.cluster
    victim = context.rng.choice(cluster.replicas)
    old_id, crashes = await prepare(cluster, victim), len(victim.crashes)
    copy = victim.data.with_name(f"{victim.data.name}.copy")
    await victim.stop()
    victim.kill()  # another fault may have started it meanwhile
    try:
        shutil.copytree(victim.data, copy)
    except OSError as error:  # another fault has filled the disk
        shutil.rmtree(copy, ignore_errors=True)
        raise NoEffect(f"cannot copy the data directory of {victim.name}: {error}") from None
    finally:
        victim.start()

    async def is_later_boot_known() -> bool:
        later = set(_boot_history(victim.data)["starts"]) - set(_boot_history(copy)["starts"])
        return all(
            any(boot_id in later for _, boot_id in _boot_history(other.data)["met"].values())
            for other in cluster.replicas
            if other is not victim
        )

    async def has_new_id() -> bool:
        status = await victim.status()
        return len(victim.crashes) > crashes or (status is not None and status["id"] != old_id)

    # The manual lists a rollback as undetectable if a peer has missed the later start.
    await wait_until(is_later_boot_known, f"all peers have seen {victim.name} start again")
    await asyncio.sleep(context.duration_s)
    victim.kill()
    shutil.rmtree(victim.data)
    copy.rename(victim.data)
    victim.start()
    await wait_until(has_new_id, f"{victim.name} rejoins as a new member")
    await wait_until_healed(cluster, victim, "a rollback", crashes)
    return f"{victim.name} detected that its data directory was rolled back, and rejoined"


def _delete(target: Target) -> str:
    shutil.rmtree(target.data)
    return "the data directory was deleted"


@one_at_a_time
async def _corrupt_snapshot(context: FaultContext) -> str:
    cluster = context.cluster
    await back_up(cluster, cluster.replicas[0])  # which makes the leader write a snapshot
    victim = context.rng.choice([one for one in cluster.replicas if any(one.data.glob(_SNAPSHOTS))])
    corruption = context.rng.choice(FILE_CORRUPTIONS)
    return await corrupt_and_heal(
        context,
        victim,
        partial(corruption, _SNAPSHOTS),
        crash_alone,
        may_be_harmless=corruption is remove_file,  # the log may still hold all entries
    )


def _corrupt_metadata(name: str) -> FaultAction:
    return corruption_fault([partial(corruption, name) for corruption in FILE_CORRUPTIONS], crash_alone)


FAMILY: Final = FaultFamily(
    description="a data directory is deleted, corrupted or rolled back, and its replica heals",
    faults={
        "older copy": _roll_back,
        "deleted": corruption_fault([_delete], crash_all),
        "bad snapshot": _corrupt_snapshot,
        "bad identity": _corrupt_metadata("identity"),
        "bad boot history": _corrupt_metadata("starts"),
        "bad synced mark": _corrupt_metadata("synced"),
    },
    seconds=(0.0, 1.0),
    heals_within_s=4.0,
)
