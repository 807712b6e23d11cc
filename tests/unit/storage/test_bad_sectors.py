"""Unreadable sectors are treated like any other corruption, and heal in the same way."""

import errno
import itertools
from types import SimpleNamespace

import pytest

from raftcoord.storage.bad_sectors import BadSectorReader
from raftcoord.storage.journal import journal as journals
from raftcoord.storage.journal.journal import JournalFailed
from raftcoord.storage.journal.segment import HEADER_BYTES
from raftcoord.testing.world.faulty_disk import PAGE_BYTES as SECTOR_BYTES
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.support.autojump_loop import let_pass, until
from tests.support.engine_cluster import Member, cluster

PAGE_BYTES = 4096
VOTE_FLOOR = "/data/promise"


def make_unreadable(disk: FaultyDisk, path: str, at: int) -> None:
    """Make a sector unreadable until it is overwritten."""
    disk.files[path].lost.add(at // SECTOR_BYTES)


def locate(member: Member, value: bytes, among: str) -> tuple[str, int]:
    found = ((path, inode.current.rfind(value)) for path, inode in member.disk.files.items() if among in path)
    return next((path, at) for path, at in found if at >= 0)


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("among", ["/journal/", "/snapshots/"])
async def test_unreadable_sector_in_journal_or_snapshot_heals_from_peers(
    among: str, version: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journals, "STAMPED_SINCE", 2 if version == 2 else 99)  # the segment format
    async with cluster() as members:
        await members.write(*(b"%d" % number + b"." * PAGE_BYTES for number in range(4)))
        await members.agree()
        await let_pass(0.5)
        victim, _ = await members.followers()
        await victim.engine.snapshot()
        await members.write(b"last")
        await members.agree()
        await victim.kill()
        make_unreadable(victim.disk, *locate(victim, b"last" if among == "/journal/" else b"2...", among))
        await victim.start()
        await members.agree()
        await until(lambda: VOTE_FLOOR not in victim.disk.files)
        assert victim in members.running


async def test_bad_sector_in_unwritten_journal_space_is_not_corruption() -> None:
    async with cluster("a") as one:
        await one.write(b"value")
        await one["a"].kill()
        path, at = locate(one["a"], b"value", "/journal/")
        make_unreadable(one["a"].disk, path, at + 3 * PAGE_BYTES)
        await one["a"].start()
        await one.write(*(b"%d" % number + b"." * PAGE_BYTES for number in range(5)))
        await one.agree()


async def test_fully_unreadable_disk_fails_start_without_discarding_files() -> None:
    """The disk may be only temporarily unavailable, so no data may be discarded."""
    async with cluster() as members:
        await members.write(b"value")
        victim, _ = await members.followers()
        await victim.kill()
        path, _ = locate(victim, b"value", "/journal/")

        open_file = victim.disk.open

        def fail_from_then_on(opened: str, **options: bool) -> object:
            if opened == path:
                for inode in victim.disk.files.values():
                    inode.lost.update(range(len(inode.current)))
            return open_file(opened, **options)

        victim.disk.open = fail_from_then_on
        before = set(victim.disk.files)
        with pytest.raises(JournalFailed, match="EIO"):
            await victim.start()
        assert set(victim.disk.files) == before


def test_bad_sector_reader_fills_only_unreadable_pages(caplog: pytest.LogCaptureFixture) -> None:
    disk = FaultyDisk()
    data = bytes(range(256)) * (4 * PAGE_BYTES // 256) + b"end"
    disk.put({"/f": data})
    make_unreadable(disk, "/f", PAGE_BYTES)
    left = BadSectorReader(disk, "/f")
    found = left.pread(len(data), 10)
    assert f"sector_unreadable file=/f offset={PAGE_BYTES}" in caplog.messages
    assert len(found) == len(data) - 10
    assert [at for at, byte in enumerate(found, 10) if byte != data[at]] == [
        at for at in range(PAGE_BYTES, 2 * PAGE_BYTES) if data[at] != 0xFF
    ]
    assert left.pread(100, HEADER_BYTES) == b"\xff" * 100
    assert left.has_bad_pages_from(2 * PAGE_BYTES - 1)
    assert not left.has_bad_pages_from(2 * PAGE_BYTES)


@pytest.mark.parametrize("lost", ["/data/identity", "/data/damaged/small.snap"])
@pytest.mark.parametrize("other", ["/data/synced", "/data/given_up/starts"])
def test_unreadable_small_file_counts_as_corrupt_if_other_metadata_is_readable(lost: str, other: str) -> None:
    disk = FaultyDisk()
    disk.put({lost: b"lost", "/data/starts": b"", other: b"readable"})
    disk.files[lost].lost.add(0)
    assert BadSectorReader(disk, lost).pread(4, 0) == b"\xff" * 4


def test_each_bad_sector_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    disk, offsets = FaultyDisk(), (PAGE_BYTES, 3 * PAGE_BYTES)
    disk.put({"/f": bytes(4 * PAGE_BYTES)})
    reader = BadSectorReader(disk, "/f")
    for count, at in enumerate(offsets, 1):
        assert not reader.has_bad_pages_from(at)
        make_unreadable(disk, "/f", at)
        assert reader.pread(4 * PAGE_BYTES, 0).count(0xFF) == count * PAGE_BYTES
        assert reader.has_bad_pages_from(at)
    assert caplog.messages == [f"sector_unreadable file=/f offset={at}" for at in offsets]


def test_sector_that_is_readable_at_the_last_attempt_is_not_bad() -> None:
    disk, data = FaultyDisk(), b"." * 2 * PAGE_BYTES
    disk.put({"/f": data})
    reader, attempts = BadSectorReader(disk, "/f"), itertools.cycle([False, False, True])
    file = reader.file

    def pread(length: int, offset: int) -> bytes:
        if length > PAGE_BYTES or not next(attempts):
            raise OSError(errno.EIO, "Input/output error")
        return file.pread(length, offset)

    reader.file = SimpleNamespace(pread=pread)
    assert reader.pread(len(data), 0) == data
    assert not reader.has_bad_pages_from(0)
