"""A bit that flips on one disk while all replicas lose their power.

The last write was acknowledged by a majority, of which the damaged replica may be one. Nothing may be lost.
The replica heals by itself, or says that it has to be replaced.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random
from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, NoEffect
from jepsen_tests.nemesis.operator import (
    replace_data_dir,
    wait_for_all_up,
    wait_for_stable_membership,
    wait_until,
)
from raftcoord.runtime import RealDisk
from raftcoord.storage.journal.batch_format import PLAIN
from raftcoord.storage.journal.segment import HEADER_BYTES, StoredSegment, segment_number

_NOTICED: Final = "damage"  # in all that a replica says of it
_REFUSED: Final = "replace this replica"


def _flip(*, newest: bool, late: bool = False) -> FaultAction:
    """Return a fault that flips a bit in the log.

    Args:
        newest: in the last write; else in any.
        late: one of the other replicas starts later.
    """

    async def inject(context: FaultContext) -> str:
        replicas = [*context.cluster.replicas]
        await wait_for_all_up(context.cluster)
        for replica in replicas:
            replica.send_sigkill()
        for replica in replicas:
            replica.kill()
        victim, *others = context.rng.sample(replicas, len(replicas))
        victim.allow_exit()
        log_offset = len(victim.log_text())
        try:
            location = flip_bit(victim.data, context.rng, newest=newest)
            victim.start()
            for other in others[late:]:
                other.start()
            await asyncio.sleep(context.duration_s)
            others[0].start()
            refused = await _wait_for_repair_or_refusal(context, victim, log_offset)
            if refused:
                await replace_data_dir(context.cluster, victim)
            await wait_for_stable_membership(context.cluster)
        finally:
            for replica in replicas:
                replica.start()
            victim.allow_exit(for_s=0)
        if _NOTICED not in victim.log_text()[log_offset:]:
            raise NoEffect(f"{victim.name} did not notice the damage in {location}")
        return f"{victim.name} {'was replaced' if refused else 'healed'} after damage in {location}"

    return inject


async def _wait_for_repair_or_refusal(context: FaultContext, victim: Replica, log_offset: int) -> bool:
    """Wait until a damaged replica votes again, or refuses to; tell whether it refuses."""

    def refuses() -> bool:
        return victim.pid is None and _REFUSED in victim.log_text()[log_offset:]

    async def has_decided() -> bool:
        status = await victim.status()
        return refuses() or (status is not None and context.cluster.is_membership_stable(status))

    await wait_until(has_decided, f"{victim.name} heals, or says that it has to be replaced")
    return refuses()


def flip_bit(data: Path, rng: Random, *, newest: bool) -> str:
    """Flip a bit of a write that has reached the disk whole; return where.

    Args:
        data: the folder of a replica that does not run.
    """
    directory = data / "journal"
    writes: list[tuple[Path, int, int]] = []
    is_last_plain = False
    for path in sorted(directory.iterdir()):
        number = segment_number(path.name)
        if number is None:
            continue
        try:
            stored = StoredSegment(disk=RealDisk(), directory=str(directory), number=number)
        except ValueError:
            continue  # a file for later, of which nothing was synced
        start = HEADER_BYTES
        while (batch := stored.batch_at(start)) is not None:
            writes.append((path, start, batch.end))
            start, is_last_plain = batch.end, stored.format == PLAIN
        stored.close()
    if is_last_plain:  # as while a cluster forms: in that format, a damaged last write looks like a torn one
        writes.pop()
    path, start, end = writes[-1] if newest else rng.choice(writes)
    offset = rng.randrange(start, end)
    with path.open("r+b") as file:
        file.seek(offset)
        [byte] = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 1 << rng.randrange(8)]))
    return f"{path.name}, at byte {offset}"


FAMILY: Final = FaultFamily(
    description="a bit of the log flips on one disk while all replicas lose their power; that one heals",
    faults={
        "last write": _flip(newest=True),
        "last write, one is late": _flip(newest=True, late=True),
        "any write": _flip(newest=False),
    },
    seconds=(0.3, 1.5),
    heals_within_s=3.0,
    is_exclusive=True,
    launch=("--volatile",),
)
