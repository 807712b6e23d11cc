"""The disk space reserve is released when the space is needed, and allocated again afterwards."""

import asyncio
import contextlib
import errno
import os
import sys
import zlib
from pathlib import Path

import pytest

from raftcoord.runtime import RealDisk
from raftcoord.runtime.disk import RealFile
from raftcoord.storage import space_reserve
from raftcoord.storage.errors import FatalError
from raftcoord.storage.space_reserve import Reserve, ReservedDisk, Reserves, is_out_of_space, wait_for_space
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.support.autojump_loop import LoopClock, let_pass

SEGMENT_BYTES = 8000
needs_block_counts = pytest.mark.skipif(sys.platform == "win32", reason="only Linux and macOS have st_blocks")


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(space_reserve, "_STEP_BYTES", 100)
    monkeypatch.setattr(space_reserve, "RETRY_S", 0.001)


@pytest.fixture
def disk() -> FaultyDisk:
    disk = FaultyDisk()
    disk.make_directory("/data")
    return disk


@pytest.fixture
def reserves(disk: FaultyDisk) -> Reserves:
    return Reserves(disk=disk, clock=LoopClock(), data_dir="/data", segment_bytes=SEGMENT_BYTES)


def full_disk(held_bytes: int) -> tuple[FaultyDisk, Reserve]:
    """Return a disk that is full apart from the space held by a reserve."""
    disk = FaultyDisk()
    disk.make_directory("/data")
    held = Reserve(disk, "/data/reserve")
    held.allocate(held_bytes)
    disk.capacity_bytes = held_bytes
    return disk, held


def test_write_on_full_disk_takes_only_needed_space_from_reserve() -> None:
    disk, held = full_disk(1000)
    with contextlib.closing(ReservedDisk(disk, held).open("/data/file", create=True)) as file:
        file.pwrite(b"x" * 300, 0)
        file.pwrite(b"y" * 10, 300)
    assert disk.contents()["/data/file"] == b"x" * 300 + b"y" * 10
    assert held.size_bytes == len(disk.contents()["/data/reserve"]) == 600


def test_write_larger_than_space_reserve_raises_enospc() -> None:
    disk, held = full_disk(1000)
    with contextlib.closing(ReservedDisk(disk, held).open("/data/file", create=True)) as file:
        with pytest.raises(OSError, match="No space left"):
            file.pwrite(b"x" * 1001, 0)
        assert held.size_bytes == 0


@pytest.mark.parametrize(("kind", "number"), [("pwrite", errno.EIO), ("sync", errno.ENOSPC)])
def test_space_reserve_is_not_released_for_eio_or_fsync_errors(kind: str, number: int) -> None:
    disk, held = full_disk(1000)
    disk.capacity_bytes = None
    with contextlib.closing(ReservedDisk(disk, held).open("/data/file", create=True)) as file:
        work = {"pwrite": lambda: file.pwrite(b"x", 0), "sync": file.sync}[kind]
        disk.fail_with(number, kind=kind)
        with pytest.raises(OSError, match=os.strerror(number)):
            work()
    assert held.size_bytes == 1000


def test_space_reserve_keeps_size_when_growth_fails() -> None:
    _, held = full_disk(1000)
    with pytest.raises(OSError, match="No space left"):
        held.allocate(1001)
    assert held.size_bytes == 1000


async def test_space_reserves_track_store_size_and_report_full_disk(
    disk: FaultyDisk, reserves: Reserves
) -> None:
    assert reserves.needs_resize(1000)
    await reserves.resize(1000)
    assert reserves.journal.size_bytes == 2 * SEGMENT_BYTES
    assert reserves.snapshot.size_bytes > 1000
    assert reserves.is_at_rest
    assert not reserves.needs_resize(1000)
    disk.capacity_bytes = sum(map(len, disk.contents().values()))
    assert reserves.needs_resize(100_000)
    await reserves.resize(100_000)
    assert not reserves.has_room
    disk.capacity_bytes = None
    await let_pass(0.002)
    assert reserves.needs_resize(100_000)
    await reserves.resize(100_000)
    assert reserves.is_at_rest
    assert reserves.needs_resize(1000)  # it is far too large now


@pytest.mark.parametrize("used", ["journal", "snapshot"])
async def test_released_space_reserve_is_reallocated(used: str, disk: FaultyDisk, reserves: Reserves) -> None:
    await reserves.resize(1000)
    whole = disk.contents()
    assert getattr(reserves, used).release(2500)
    assert disk.contents() != whole
    assert reserves.needs_resize(1000)
    await reserves.resize(1000)
    assert disk.contents() == whole
    assert not reserves.needs_resize(1000)


async def test_space_reserve_resize_propagates_eio(disk: FaultyDisk, reserves: Reserves) -> None:
    disk.fail_with(errno.EIO)
    with pytest.raises(OSError, match="Input/output"):
        await reserves.resize(1000)


async def test_wait_for_space_returns_when_disk_space_is_freed() -> None:
    disk, _ = full_disk(100)
    waiting = asyncio.ensure_future(wait_for_space(disk, "/data", SEGMENT_BYTES))
    await let_pass(0.01)
    assert not waiting.done()
    disk.capacity_bytes = 2 * SEGMENT_BYTES + 200
    await asyncio.wait_for(waiting, 10)


def test_is_out_of_space_detects_enospc_and_edquot_causes() -> None:
    def failed(number: int) -> FatalError:
        try:
            try:
                raise OSError(number, os.strerror(number))
            except OSError as error:
                raise FatalError("the journal failed") from error
        except FatalError as error:
            return error

    assert is_out_of_space(failed(errno.ENOSPC))
    assert is_out_of_space(failed(errno.EDQUOT))
    assert not is_out_of_space(failed(errno.EIO))
    assert not is_out_of_space(None)


@needs_block_counts
@pytest.mark.parametrize("left_bytes", [0, 1_000_000, 2_000_000])
def test_space_reserve_writes_incompressible_bytes_when_fallocate_is_sparse(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, left_bytes: int
) -> None:
    """ZFS behaves like this, and also compresses zeros away. Release 0.1.0 left such files."""
    monkeypatch.setattr(
        os, "posix_fallocate", lambda file, offset, length: os.truncate(file, offset + length), raising=False
    )
    path = tmp_path / "reserve"
    path.touch()
    os.truncate(path, left_bytes)
    held = Reserve(RealDisk(), str(path))
    held.allocate(1_000_000)
    assert held.is_written
    assert path.stat().st_blocks * 512 >= 1_000_000 == path.stat().st_size
    contents = path.read_bytes()
    assert len(zlib.compress(contents)) > 990_000
    held.allocate(1_500_000)
    assert path.read_bytes()[:1_000_000] == contents  # data that already occupies space is not rewritten
    assert path.stat().st_blocks * 512 >= 1_500_000


async def test_space_reserve_fallback_to_written_bytes_is_logged_once(
    reserves: Reserves, caplog: pytest.LogCaptureFixture
) -> None:
    await reserves.resize(1000)
    assert not caplog.messages
    reserves.journal.is_written = True
    await reserves.resize(2000)
    await reserves.resize(3000)
    assert [text.split()[0] for text in caplog.messages] == ["reserve_written"]


@needs_block_counts
def test_space_reserve_allocates_and_releases_real_disk_blocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    held = Reserve(RealDisk(), str(tmp_path / "reserve"))
    held.allocate(1_000_000)
    assert (tmp_path / "reserve").stat().st_blocks * 512 >= 1_000_000
    assert held.release(300_000)
    assert (tmp_path / "reserve").stat().st_size == 700_000
    monkeypatch.setattr(RealFile, "pwrite", lambda *_: pytest.fail("this would fill the disk"))
    with pytest.raises(OSError):  # the message depends on the file system
        held.allocate(2**62)
    assert (tmp_path / "reserve").stat().st_size == 700_000


async def test_each_full_disk_is_logged_once_and_an_exact_fit_is_not(
    disk: FaultyDisk, reserves: Reserves, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO")
    await reserves.resize(1000)
    disk.capacity_bytes = sum(map(len, disk.contents().values()))
    for _ in range(2):
        caplog.clear()
        await reserves.resize(1000)
        assert not caplog.messages
        with contextlib.closing(ReservedDisk(disk, reserves.journal).open("/data/file", create=True)) as file:
            for offset in (0, 300):
                file.pwrite(b"x" * 300, offset)
                await reserves.resize(1000)
                assert not reserves.has_room
                assert not reserves.needs_resize(1000)  # until the retry is due
                await let_pass(0.002)
                assert reserves.needs_resize(1000)
        disk.remove("/data/file")
        await reserves.resize(1000)
        assert reserves.is_at_rest
        events = [text.split()[0] for text in caplog.messages]
        assert events == ["reserve_used", "disk_is_full", "disk_has_room"]
