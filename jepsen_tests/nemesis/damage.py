"""Log corruption during a power outage: flips a bit on one disk while all replicas are down.

The corrupt replica may belong to the quorum that acknowledged the last write, and that write must survive.
The replica either heals automatically or reports that it must be replaced.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random
from typing import Final

from jepsen_tests.hosts.replica import Replica
from jepsen_tests.log_messages import CORRUPTION_FOUND, MUST_BE_REPLACED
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


def _flip(*, newest: bool, late: bool = False) -> FaultAction:
    """Return a fault that flips a bit in one replica's log.

    Args:
        newest: corrupt the last write instead of a random one.
        late: delay the restart of one healthy replica.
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
        if not refused and CORRUPTION_FOUND not in victim.log_text()[log_offset:]:
            raise NoEffect(f"{victim.name} did not detect the corruption in {location}")
        return f"{victim.name} {'was replaced' if refused else 'healed'} after corruption in {location}"

    return inject


async def _wait_for_repair_or_refusal(context: FaultContext, victim: Replica, log_offset: int) -> bool:
    """Wait until a corrupt replica is a voter again or refuses to start. Return True if it refuses."""

    def refuses() -> bool:
        return victim.pid is None and MUST_BE_REPLACED in victim.log_text()[log_offset:]

    async def has_decided() -> bool:
        status = await victim.status()
        return refuses() or (status is not None and context.cluster.is_membership_stable(status))

    await wait_until(has_decided, f"{victim.name} heals or asks to be replaced")
    return refuses()


def flip_bit(data: Path, rng: Random, *, newest: bool) -> str:
    """Flip one bit in a journal write that fully reached the disk, and return the location.

    Args:
        data: the data directory of a stopped replica.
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
            continue  # a preallocated segment that was never synced
        start = HEADER_BYTES
        while (batch := stored.batch_at(start)) is not None:
            writes.append((path, start, batch.end))
            start, is_last_plain = batch.end, stored.format == PLAIN
        stored.close()
    # The plain format, used during bootstrap, cannot tell a corrupt last write from a torn one.
    if is_last_plain:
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
    description="a bit flips in one replica's log while all replicas lose power, and that replica heals",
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
