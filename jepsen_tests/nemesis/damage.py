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
from jepsen_tests.nemesis.family import Family, NoEffect, Scene, Work
from jepsen_tests.nemesis.operator import all_up, renew, settled, until
from raftcoord.runtime import RealDisk
from raftcoord.storage.journal.batch_format import PLAIN
from raftcoord.storage.journal.segment import HEADER_BYTES, StoredSegment, segment_number

_NOTICED: Final = "damage"  # in all that a replica says of it
_REFUSED: Final = "replace this replica"


def _flip(*, newest: bool, late: bool = False) -> Work:
    """Return a fault that flips a bit in the log.

    Args:
        newest: in the last write; else in any.
        late: one of the other replicas starts later.
    """

    async def work(scene: Scene) -> str:
        replicas = [*scene.cluster.replicas]
        await all_up(scene.cluster)
        for replica in replicas:
            replica.strike()
        for replica in replicas:
            replica.kill()
        victim, *others = scene.rng.sample(replicas, len(replicas))
        victim.excuse()
        printed = len(victim.log_text())
        try:
            place = flip_bit(victim.data, scene.rng, newest=newest)
            victim.start()
            for other in others[late:]:
                other.start()
            await asyncio.sleep(scene.for_s)
            others[0].start()
            refused = await _decides(scene, victim, printed)
            if refused:
                await renew(scene.cluster, victim)
            await settled(scene.cluster)
        finally:
            for replica in replicas:
                replica.start()
            victim.excuse(for_s=0)
        if _NOTICED not in victim.log_text()[printed:]:
            raise NoEffect(f"{victim.name} did not notice the damage in {place}")
        return f"{victim.name} {'was replaced' if refused else 'healed'} after damage in {place}"

    return work


async def _decides(scene: Scene, victim: Replica, printed: int) -> bool:
    """Wait until a damaged replica votes again, or refuses to; tell whether it refuses."""

    def refuses() -> bool:
        return victim.pid is None and _REFUSED in victim.log_text()[printed:]

    async def has_decided() -> bool:
        status = await victim.status()
        return refuses() or (status is not None and scene.cluster.is_complete(status))

    await until(has_decided, f"{victim.name} heals, or says that it has to be replaced")
    return refuses()


def flip_bit(data: Path, rng: Random, *, newest: bool) -> str:
    """Flip a bit of a write that has reached the disk whole; return where.

    Args:
        data: the folder of a replica that does not run.
    """
    folder = data / "journal"
    writes: list[tuple[Path, int, int]] = []
    is_last_plain = False
    for path in sorted(folder.iterdir()):
        number = segment_number(path.name)
        if number is None:
            continue
        try:
            stored = StoredSegment(disk=RealDisk(), directory=str(folder), number=number)
        except ValueError:
            continue  # a file for later, of which nothing was synced
        begin = HEADER_BYTES
        while (batch := stored.batch_at(begin)) is not None:
            writes.append((path, begin, batch.end))
            begin, is_last_plain = batch.end, stored.format == PLAIN
        stored.close()
    if is_last_plain:  # as while a cluster forms: in that format, a damaged last write looks like a torn one
        writes.pop()
    path, begin, end = writes[-1] if newest else rng.choice(writes)
    offset = rng.randrange(begin, end)
    with path.open("r+b") as file:
        file.seek(offset)
        [byte] = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 1 << rng.randrange(8)]))
    return f"{path.name}, at byte {offset}"


FAMILY: Final = Family(
    about="a bit of the log flips on one disk while all replicas lose their power; that one heals",
    faults={
        "last write": _flip(newest=True),
        "last write, one is late": _flip(newest=True, late=True),
        "any write": _flip(newest=False),
    },
    seconds=(0.3, 1.5),
    heals_within_s=3.0,
    is_alone=True,
    launch=("--volatile",),
)
