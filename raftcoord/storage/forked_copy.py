"""Forked copies: a replica's data from before a leader with another history overwrote its log.

Each copy is a subdirectory `forked-TERM-INDEX-CRC`, named after the last entry of its log. It has the layout
of a data directory, so `raftcoord recover` reads it. `raft/fork_keeper.py` decides when to make a copy.

Invariants:
  1. The identity file is written last, once everything else is durable. A copy without it is unfinished, and
     the next attempt for the same log starts over. A finished copy is never changed or deleted.
  2. Only immutable files are hard-linked. The last segment is copied, because the truncation is appended
     to it.
  3. The whole copy must fit into the free space, including the linked files: compaction can no longer free
     them. A failed attempt removes its files.
  4. No replica starts from a copy.
"""

import errno
import zlib
from contextlib import closing, suppress
from typing import Final

import msgspec

from raftcoord.runtime import Disk
from raftcoord.storage.bad_sectors import BadSectorReader
from raftcoord.storage.data_directory import DataDirectory
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.segment import HEADER_BYTES, segment_name
from raftcoord.storage.journal.synced_mark import SyncedMark
from raftcoord.storage.metadata_file import write_fields
from raftcoord.storage.snapshot.store import SnapshotMeta

FORKED_PREFIX: Final = "forked-"
_DIRECTORIES: Final = ("journal", "snapshots")
_OPTIONAL_FILES: Final = ("starts", "promise")  # replaced, but never modified
_PIECE_BYTES: Final = 1024 * 1024
_REFUSAL: Final = "this directory is a copy of a forked history: pass it to `raftcoord recover --data-dir`"


def copy_path(directory: DataDirectory, journal: Journal) -> str:
    """Return the path for a copy of this log. Two histories can end at the same term and index."""
    command, index, term = journal.entries[-1]
    return f"{directory.path}/{FORKED_PREFIX}{term}-{index}-{zlib.crc32(command):08x}"


def list_forked_copies(disk: Disk, data_dir: str) -> tuple[str, ...]:
    """Return the paths of the finished copies in a data directory."""
    try:
        names = disk.list_directory(data_dir)
    except OSError:  # the directory is gone, which the replica reports elsewhere
        return ()
    paths = (f"{data_dir.rstrip('/')}/{name}" for name in names if name.startswith(FORKED_PREFIX))
    return tuple(path for path in paths if disk.exists(f"{path}/identity"))


class ForkedCopy:
    """A copy of a fully synced journal and its snapshot. Create it on the event loop, and then `write` it.

    Args:
        disk: must not fall back on the space reserves, which the replica needs.
    """

    def __init__(
        self, disk: Disk, directory: DataDirectory, journal: Journal, snapshot: SnapshotMeta | None
    ) -> None:
        self._disk, self._source = disk, directory.path
        self.path = copy_path(directory, journal)
        self._synced = journal.synced
        self._owner = msgspec.structs.replace(
            directory.owner, removed=True, second=_REFUSAL, commit_index=journal.commit_index
        )
        *full, (self._last_segment, self._last_end) = (
            (f"journal/{segment_name(number)}", end)
            for number, end in journal.segment_ends()
            if end > HEADER_BYTES
        )
        self._immutable = [name for name, _ in full]
        if snapshot is not None:
            self._immutable.append(snapshot.path.removeprefix(f"{directory.path}/"))

    def __repr__(self) -> str:
        return f"<ForkedCopy {self.path!r}>"

    def write(self) -> None:
        """Make the copy durable. May run in a thread. Raises OSError, also if the copy does not fit."""
        disk = self._disk
        if disk.exists(f"{self.path}/identity"):
            disk.sync_directory(self.path)  # an earlier process may have been killed before this sync
            return
        # Writing to a leftover link would destroy the replica's own file.
        self._remove_files()
        self._check_space()
        try:
            self._write_files()
        except OSError:
            with suppress(OSError):
                self._remove_files()
            raise
        write_fields(disk, f"{self.path}/identity", msgspec.to_builtins(self._owner))

    def _remove_files(self) -> None:
        disk = self._disk
        names = [*_OPTIONAL_FILES]
        for each in _DIRECTORIES:
            if disk.exists(f"{self.path}/{each}"):
                names += (f"{each}/{name}" for name in disk.list_directory(f"{self.path}/{each}"))
        for name in names:
            if disk.exists(f"{self.path}/{name}"):
                disk.remove(f"{self.path}/{name}")

    def _check_space(self) -> None:
        """Raise OSError unless the copy leaves free space for the replica's next segment (invariant 3)."""
        needed_bytes = sum(map(self._size_bytes, self._immutable)) + 2 * self._size_bytes(self._last_segment)
        if (free_bytes := self._disk.free_bytes(self._source)) < needed_bytes:
            raise OSError(errno.ENOSPC, f"the copy needs {needed_bytes:,} free bytes, not {free_bytes:,}")

    def _size_bytes(self, name: str) -> int:
        with closing(self._disk.open(f"{self._source}/{name}")) as file:
            return file.size()

    def _write_files(self) -> None:
        disk = self._disk
        directories = [self.path, *(f"{self.path}/{each}" for each in _DIRECTORIES)]
        for directory in directories:
            disk.make_directory(directory)
        optional = [name for name in _OPTIONAL_FILES if disk.exists(f"{self._source}/{name}")]
        for name in (*self._immutable, *optional):
            try:
                disk.link(f"{self._source}/{name}", f"{self.path}/{name}")
            except OSError:  # the file system has no hard links, or `journal` is on another file system
                self._copy(name, self._size_bytes(name))
        self._copy(self._last_segment, self._last_end)
        SyncedMark(disk, self.path).write(self._synced)
        for directory in (*directories, self._source):
            disk.sync_directory(directory)

    def _copy(self, name: str, end: int) -> None:
        """Copy a file, with zeros from offset `end` on, where the replica may be appending."""
        # On NFS, a link can exist although the call failed. So never open the final name for writing.
        disk, temporary = self._disk, f"{self.path}/{name}.tmp"
        with (
            closing(BadSectorReader(disk, f"{self._source}/{name}")) as source,
            closing(disk.open(temporary, create=True)) as target,
        ):
            for offset in range(0, end, _PIECE_BYTES):
                target.pwrite(source.pread(min(_PIECE_BYTES, end - offset), offset), offset)
            if end < source.size():
                target.pwrite(b"\0", source.size() - 1)
            target.sync()
        disk.rename(temporary, f"{self.path}/{name}")
