"""Snapshots are written, read, sent and received completely or not at all."""

import asyncio
import errno
import random
import threading
from collections.abc import Callable, Iterator
from typing import TypeVar

import pytest

from raftcoord.storage.errors import FatalError
from raftcoord.storage.snapshot.store import (
    SnapshotDamaged,
    SnapshotFailed,
    SnapshotMeta,
    SnapshotReceiver,
    SnapshotStore,
)
from raftcoord.storage.snapshot.transfer import SNAPSHOT_BYTES_MAX
from raftcoord.testing.world.faulty_disk import FaultyDisk, PowerFailure
from tests.support.hypothesis_profiles import examples
from tests.support.snapshot_helpers import DIRECTORY, SEED, SLICES, new_disk, open_store, small, write

_T = TypeVar("_T")


@pytest.fixture
def disk() -> FaultyDisk:
    return new_disk()


@pytest.fixture
def store(disk: FaultyDisk) -> SnapshotStore:
    return open_store(disk)


def transfer(source: SnapshotStore, target: SnapshotStore, piece_bytes: int = 1000) -> SnapshotReceiver:
    reader = source.open_reader()
    receiver = target.receive(index=reader.index, term=reader.term, size_bytes=reader.size_bytes)
    while not receiver.complete:
        assert receiver.add(receiver.received_bytes, reader.read(receiver.received_bytes, piece_bytes))
    reader.close()
    return receiver


def install(store: SnapshotStore, receiver: SnapshotReceiver) -> SnapshotMeta:
    return asyncio.run(store.install(receiver))


def test_new_snapshot_store_is_empty() -> None:
    store = open_store(new_disk())
    assert store.latest is None
    with pytest.raises(SnapshotFailed, match="no snapshot"):
        store.open_reader()
    with pytest.raises(SnapshotFailed, match="no snapshot"):
        next(store.read())


def test_snapshot_round_trips_nonempty_slices(disk: FaultyDisk, store: SnapshotStore) -> None:
    meta = write(store, 12, 3)
    assert (meta.index, meta.term, store.latest) == (12, 3, meta)
    assert meta.size_bytes == len(disk.contents()[meta.path])
    assert list(store.read()) == [data for data in SLICES if data]
    disk.lose_power(random.Random(SEED))
    store = open_store(disk)
    assert store.latest == meta
    assert list(store.read()) == [data for data in SLICES if data]


def test_snapshot_without_slices_round_trips(disk: FaultyDisk) -> None:
    write(open_store(disk), 5, slices=[])
    disk.kill()
    assert list(open_store(disk).read()) == []


def test_newer_snapshot_replaces_older_snapshot_file(disk: FaultyDisk, store: SnapshotStore) -> None:
    for index in (5, 9, 20):
        write(store, index, slices=small(index))
    assert disk.list_directory(DIRECTORY) == ["snapshot-00000000000000000020-0000000001.snap"]
    assert b"".join(store.read()) == b"".join(small(20))


def test_writing_older_snapshot_returns_latest_and_closes_iterator(
    disk: FaultyDisk, store: SnapshotStore
) -> None:
    latest = write(store, 9)
    closed = []

    def slices() -> Iterator[bytes]:
        try:
            yield b"unwanted"
        finally:
            closed.append(True)

    iterator = slices()
    assert next(iterator) == b"unwanted"
    assert asyncio.run(store.write(8, 1, iterator)) == latest
    assert closed == [True]
    assert len(disk.files) == 1


def test_snapshot_write_yields_to_event_loop_between_slices() -> None:
    async def main() -> int:
        store = open_store(new_disk())
        turns = 0

        async def count() -> None:
            nonlocal turns
            while True:
                turns += 1
                await asyncio.sleep(0)

        counter = asyncio.ensure_future(count())
        await store.write(1, 1, iter([bytes(40_000)] * 50))
        counter.cancel()
        return turns

    assert asyncio.run(main()) >= 50


def test_snapshot_serialization_error_keeps_previous_snapshot(disk: FaultyDisk, store: SnapshotStore) -> None:
    latest = write(store, 4)

    def broken() -> Iterator[bytes]:
        yield b"z" * 400_000
        raise KeyError("lost object")

    with pytest.raises(SnapshotFailed, match=r"KeyError.*lost object"):
        asyncio.run(store.write(9, 1, broken()))
    assert store.latest == latest
    assert list(disk.files) == [latest.path]


def test_cancelled_snapshot_write_keeps_previous_snapshot(disk: FaultyDisk, store: SnapshotStore) -> None:
    latest = write(store, 4)

    async def main(turns: int) -> bool:
        task = asyncio.ensure_future(store.write(9, 1, iter([b"z" * 100_000] * 9)))
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        try:
            await task
        except asyncio.CancelledError:
            return True
        return False

    cancelled = 0
    for turns in range(1, 200):
        if not asyncio.run(main(turns)):
            break
        cancelled += 1
        assert not disk.open_files, f"after {turns} turns"
        if store.latest == latest:
            assert list(disk.files) == [latest.path], f"after {turns} turns"
        else:  # too late: it is stored, and only the older snapshot may also remain
            assert {store.latest.path} <= set(disk.files) <= {latest.path, store.latest.path}
            assert len(list(store.read())) == 9
            store = open_store(disk)
    assert cancelled > 10
    assert store.latest.index == 9
    assert list(disk.files) == [store.latest.path]


class ThreadDisk(FaultyDisk):
    """Runs disk I/O in a thread, like the real disk."""

    async def run(self, function: Callable[[], _T], *, is_urgent: bool = False) -> _T:
        return await asyncio.get_running_loop().run_in_executor(None, function)


def test_cancelled_snapshot_write_waits_for_io_thread() -> None:
    disk = ThreadDisk()
    disk.make_directory(DIRECTORY)
    store = open_store(disk)
    reached, resume = threading.Event(), threading.Event()

    def on_operation(kind: str, path: str) -> None:
        if kind == "sync":
            reached.set()
            assert resume.wait(10)

    disk.on_operation = on_operation

    async def main() -> None:
        loop = asyncio.get_running_loop()
        task = asyncio.ensure_future(store.write(9, 1, iter([b"z"])))
        await loop.run_in_executor(None, reached.wait, 10)
        for _ in range(3):
            task.cancel()
            for _ in range(20):
                await asyncio.sleep(0)
            assert not task.done()
            assert disk.list_directory(DIRECTORY) == ["write-1.tmp"]
        resume.set()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(main())
    assert store.latest is None
    assert disk.files == {}


@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EIO])
def test_disk_error_at_any_step_leaves_valid_snapshot(number: int) -> None:
    """Fail every disk operation of a write and of an install in turn."""
    other = open_store(new_disk())
    write(other, 9, slices=small(9))
    for action in ("write", "install"):
        for after in range(100):
            disk = new_disk()
            store = open_store(disk)
            write(store, 4, slices=small(4))
            receiver = transfer(other, store)
            disk.fail_with(number, after=after)
            try:
                if action == "write":
                    write(store, 9, slices=small(9))
                else:
                    install(store, receiver)
            except SnapshotFailed as error:
                if errno.errorcode[number] not in str(error):
                    pytest.fail(f"unclear error message: {error}")
            else:
                assert store.latest.index == 9
            disk.heal()
            assert b"".join(store.read()) == b"".join(small(store.latest.index)), (action, after)
            finished = after > 0 and len(disk.operations) < after
            disk.lose_power(random.Random(after))
            again = open_store(disk)
            assert again.latest.index in {store.latest.index, 9}, (action, after)
            assert b"".join(again.read()) == b"".join(small(again.latest.index)), (action, after)
            if finished:
                break


def test_snapshot_write_on_full_disk_reports_enospc_and_cleans_up(
    disk: FaultyDisk, store: SnapshotStore
) -> None:
    disk.capacity_bytes = 200_000
    with pytest.raises(SnapshotFailed, match=r"ENOSPC\); free up space") as raised:
        write(store, 4)
    assert isinstance(raised.value, FatalError)
    assert disk.files == {}


def test_written_snapshot_survives_power_loss_at_any_step() -> None:
    """A snapshot reported as written is durable. Recovery may find another only if it was being written."""
    for seed in range(examples(150)):
        rng = random.Random(seed)
        disk = new_disk()
        store = open_store(disk)
        index, reported, begun = 0, 0, 0
        for _ in range(12):
            index += rng.randint(1, 3)
            if rng.random() < 0.5:
                disk.fail(PowerFailure(), after=rng.randint(0, 14))
            begun = index
            try:
                reported = write(store, index, slices=small(index)).index
            except PowerFailure:
                if rng.random() < 0.7:
                    disk.lose_power(rng)
                else:
                    disk.kill()
                store = open_store(disk)
            disk.heal()
            found = store.latest.index if store.latest else 0
            assert found in {reported, begun}, f"seed {seed}"
            assert found == 0 or b"".join(store.read()) == b"".join(small(found)), f"seed {seed}"
            reported = found
            names = disk.list_directory(DIRECTORY)
            assert len(names) == (found > 0), f"seed {seed}: {names}"


class TestReceiving:
    """Chunked transfer from one store to another."""

    def test_received_snapshot_matches_sent_snapshot(self, disk: FaultyDisk) -> None:
        source, target = open_store(new_disk()), open_store(disk)
        sent = write(source, 30, 4)
        write(target, 10)
        meta = install(target, transfer(source, target, 65_536))
        assert meta == target.latest == sent
        disk.lose_power(random.Random(SEED))
        assert list(disk.files) == [meta.path]
        assert list(open_store(disk).read()) == [data for data in SLICES if data]

    def test_snapshot_reader_fails_on_truncated_file(self, disk: FaultyDisk, store: SnapshotStore) -> None:
        meta = write(store, 30, 4)
        reader = store.open_reader()
        del disk.files[meta.path].current[1000:]
        assert len(reader.read(0, 1000)) == 1000
        for offset in (900, 1000):
            with pytest.raises(SnapshotFailed, match="truncated to 1000 of"):
                reader.read(offset, 500)

    def test_corrupt_received_snapshot_never_replaces_valid_snapshot(self) -> None:
        source = open_store(new_disk())
        write(source, 30, 4, small(30))
        reader = source.open_reader()
        good = reader.read(0, reader.size_bytes)
        rng = random.Random(SEED)
        for offset in range(len(good)):
            disk = new_disk()
            target = open_store(disk)
            write(target, 10, slices=small(10))
            data = bytearray(good)
            data[offset] ^= 1 << rng.randrange(8)
            receiver = target.receive(index=30, term=4, size_bytes=len(data))
            assert receiver.add(0, bytes(data))
            with pytest.raises(SnapshotDamaged):
                install(target, receiver)
            assert target.latest.index == 10
            assert list(disk.files) == [target.latest.path], f"byte {offset}, seed {SEED}"

    def test_snapshot_install_rejects_index_or_term_mismatch(self) -> None:
        source, target = open_store(new_disk()), open_store(new_disk())
        write(source, 30, 4, small(30))
        reader = source.open_reader()
        for index, term in ((31, 4), (30, 5)):
            receiver = target.receive(index=index, term=term, size_bytes=reader.size_bytes)
            receiver.add(0, reader.read(0, reader.size_bytes))
            with pytest.raises(SnapshotDamaged, match="header has index"):
                install(target, receiver)
        assert target.latest is None

    def test_snapshot_install_rejects_incomplete_or_discarded_transfer(self, disk: FaultyDisk) -> None:
        source, target = open_store(new_disk()), open_store(disk)
        write(source, 30, 4, small(30))
        half = target.receive(index=30, term=4, size_bytes=source.open_reader().size_bytes)
        half.add(0, b"x")
        discarded = transfer(source, target)
        discarded.discard()
        twice = transfer(source, target)
        install(target, twice)
        for receiver in (half, discarded, twice):
            with pytest.raises(SnapshotDamaged, match="is incomplete"):
                install(target, receiver)
        assert len(disk.files) == 1

    def test_snapshot_install_never_replaces_newer_snapshot(self, disk: FaultyDisk) -> None:
        source, target = open_store(new_disk()), open_store(disk)
        write(source, 30, 4, small(30))
        receiver = transfer(source, target)
        newer = write(target, 31, 4, small(31))
        assert install(target, receiver) == newer == target.latest
        assert list(disk.files) == [newer.path]

    def test_snapshot_receiver_rejects_bad_offset_or_size(self) -> None:
        target = open_store(new_disk())
        receiver = target.receive(index=3, term=1, size_bytes=10)
        assert receiver.add(0, b"12345")
        for offset, data in ((0, b"12345"), (4, b"x"), (6, b"x"), (-1, b"x"), (5, b"123456")):
            assert not receiver.add(offset, data)
        assert receiver.received_bytes == 5
        assert not target.receive(index=3, term=1, size_bytes=SNAPSHOT_BYTES_MAX + 1).add(0, b"x")
        with pytest.raises(SnapshotDamaged):
            install(target, target.receive(index=3, term=1, size_bytes=0))


def test_snapshot_reader_survives_replacement_by_newer_snapshot(disk: FaultyDisk) -> None:
    source, target = open_store(disk), open_store(new_disk())
    meta = write(source, 10, slices=small(10))
    good = disk.contents()[meta.path]
    reader = source.open_reader()
    first = reader.read(0, 20)
    write(source, 20)
    assert meta.path not in disk.files
    assert first + reader.read(20, 10_000) == good
    assert (reader.index, reader.size_bytes) == (10, len(good))
    receiver = target.receive(index=10, term=1, size_bytes=len(good))
    receiver.add(0, good)
    assert install(target, receiver).index == 10


def test_snapshot_install_wins_over_concurrent_older_write() -> None:
    """Whenever the install interrupts the write, the newer snapshot is the latest and the only one kept."""
    source = open_store(new_disk())
    write(source, 50, 2, small(50))

    async def main(turns: int) -> bool:
        disk = new_disk()
        store = open_store(disk)
        task = asyncio.ensure_future(store.write(40, 1, iter([b"z" * 50_000] * 9)))
        for _ in range(turns):
            await asyncio.sleep(0)
        was_done = task.done()
        newest = await store.install(transfer(source, store))
        assert (await task).index == 40 or not was_done
        assert store.latest == newest
        assert list(disk.files) == [newest.path], f"after {turns} turns"
        return was_done

    for turns in range(200):
        if asyncio.run(main(turns)):
            assert turns > 10
            return
    pytest.fail("the write never finished")


def test_snapshot_receive_on_full_disk_reports_enospc(disk: FaultyDisk, store: SnapshotStore) -> None:
    disk.fail_with(errno.ENOSPC, kind="create")
    with pytest.raises(SnapshotFailed, match=r"receiving .*ENOSPC"):
        store.receive(index=5, term=1, size_bytes=100)
