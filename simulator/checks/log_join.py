"""Compares what `raftcoord recover` keeps of several damaged disks with the best that they allow.

The expected result comes from the disks before the damage, and from which of their bytes have changed.

Checked invariants:
  1. `recover` keeps each entry that is intact on some disk, as far as log matching connects the entries.
  2. The recovered entries are consecutive entries of a log that existed.
"""

from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import pairwise

from raftcoord.backup.offline_reader import OfflineReplica, read_data_directory
from raftcoord.backup.recover import compare_replicas
from raftcoord.storage.journal.memory_log import Entry, MemoryLog
from raftcoord.storage.journal.segment import HEADER_BYTES, StoredSegment, segment_number
from raftcoord.testing.world.faulty_disk import FaultyDisk
from raftcoord.testing.world.violation import Violation
from simulator.faults.bit_rot import JOURNAL, stored_batches


def check_recover_keeps_intact_entries(before: Sequence[FaultyDisk], after: Sequence[FaultyDisk]) -> None:
    """Check both invariants on disks whose journals have changed in place. Raises Violation."""
    logs = [read_data_directory(disk, "/data") for disk in before]
    found = compare_replicas(tuple(read_data_directory(disk, "/data") for disk in after)).most_up_to_date
    copies = [list(_surviving_entries(*disks)) for disks in zip(before, after, strict=True)]
    best = max(_last_provable(log, copies) for log in logs)
    if found.last < best:
        text = f"the disks hold the log up to {best}, but recover stops at {found.last}"
        raise Violation("recover keeps intact entries", text)
    links = {link for disk in before for link in pairwise(_surviving_entries(disk, disk))}
    links.update(link for log in logs for link in pairwise(log.entries))
    if not links.issuperset(pairwise(found.entries)):
        raise Violation("recover keeps intact entries", f"no replica had the log that ends at {found.last}")


def _surviving_entries(before: FaultyDisk, after: FaultyDisk) -> Iterator[Entry]:
    for batch in stored_batches(before):
        old, new = before.files[batch.path].current, after.files[batch.path].current
        if all(old[part] == new[part] for part in (slice(HEADER_BYTES), slice(batch.start, batch.end))):
            number, log = segment_number(batch.path.rpartition("/")[2]) or 0, MemoryLog()
            with closing(StoredSegment(disk=before, directory=JOURNAL, number=number)) as stored:
                intact = stored.batch_at(batch.start)
            assert intact is not None
            log.replay(intact.body, number)
            yield from log.entries
        else:
            yield b"", 0, 0  # a gap


def _last_provable(log: OfflineReplica, copies: Sequence[Sequence[Entry]]) -> tuple[int, int]:
    """Return how far the surviving entries prove `log`. A change of term must have survived in one piece."""
    entries = {entry for copy in copies for entry in copy}
    links = {((term, index), entry) for copy in copies for (_, index, term), entry in pairwise(copy)}
    last = log.snapshot_position
    for entry in log.entries:
        _, index, term = entry
        if entry not in entries or (term != last[0] and (last, entry) not in links):
            break
        last = term, index
    return last
