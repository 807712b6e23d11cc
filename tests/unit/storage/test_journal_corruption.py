"""A torn tail is truncated. Any other corruption stops the replica and leaves the files untouched.

The journal under test has two full segments and an active segment, each with several batches.
"""

import errno
import random
import re
import struct
import zlib

import pytest

from raftcoord.storage.errors import FatalError
from raftcoord.storage.journal.journal import Journal, JournalDamaged, JournalFailed
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.support.hypothesis_profiles import examples
from tests.support.journal_helpers import DIRECTORY, new_disk, open_journal

HEADER_BYTES = 4096
RECORD_BYTES = 21
SEED = 20_240_601
STEP = 1 if examples(10) > 1 else 3


def path_of(number: int) -> str:
    return f"{DIRECTORY}/{number:020d}.log"


def state(journal: Journal) -> tuple[list[tuple[bytes, int, int]], int, str | None]:
    return journal[:], journal.term, journal.vote


class Scene:
    """A journal in which `ends[number]` lists the end offsets of each segment's batches."""

    def __init__(self) -> None:
        self.disk = FaultyDisk()
        self.disk.make_directory(DIRECTORY)
        journal = open_journal(self.disk)
        journal.set_hard_state(2, "b")
        self.states = [state(journal)]
        self.ends: dict[int, list[int]] = {}
        for index in range(1, 13):
            size = 950 if index <= 8 else 40
            journal.add(bytes([index]) * size, index, 2)
            journal.sync()
            self.states.append(state(journal))
            found = re.search(r"active=<Segment (\d+) (\d+)/", repr(journal))
            assert found is not None
            self.ends.setdefault(int(found[1]), []).append(int(found[2]))
        self.contents = self.disk.contents()
        assert sorted(self.ends) == [1, 2, 3]

    def changed(self, path: str, change: dict[int, int]) -> FaultyDisk:
        """Return a disk with some bytes of a file replaced."""
        data = bytearray(self.contents[path])
        for offset, value in change.items():
            data[offset] = value
        disk = FaultyDisk()
        disk.put({**self.contents, path: bytes(data)})
        return disk

    def with_files(self, contents: dict[str, bytes]) -> FaultyDisk:
        disk = new_disk()
        disk.put(contents)
        return disk


@pytest.fixture(scope="module")
def scene() -> Scene:
    return Scene()


def assert_corrupt(disk: FaultyDisk, what: str, snapshot: tuple[int, int] | None = None) -> None:
    before = disk.contents()
    with pytest.raises(JournalDamaged) as raised:
        open_journal(disk, snapshot)
    assert "check the disk" in str(raised.value)
    assert re.search(what, str(raised.value)), raised.value
    assert disk.contents() == before


def assert_usable(disk: FaultyDisk, expected: object) -> None:
    """Check the recovered state, append after the truncation, and check the result after a power failure."""
    journal = open_journal(disk)
    assert state(journal) == expected
    journal.add(b"new", journal.last_index + 1, 3)
    journal.sync()
    after = state(journal)
    disk.lose_power(random.Random(SEED))
    assert state(open_journal(disk)) == after


def test_torn_last_journal_batch_is_truncated(scene: Scene) -> None:
    start, end = scene.ends[3][-2:]
    data = scene.contents[path_of(3)]
    for first in range(start, end, STEP):
        for last in (first + 1, first + 2, (first + end) // 2, end):
            hole = {offset: 0 for offset in range(first, min(last, end)) if data[offset]}
            if hole:
                assert_usable(scene.changed(path_of(3), hole), scene.states[-2])


def test_torn_first_batch_of_segment_is_truncated(scene: Scene) -> None:
    contents = {path: data for path, data in scene.contents.items() if path != path_of(3)}
    third = scene.contents[path_of(3)]
    end = scene.ends[3][0]
    expected = scene.states[len(scene.ends[1]) + len(scene.ends[2])]
    for length in (0, 1, 30, end - HEADER_BYTES - 1):
        torn = third[: HEADER_BYTES + length].ljust(len(third), b"\0")
        assert_usable(scene.with_files({**contents, path_of(3): torn}), expected)


def test_segment_with_only_torn_batch_is_reused_as_blank(scene: Scene) -> None:
    third = scene.contents[path_of(3)]
    torn = third[:HEADER_BYTES].ljust(len(third) - 1, b"\0") + b"t"
    disk = scene.with_files({**scene.contents, path_of(3): torn})
    journal = open_journal(disk)
    for index in range(journal.last_index + 1, journal.last_index + 7):
        journal.add(b"v" * 900, index, 2)
        journal.sync()
    expected = state(journal)
    assert path_of(4) in disk.files
    disk.kill()
    assert state(open_journal(disk)) == expected


def test_bit_flip_in_synced_journal_batch_is_corruption(scene: Scene) -> None:
    """Covers all headers and all batches but the last. A thorough run covers every byte of the last
    segment.
    """
    rng = random.Random(SEED)
    for number, ends in scene.ends.items():
        data = scene.contents[path_of(number)]
        stop = ends[-1] if number < 3 else ends[-2]
        for offset in range(0, stop, STEP if number == 3 else 7 * STEP):
            disk = scene.changed(path_of(number), {offset: data[offset] ^ 1 << rng.randrange(8)})
            before = disk.contents()
            try:
                journal = open_journal(disk)
            except JournalDamaged as error:
                message = "" if path_of(number) in str(error) else f"wrong file named: {error}"
            else:
                message = f"opened as {journal!r}"
            assert not message, f"byte {offset} of file {number}, seed {SEED}: {message}"
            assert disk.contents() == before


def test_bit_flip_in_last_format_1_batch_truncates_batch(scene: Scene) -> None:
    rng = random.Random(SEED)
    start, end = scene.ends[3][-2:]
    data = scene.contents[path_of(3)]
    for offset in range(start, end):
        disk = scene.changed(path_of(3), {offset: data[offset] ^ 1 << rng.randrange(8)})
        assert_usable(disk, scene.states[-2])


def test_zeroed_last_batch_of_full_segment_is_corruption(scene: Scene) -> None:
    start, end = scene.ends[1][-2:]
    disk = scene.changed(path_of(1), dict.fromkeys(range(start, end), 0))
    assert_corrupt(disk, rf"{path_of(1)} at byte {start}: batch \d+ is corrupt")


def test_lost_write_exposing_stale_journal_batch_is_corruption() -> None:
    """The disk dropped one write, so an older batch with a valid checksum appears in its place."""
    histories = []
    for sizes in ((100, 100, 10), (224 + RECORD_BYTES, 10)):
        disk = new_disk()
        journal = open_journal(disk)
        for index, size in enumerate(sizes, start=1):
            journal.add(b"x" * size, index, 1)
            journal.sync()
        histories.append(disk.contents()[path_of(1)])
    start = HEADER_BYTES + 2 * (24 + RECORD_BYTES + 100) + RECORD_BYTES
    assert histories[0][start : start + 4] == histories[1][start : start + 4] != b"\0\0\0\0"
    disk.put({path_of(1): histories[0][:start] + histories[1][start:]})
    assert_corrupt(disk, "batch 3 is corrupt, not torn: it had been synced, because batch 2")


def test_stray_bytes_at_end_of_full_segment_are_corruption(scene: Scene) -> None:
    assert_corrupt(scene.changed(path_of(2), {8191: 1}), "stray bytes after the last batch")


def test_stray_bytes_at_end_of_active_segment_are_truncated(scene: Scene) -> None:
    disk = scene.changed(path_of(3), {8191: 1, 7000: 9})
    assert state(open_journal(disk)) == scene.states[-1]
    assert disk.contents() == scene.contents


def test_loss_of_last_two_journal_batches_is_treated_as_torn_write(scene: Scene) -> None:
    """A single replica cannot detect this: nothing after the lost data shows that it was synced."""
    start, end = scene.ends[3][-3], scene.ends[3][-1]
    disk = scene.changed(path_of(3), dict.fromkeys(range(start, end), 0))
    assert_usable(disk, scene.states[-3])


@pytest.mark.parametrize(
    ("missing", "what"), [([2], "file is missing"), ([1], "log starts at"), ([1, 2], "log starts at")]
)
def test_missing_journal_segment_is_corruption(scene: Scene, missing: list[int], what: str) -> None:
    gone = [path_of(number) for number in missing]
    contents = {path: data for path, data in scene.contents.items() if path not in gone}
    assert_corrupt(scene.with_files(contents), what)
    assert_corrupt(scene.with_files(contents), what, (2, 2))


def test_journal_segment_with_wrong_size_is_corruption(scene: Scene) -> None:
    data = scene.contents[path_of(3)]
    for other in (b"", data[:100], data[:HEADER_BYTES], data[:-1], data + b"\0"):
        assert_corrupt(scene.with_files({**scene.contents, path_of(3): other}), r"bytes")


def test_journal_segment_under_wrong_number_is_corruption(scene: Scene) -> None:
    swapped = {**scene.contents, path_of(1): scene.contents[path_of(2)]}
    assert_corrupt(scene.with_files(swapped), "header belongs to segment 2")


def test_blank_only_remaining_segment_is_corruption(scene: Scene) -> None:
    third = scene.contents[path_of(3)]
    blank = third[:HEADER_BYTES].ljust(len(third), b"\0")
    assert_corrupt(scene.with_files({path_of(3): blank}), "no valid batch", (8, 2))


def test_newer_segment_format_is_fatal_but_not_corruption(scene: Scene) -> None:
    page = bytearray(scene.contents[path_of(3)][: HEADER_BYTES - 4])
    struct.pack_into("<I", page, 8, 99)
    data = bytes(page) + struct.pack("<I", zlib.crc32(page)) + scene.contents[path_of(3)][HEADER_BYTES:]
    with pytest.raises(FatalError, match="format version 99") as refused:
        open_journal(scene.with_files({**scene.contents, path_of(3): data}))
    assert not isinstance(refused.value, JournalDamaged)


def test_corruption_in_segments_superseded_by_rewrite_is_ignored() -> None:
    """Power may fail before the corrupt files are removed."""
    disk = new_disk()
    journal = open_journal(disk)
    for index in range(1, 9):
        journal.add(b"value %d" % index, index, 1)
        journal.sync()
    journal.abandon_active_segment()
    journal.prepare_segment()
    assert journal.rewrite()
    journal.sync()
    expected = state(journal)
    before = disk.contents()
    corrupt = {path: data.replace(b"value 3", b"value 4") for path, data in before.items()}
    newest = max(path for path in before if b"value 3" in before[path])
    assert newest > path_of(1)
    disk.put({**corrupt, newest: before[newest]})
    assert_usable(disk, expected)
    disk.put(corrupt)
    assert_corrupt(disk, r"batch \d+ is corrupt")


def test_journal_recovery_ignores_batch_embedded_in_value() -> None:
    """The value is a copy of the journal's own bytes, and its batch is torn after the value."""
    disk = new_disk()
    journal = open_journal(disk)
    for index in range(1, 4):
        journal.add(b"x", index, 1)
        journal.sync()
    expected = state(journal)
    copy = disk.contents()[path_of(1)][HEADER_BYTES : HEADER_BYTES + 300]
    journal.add(copy + b"end", 4, 1)
    journal.sync()
    data = disk.contents()[path_of(1)]
    torn = data[: data.rindex(b"end")].ljust(len(data), b"\0")
    disk.put({path_of(1): torn})
    assert_usable(disk, expected)


def test_truncated_torn_batch_never_reappears() -> None:
    """Truncate, append a shorter batch, and tear that too. The end of the first batch must not reappear."""
    disk = new_disk()
    journal = open_journal(disk)
    journal.add(b"kept", 1, 1)
    journal.sync()
    expected = state(journal)
    for size in (2000, 900, 300, 40):
        journal.add(b"t" * size, 2, 1)
        before = disk.contents()[path_of(1)]
        journal.sync()
        written = disk.contents()[path_of(1)]
        start = next(i for i in range(HEADER_BYTES, len(before)) if before[i] != written[i])
        disk.put({path_of(1): written[:start] + b"\0" + written[start + 1 :]})
        journal = open_journal(disk)
        assert state(journal) == expected
        assert disk.contents()[path_of(1)] == before


def test_journal_open_removes_temporary_files_and_ignores_foreign_files(scene: Scene) -> None:
    extra = {path_of(4) + ".tmp": b"half", f"{DIRECTORY}/notes.txt": b"?", f"{DIRECTORY}/7.log": b"?"}
    disk = scene.with_files({**scene.contents, **extra})
    assert state(open_journal(disk)) == scene.states[-1]
    assert path_of(4) + ".tmp" not in disk.files


def test_journal_recovery_persists_entries_left_in_page_cache_by_failed_fsync() -> None:
    """After a failed sync, the kernel marks the pages clean: they are readable but not on disk."""
    disk = new_disk()
    journal = open_journal(disk)
    journal.add(b"kept", 1, 1)
    journal.sync()
    journal.add(b"doubtful", 2, 1)
    disk.fail_with(errno.EIO, kind="sync")
    with pytest.raises(JournalFailed):
        journal.sync()
    disk.kill()
    recovered = state(open_journal(disk))
    assert len(recovered[0]) == 2
    disk.lose_power(random.Random(SEED))
    assert state(open_journal(disk)) == recovered


def test_journal_enospc_leaves_no_temporary_segment() -> None:
    disk = new_disk()
    disk.capacity_bytes = 3 * 8192 + 5000
    journal = open_journal(disk)

    def fill() -> None:
        for index in range(1, 100):
            journal.add(b"v" * 900, index, 1)
            journal.sync()

    with pytest.raises(JournalFailed, match=r"No space left on device \(ENOSPC\); free up space"):
        fill()
    last_index = journal.last_index - 1
    assert disk.list_directory(DIRECTORY) == [f"{number:020d}.log" for number in (1, 2, 3)]
    disk.kill()
    assert open_journal(disk).last_index == last_index
