"""The snapshot store: writes, reads and atomically replaces state machine snapshots (Raft, 7).

Slices are opaque here, and the caller decides whether a snapshot may be installed.

Invariants:
  1. A file gets its final name only after all of it is durable.
  2. `latest` never moves backwards. Older snapshots are deleted only after the newer one's name is durable.
  3. Corruption in the latest snapshot is an error. An older snapshot cannot stand in for it, because the log
     has been compacted up to the latest.
  4. A received snapshot is installed only if all of it verifies and its header matches what was announced.

All methods are called on the event loop. Slow work goes through `Disk.run`.
"""

import asyncio
import contextlib
import logging
import re
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Final, TypeVar

from raftcoord.runtime import Disk, File
from raftcoord.runtime.disk import run_to_end
from raftcoord.storage.bad_sectors import BadSectorReader, ReadableFile
from raftcoord.storage.errors import ADVICE_DAMAGED, NewerFormat, newer_format
from raftcoord.storage.snapshot.file_format import (
    ChunkWriter,
    SnapshotHeader,
    read_chunks,
    read_header,
)
from raftcoord.storage.snapshot.transfer import (
    SnapshotDamaged,
    SnapshotFailed,
    SnapshotMeta,
    SnapshotReader,
    SnapshotReceiver,
    snapshot_failed,
)

__all__ = [
    "SnapshotDamaged",
    "SnapshotFailed",
    "SnapshotMeta",
    "SnapshotReader",
    "SnapshotReceiver",
    "SnapshotStore",
]

_TEMPORARY_SUFFIX: Final = ".tmp"
_NAME: Final = re.compile(r"snapshot-([0-9]{20})-([0-9]{10,20})\.snap")
_WRITE_BYTES: Final = 256 * 1024  # buffered before each write
_YIELD_BYTES: Final = 32 * 1024  # serialized before yielding to the event loop

_T = TypeVar("_T")
logger = logging.getLogger(__name__)


class SnapshotStore:
    """A replica's snapshot directory. Use `open` to get one."""

    def __init__(self, *, disk: Disk, directory: str, latest: SnapshotMeta | None) -> None:
        self._disk = disk
        self._directory = directory
        self._latest = latest
        self._temporary_count = 0

    def __repr__(self) -> str:
        return f"<SnapshotStore {self._directory!r} latest={self._latest!r}>"

    @classmethod
    def open(
        cls, *, disk: Disk, directory: str, restore: Callable[[Iterable[bytes]], None] | None = None
    ) -> SnapshotStore:
        """Find and verify the latest snapshot, and delete older and unfinished ones.

        Args:
            restore: consumes the slices as they are verified, so that the file is read only once. If `open`
                raises, discard what was restored.

        Raises:
            SnapshotDamaged: the latest snapshot is corrupt.
            SnapshotFailed: the disk failed, or `restore` raised ValueError.
        """
        store = cls(disk=disk, directory=directory, latest=None)
        try:
            # If the process was killed between rename and fsync, the latest snapshot's name is not durable.
            # We would delete its predecessor and compact the log, and a power failure would then take the
            # only snapshot.
            disk.sync_directory(directory)
            for name in disk.list_directory(directory):
                if name.endswith(_TEMPORARY_SUFFIX):
                    disk.remove(f"{directory}/{name}")
            newest = max(store._list_snapshots(), default=None)
            if newest is not None:
                store._latest = _load_verified(disk, *newest, restore or _discard)
                store._remove_older(store._latest.index)
        except OSError as error:
            raise snapshot_failed("opening", directory, error) from error
        latest = "none" if store._latest is None else store._latest.path
        logger.info("snapshots_opened directory=%s latest=%s", directory, latest)
        return store

    @classmethod
    def open_newest_intact(cls, *, disk: Disk, directory: str) -> tuple[SnapshotStore, list[str]]:
        """Open the newest intact snapshot read-only. Return the store and the errors in newer snapshots.

        This sets invariant 3 aside for disaster recovery, where no other replica can supply the state.

        Raises:
            OSError: the disk failed.
        """
        store = cls(disk=disk, directory=directory, latest=None)
        problems: list[str] = []
        for stored in sorted(store._list_snapshots(), reverse=True):
            try:
                store._latest = _load_verified(disk, *stored, _discard)
                break
            except (SnapshotDamaged, OSError) as error:
                problems.append(f"{stored[2]}: {error.__cause__ or error}")
        return store, problems

    @classmethod
    def newest_header(cls, *, disk: Disk, directory: str) -> SnapshotHeader | None:
        """Return the newest snapshot's header, even if the rest is corrupt; None if there is no intact one.

        Raises:
            OSError: the disk failed.
        """
        newest = max(cls(disk=disk, directory=directory, latest=None)._list_snapshots(), default=None)
        if newest is not None:
            with (
                contextlib.suppress(ValueError),
                contextlib.closing(BadSectorReader(disk, newest[2])) as file,
            ):
                return read_header(file)
        return None

    @property
    def latest(self) -> SnapshotMeta | None:
        """The latest durable snapshot, or None."""
        return self._latest

    def read(self) -> Generator[bytes]:
        """Yield the verified slices of the latest snapshot.

        Raises:
            SnapshotDamaged: the file is corrupt. Discard the slices yielded so far.
            SnapshotFailed: the disk failed, or there is no snapshot.
        """
        latest = self._require_latest()
        try:
            with contextlib.closing(BadSectorReader(self._disk, latest.path)) as file:
                yield from _verified_chunks(file, latest.path)
        except OSError as error:
            raise snapshot_failed("reading", latest.path, error) from error

    def open_reader(self) -> SnapshotReader:
        """Open the latest snapshot for sending. Raises SnapshotFailed on I/O errors, or if there is none."""
        latest = self._require_latest()
        try:
            # Not verified here: the receiver rejects a corrupt snapshot, and a new one is then written.
            return SnapshotReader(self._disk, BadSectorReader(self._disk, latest.path), latest)
        except OSError as error:
            raise snapshot_failed("opening", latest.path, error) from error

    async def write(
        self, index: int, term: int, slices: Iterator[bytes], members: bytes = b"", *, overwrite: bool = False
    ) -> SnapshotMeta:
        """Write a snapshot up to entry (index, term), unless the latest covers it. Return the latest.

        `slices` is always closed. Only one `write` may be in progress at a time.

        Args:
            overwrite: also replace a snapshot with the same index, because its file is corrupt.

        Raises:
            SnapshotFailed: the disk failed or `slices` raised. The stored snapshot is unchanged.
        """
        path = self._temporary_path("write")
        try:
            if self._latest is not None and self._latest.index >= index + overwrite:
                return self._latest
            size_bytes = await self._write_file(path, SnapshotHeader(index, term, members), slices)
            meta = SnapshotMeta(index, term, size_bytes, self._path(index, term), members)
            return await self._make_latest(path, meta)
        except SnapshotFailed:
            raise
        except Exception as error:
            raise snapshot_failed("writing", path, error) from error
        finally:
            close_slices = getattr(slices, "close", None)
            if close_slices is not None:
                close_slices()
            self._remove_quietly(path)

    def write_blocking(self, index: int, term: int, slices: Iterable[bytes], members: bytes) -> None:
        """Write a snapshot beyond the latest, during startup. Raises SnapshotFailed."""
        path, header = self._temporary_path("write"), SnapshotHeader(index, term, members)
        try:
            with contextlib.closing(_SnapshotWriter(self._disk.open(path, create=True), header)) as output:
                for data in filter(None, slices):
                    output.put([data])
                meta = SnapshotMeta(index, term, output.finish([]), self._path(index, term), members)
            self._commit(path, meta)
            self._latest = meta
            self._remove_older(index)
        except OSError as error:
            raise snapshot_failed("writing", path, error) from error
        finally:
            self._remove_quietly(path)

    def receive(self, *, index: int, term: int, size_bytes: int) -> SnapshotReceiver:
        """Start receiving a snapshot from the leader. Raises SnapshotFailed on I/O errors."""
        path = self._temporary_path("receive")
        try:
            return SnapshotReceiver(disk=self._disk, path=path, index=index, term=term, size_bytes=size_bytes)
        except OSError as error:
            raise snapshot_failed("receiving", path, error) from error

    async def install(self, receiver: SnapshotReceiver) -> SnapshotMeta:
        """Verify a received snapshot, and make it the latest unless a newer one exists. Return the latest.

        Raises:
            SnapshotDamaged: the file is incomplete or corrupt, and was discarded.
            SnapshotFailed: the disk failed, and the file was discarded.
        """
        try:
            meta = await self._in_thread(lambda: self._check_received(receiver))
            return await self._make_latest(receiver.path, meta)
        except OSError as error:
            raise snapshot_failed("installing", receiver.path, error) from error
        finally:
            receiver.discard()

    # File names.

    def _path(self, index: int, term: int) -> str:
        return f"{self._directory}/snapshot-{index:020d}-{term:010d}.snap"

    def _temporary_path(self, purpose: str) -> str:
        self._temporary_count += 1
        return f"{self._directory}/{purpose}-{self._temporary_count}{_TEMPORARY_SUFFIX}"

    def _list_snapshots(self) -> Iterator[tuple[int, int, str]]:
        for name in self._disk.list_directory(self._directory):
            match = _NAME.fullmatch(name)
            if match is not None:
                yield int(match[1]), int(match[2]), f"{self._directory}/{name}"

    def _remove_older(self, index: int) -> None:
        for stored_index, _term, path in self._list_snapshots():
            if stored_index < index:
                self._remove_quietly(path)

    def _remove_quietly(self, path: str) -> None:
        with contextlib.suppress(OSError):  # the next start removes leftovers
            if self._disk.exists(path):
                self._disk.remove(path)

    # Replacing the latest snapshot.

    def _require_latest(self) -> SnapshotMeta:
        if self._latest is None:
            raise SnapshotFailed(f"there is no snapshot in {self._directory}")
        return self._latest

    def _is_newest(self, meta: SnapshotMeta) -> bool:
        return self._latest is None or meta.index >= self._latest.index

    def _commit(self, temporary_path: str, meta: SnapshotMeta) -> None:
        self._disk.rename(temporary_path, meta.path)
        self._disk.sync_directory(self._directory)
        logger.info("snapshot_stored index=%d term=%d bytes=%d", meta.index, meta.term, meta.size_bytes)

    async def _make_latest(self, temporary_path: str, meta: SnapshotMeta) -> SnapshotMeta:
        """Rename a complete, synced file into place, unless a newer snapshot was stored meanwhile."""
        is_stored = False

        def store() -> None:
            nonlocal is_stored
            self._commit(temporary_path, meta)
            is_stored = True

        if self._is_newest(meta):
            try:
                await self._in_thread(store)
            finally:
                # Even if this task was cancelled, the file is in place. Check again: while the thread ran, a
                # concurrent install may have stored a newer snapshot, and `latest` must not move back from it
                # (invariant 2).
                if is_stored and self._is_newest(meta):
                    self._latest = meta
        index = self._require_latest().index
        await self._in_thread(lambda: self._remove_older(index))
        return self._require_latest()

    def _check_received(self, receiver: SnapshotReceiver) -> SnapshotMeta:
        index, term, file = receiver.index, receiver.term, receiver.file
        if file is None or not receiver.complete:
            raise SnapshotDamaged(f"received snapshot is incomplete: {receiver!r}")
        file.sync()
        header = _verify(file, receiver.path, index, term, _discard)
        return SnapshotMeta(index, term, receiver.size_bytes, self._path(index, term), header.members)

    # Writing.

    async def _write_file(self, path: str, header: SnapshotHeader, slices: Iterator[bytes]) -> int:
        """Write and sync a complete snapshot file, and return its size in bytes."""
        with contextlib.ExitStack() as opened:  # closes the file even if cancelled while opening it
            output = await self._in_thread(
                lambda: opened.enter_context(
                    contextlib.closing(_SnapshotWriter(self._disk.open(path, create=True), header))
                )
            )
            batch: list[bytes] = []
            batch_bytes = unyielded_bytes = 0
            for data in slices:
                if data:
                    batch.append(data)
                batch_bytes += len(data)
                unyielded_bytes += len(data)
                if batch_bytes >= _WRITE_BYTES:
                    full, batch = batch, []
                    batch_bytes = unyielded_bytes = 0
                    await self._in_thread(lambda full=full: output.put(full))  # type: ignore[misc]
                elif unyielded_bytes >= _YIELD_BYTES:
                    unyielded_bytes = 0
                    await asyncio.sleep(0)
            return await self._in_thread(lambda: output.finish(batch))

    async def _in_thread(self, function: Callable[[], _T]) -> _T:
        return await run_to_end(self._disk, function)


class _SnapshotWriter:
    """A snapshot file that is being written. Methods may raise OSError."""

    __slots__ = ("_chunks", "_file", "_size_bytes")

    def __init__(self, file: File, header: SnapshotHeader) -> None:
        self._file = file
        self._chunks = ChunkWriter()
        self._size_bytes = 0
        try:
            self._write(header.encode())
        except BaseException:
            file.close()
            raise

    def _write(self, data: bytes) -> None:
        self._file.pwrite(data, self._size_bytes)
        self._size_bytes += len(data)

    def put(self, slices: list[bytes]) -> None:
        self._write(self._chunks.encode(slices))

    def finish(self, slices: list[bytes]) -> int:
        """Write the last slices and the footer, sync, and return the file size in bytes."""
        self._write(self._chunks.encode(slices) + self._chunks.footer())
        self._file.sync()
        return self._size_bytes

    def close(self) -> None:
        self._file.close()


def _discard(chunks: Iterable[bytes]) -> None:
    deque(chunks, maxlen=0)


def _load_verified(
    disk: Disk, index: int, term: int, path: str, restore: Callable[[Iterable[bytes]], None]
) -> SnapshotMeta:
    with contextlib.closing(BadSectorReader(disk, path)) as file:
        try:
            header = _verify(file, path, index, term, restore)
        except SnapshotDamaged as error:
            if isinstance(error.__cause__, NewerFormat):
                raise newer_format(path, error.__cause__) from error
            raise
        return SnapshotMeta(index, term, file.size(), path, header.members)


def _verify(
    file: ReadableFile, path: str, index: int, term: int, restore: Callable[[Iterable[bytes]], None]
) -> SnapshotHeader:
    try:
        header = read_header(file)
        if (header.index, header.term) != (index, term):
            found = f"index {header.index} of term {header.term}"
            raise ValueError(f"the header has {found}, expected index {index} of term {term}")
    except ValueError as error:
        raise _damaged(path, error) from error
    try:
        restore(_verified_chunks(file, path))
    except ValueError as error:
        raise SnapshotFailed(f"cannot restore snapshot {path}: {error}") from error
    return header


def _verified_chunks(file: ReadableFile, path: str) -> Iterator[bytes]:
    """Yield the verified slices. Raises SnapshotDamaged or OSError."""
    try:
        yield from read_chunks(file)
    except ValueError as error:
        raise _damaged(path, error) from error


def _damaged(path: str, error: ValueError) -> SnapshotDamaged:
    return SnapshotDamaged(f"snapshot is corrupt: {path}: {error}; {ADVICE_DAMAGED}")
