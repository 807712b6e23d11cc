"""Segment format 2 tells torn writes from corruption: only torn writes are truncated."""

import itertools
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcoord.storage.errors import DurableMark
from raftcoord.storage.journal.batch_format import LAYOUTS, STAMPED
from raftcoord.storage.journal.journal import Journal, JournalDamaged
from raftcoord.storage.journal.segment import HEADER_BYTES, StoredSegment, create_segment
from raftcoord.storage.journal.synced_mark import NO_BATCH, SyncedMark
from raftcoord.storage.repair import proven_log_end
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.support.hypothesis_profiles import examples
from tests.support.journal_helpers import DIRECTORY, new_disk

PATH = f"{DIRECTORY}/{1:020d}.log"
SECTOR = 512


def stamped_journal(disk: FaultyDisk) -> Journal:
    """Create a journal whose first segment has format 2."""
    disk.make_directory(DIRECTORY)
    create_segment(
        disk=disk, directory=DIRECTORY, number=1, size_bytes=16384, salt=b"salt", format_=STAMPED
    ).close()
    journal = reopened(disk)
    journal.set_hard_state(3, "b")
    for index in range(1, 4):
        journal.add(b"\0" * 40 * index, index, 2)
        journal.sync()
    return journal


def reopened(disk: FaultyDisk) -> Journal:
    return Journal.open(disk=disk, directory=DIRECTORY, segment_bytes=16384, snapshot=None)


def with_last_batch(size: int) -> tuple[FaultyDisk, int, int]:
    """Return a disk, and the start and end offsets of its journal's last batch."""
    disk = FaultyDisk()
    journal = stamped_journal(disk)
    start = journal._files._active.offset
    journal.add(bytes(size), 4, 3)  # zeros, so that a missing sector looks like data
    journal.sync()
    return disk, start, journal._files._active.offset


def active_file(journal: Journal) -> tuple[int, int]:
    """Return the format and number of the active segment."""
    return journal._files._active.format, journal._files._active.number


def is_head_intact(disk: FaultyDisk, offset: int) -> bool:
    return StoredSegment(disk=disk, directory=DIRECTORY, number=1).head_at(offset) is not None


def changed(disk: FaultyDisk, data: bytes) -> FaultyDisk:
    other = FaultyDisk()
    other.put({PATH: data})
    return other


@pytest.mark.parametrize("size", [1, 300, 2000])
def test_bit_flip_in_last_batch_is_corruption_and_intact_header_proves_log_end(
    size: int,
) -> None:
    disk, start, end = with_last_batch(size)
    good = disk.contents()[PATH]
    end = len(good.rstrip(b"\0"))
    for offset in range(start, end):
        for bit in range(8) if size == 1 else [offset % 8]:
            data = bytearray(good)
            data[offset] ^= 1 << bit
            corrupt = changed(disk, bytes(data))
            with pytest.raises(JournalDamaged):
                reopened(corrupt)
            assert corrupt.contents() == {PATH: bytes(data)}
            SyncedMark(corrupt, "/data").write(NO_BATCH)
            expected = (4, DurableMark(3, 3, 4)) if is_head_intact(corrupt, start) else None
            assert proven_log_end(corrupt, "/data") == expected, f"byte {offset} bit {bit}"


@pytest.mark.parametrize("size", [1, 300, 2000])
def test_last_batch_with_missing_sectors_is_truncated_as_torn_write(size: int) -> None:
    disk, start, end = with_last_batch(size)
    good = disk.contents()[PATH]
    sectors = range(start // SECTOR, (end - 1) // SECTOR + 1)
    for count in range(1, len(sectors) + 1):
        for missing in itertools.combinations(sectors, count):
            data = bytearray(good)
            for sector in missing:
                first, last = max(start, sector * SECTOR), min(end, (sector + 1) * SECTOR)
                data[first:last] = bytes(last - first)
            journal = reopened(changed(disk, bytes(data)))
            assert journal.last_index == 3, missing


def test_last_batch_cut_at_any_byte_is_truncated_as_torn_write() -> None:
    disk, start, end = with_last_batch(700)
    good = disk.contents()[PATH]
    end = len(good.rstrip(b"\0"))
    for stop in range(start, end):
        assert reopened(changed(disk, good[:stop].ljust(len(good), b"\0"))).last_index == 3, stop
    assert reopened(disk).last_index == 4


def test_power_loss_is_never_reported_as_journal_corruption() -> None:
    for seed in range(examples(300)):
        rng = random.Random(seed)
        disk = FaultyDisk()
        journal = stamped_journal(disk)
        for index in range(4, 4 + rng.randrange(5)):
            journal.add(rng.randbytes(rng.choice((0, 10, 500, 1500))), index, 3)
            journal.sync()
        last = journal.last_index
        disk.on_operation = lambda kind, path: None
        disk.fail_with(5, kind="sync")
        journal.add(bytes(rng.randrange(3000)), last + 1, 4)
        with pytest.raises(Exception, match="EIO"):
            journal.sync()
        disk.lose_power(rng)
        assert reopened(disk).last_index in (last, last + 1), f"seed {seed}"


@given(body=st.binary(max_size=3000), offset=st.integers(HEADER_BYTES // 8, HEADER_BYTES // 4))
def test_stamped_batch_round_trips_at_any_offset(body: bytes, offset: int) -> None:
    layout, at, reached = LAYOUTS[STAMPED], 8 * offset, DurableMark(1, 2, 3)
    raw = layout.encode(body, 7, reached, 99, at)
    data = bytes(at) + raw
    batch, head = layout.batch_at(data, 99, at), layout.head_at(data, 99, at)
    assert batch == (7, body, at + len(raw))
    assert head is not None
    assert (head.durable_mark, layout.end_of(head, at)) == (reached, at + len(raw))
    assert len(raw) <= layout.batch_bytes(len(body))
    assert layout.body_bytes_max(len(raw)) <= len(body)
    assert layout.batch_at(data, 98, at) is None


def test_segment_format_upgrades_with_cluster_version() -> None:
    disk = new_disk()
    journal = reopened(disk)
    journal.set_cluster_version(1)
    journal.add(b"one", 1, 1)
    journal.sync()
    needed_before = journal.needs_segment
    journal.set_cluster_version(2)
    assert (needed_before, journal.needs_segment) == (False, True)
    journal.add(b"two", 2, 1)
    journal.sync()  # the next segment does not exist yet
    assert active_file(journal) == (1, 1)
    journal.prepare_segment()
    journal.add(b"three", 3, 1)
    journal.sync()
    assert active_file(journal) == (2, 2)
    assert not journal.needs_segment
    journal.close()
    disk.kill()
    assert [command for command, _, _ in reopened(disk)[:]] == [b"one", b"two", b"three"]


def test_preallocated_old_format_segment_is_recreated_after_upgrade() -> None:
    disk = new_disk()
    journal = reopened(disk)
    journal.add(b"x" * 9000, 1, 1)
    journal.sync()
    journal.prepare_segment()
    journal.set_cluster_version(2)
    journal.prepare_segment()
    journal.add(b"y", 2, 1)
    journal.sync()
    assert active_file(journal) == (2, 2)
    journal.close()
    disk.kill()
    assert reopened(disk).last_index == 2


def test_log_end_is_unproven_if_lost_batch_held_only_vote() -> None:
    """A vote changes neither the term nor the last entry, so only the batch number shows the loss."""
    disk = new_disk()
    journal = stamped_journal(disk)
    journal.set_hard_state(4, None)
    journal.sync()
    before_vote, without_vote = journal.synced, changed(disk, disk.contents()[PATH])
    journal.set_hard_state(4, "c")
    journal.sync()
    assert journal.synced.durable_mark == before_vote.durable_mark
    for each in (disk, without_vote):
        SyncedMark(each, "/data").write(journal.synced)
    assert proven_log_end(disk, "/data") == journal.synced
    assert proven_log_end(without_vote, "/data") is None
