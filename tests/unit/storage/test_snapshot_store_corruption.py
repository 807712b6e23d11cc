"""A corrupt stored snapshot stops the replica. Neither part of it nor an older snapshot is used."""

import random
import struct
import zlib

import pytest

from raftcoord.storage.errors import FatalError
from raftcoord.storage.snapshot.file_format import HEADER_BYTES
from raftcoord.storage.snapshot.store import SnapshotDamaged
from raftcoord.testing.world.faulty_disk import FaultyDisk, FaultyFile
from tests.support.snapshot_helpers import DIRECTORY, SEED, new_disk, open_store, small, write


@pytest.fixture(scope="module")
def stored() -> tuple[str, bytes]:
    """Return the path and file contents of a valid snapshot."""
    disk = new_disk()
    meta = write(open_store(disk), 7, 2, small(7))
    return meta.path, disk.contents()[meta.path]


def disk_with(contents: dict[str, bytes]) -> FaultyDisk:
    disk = new_disk()
    disk.put(contents)
    return disk


def test_snapshot_bit_flip_at_any_byte_is_detected(stored: tuple[str, bytes]) -> None:
    path, good = stored
    rng = random.Random(SEED)
    for offset in range(len(good)):
        data = bytearray(good)
        data[offset] ^= 1 << rng.randrange(8)
        broken = disk_with({path: bytes(data)})
        with pytest.raises(SnapshotDamaged, match="check the disk"):
            open_store(broken)
        assert broken.contents() == {path: bytes(data)}, f"byte {offset}, seed {SEED}"


def test_truncated_or_extended_snapshot_is_detected(stored: tuple[str, bytes]) -> None:
    path, good = stored
    for data in (*(good[:length] for length in range(len(good))), good + b"\0", good + good):
        with pytest.raises(SnapshotDamaged):
            open_store(disk_with({path: data}))


def test_reordered_missing_or_duplicate_snapshot_chunks_are_detected() -> None:
    disk = new_disk()
    meta = write(open_store(disk), 7, 2, [b"aaaa", b"bbbb", b"cccc"])
    good = disk.contents()[meta.path]
    start, size = HEADER_BYTES, 12
    head, chunks, footer = good[:start], good[start : start + 3 * size], good[start + 3 * size :]
    assert chunks[8:12] == b"aaaa"
    a, b, c = chunks[:size], chunks[size : 2 * size], chunks[2 * size :]
    for patched in (a + c + b, a + b, a + b + c + c, b""):
        with pytest.raises(SnapshotDamaged, match="footer"):
            open_store(disk_with({meta.path: head + patched + footer}))


def test_snapshot_chunk_length_is_validated_before_reading(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = new_disk()
    meta = write(open_store(disk), 7, 2, [b"aaaa"])
    data = bytearray(disk.contents()[meta.path])
    lengths = []
    pread = FaultyFile.pread

    def recording(file: FaultyFile, length: int, offset: int) -> bytes:
        lengths.append(length)
        return pread(file, length, offset)

    monkeypatch.setattr(FaultyFile, "pread", recording)
    for length in (50_000_000, 0xFFFFFFFF):
        struct.pack_into("<I", data, HEADER_BYTES, length)
        with pytest.raises(SnapshotDamaged, match="invalid chunk length"):
            open_store(disk_with({meta.path: bytes(data)}))
    assert max(lengths) < 1_000_000


@pytest.mark.parametrize(
    ("offset", "field", "message"),
    [(0, b"somefile", "not a snapshot file"), (8, b"\3\0\0\0", "version 3")],
)
def test_snapshot_with_wrong_magic_or_newer_format_is_rejected(
    stored: tuple[str, bytes], offset: int, field: bytes, message: str
) -> None:
    path, data = stored[0], bytearray(stored[1])
    data[offset : offset + len(field)] = field
    struct.pack_into("<I", data, HEADER_BYTES - 4, zlib.crc32(data[: HEADER_BYTES - 4]))
    with pytest.raises(FatalError, match=message) as refused:
        open_store(disk_with({path: bytes(data)}))
    assert isinstance(refused.value, SnapshotDamaged) == (offset == 0)  # a newer format is not corruption


def test_snapshot_of_format_1_is_readable(stored: tuple[str, bytes]) -> None:
    """Format 1 has no membership section. Such a snapshot may still exist after an upgrade."""
    path, data = stored
    head = struct.pack("<8sIQQ", b"raftsnap", 1, 7, 2)
    old = disk_with({path: head + struct.pack("<I", zlib.crc32(head)) + data[HEADER_BYTES:]})
    store = open_store(old)
    assert (store.latest.index, store.latest.term, store.latest.members) == (7, 2, b"")
    assert b"".join(store.read()) == b"".join(small(7))
    newer = write(store, 8, 2, small(8))
    assert list(old.files) == [newer.path], "later snapshots use the newer format"
    assert b"".join(open_store(old).read()) == b"".join(small(8))


def test_corrupt_snapshot_does_not_fall_back_to_older_snapshot() -> None:
    disk = new_disk()
    store = open_store(disk)
    older = write(store, 5, slices=small(5))
    kept = disk.contents()[older.path]
    newer = write(store, 8, slices=small(8))
    broken = disk.contents()[newer.path][:-1] + b"?"
    both = disk_with({older.path: kept, newer.path: broken})
    with pytest.raises(SnapshotDamaged, match=newer.path):
        open_store(both)
    assert len(both.files) == 2


def test_snapshot_file_name_and_header_mismatch_is_detected(stored: tuple[str, bytes]) -> None:
    path, good = stored
    with pytest.raises(SnapshotDamaged, match="header has index"):
        open_store(disk_with({path.replace("7-", "8-"): good}))


def test_snapshot_read_detects_corruption_after_open() -> None:
    disk = new_disk()
    store = open_store(disk)
    meta = write(store, 7)
    disk.files[meta.path].current[-500] ^= 1
    with pytest.raises(SnapshotDamaged):
        list(store.read())


def test_snapshot_store_removes_temporary_files_and_ignores_foreign_files() -> None:
    disk = disk_with({f"{DIRECTORY}/write-1.tmp": b"half", f"{DIRECTORY}/notes.snap": b"?"})
    assert open_store(disk).latest is None
    assert list(disk.files) == [f"{DIRECTORY}/notes.snap"]
