"""The synced mark: a separate file that names the last synced batch, to detect a lost WAL tail.

If the disk loses the last sectors of the WAL, they look like a write that never happened, and recovery would
silently drop acknowledged entries. The mark counts batches rather than entries, because truncation can
shorten the Raft log, while batch numbers only grow.

Invariants:
  1. The batch that the mark names was synced before the mark was written. The mark is written after a delay,
     so no client write waits for it.
  2. A corrupt, missing or outdated mark proves nothing.
  3. The mark is durably removed before the WAL is truncated below it (`storage/repair.py`).
"""

from __future__ import annotations

import contextlib
import struct
import zlib
from typing import Final, NamedTuple

from raftcoord.runtime import Disk
from raftcoord.storage.errors import DurableMark

_FIELDS: Final = struct.Struct("<QQQQ")  # batch number, current term, last entry's term and index
_CRC: Final = struct.Struct("<I")


class SyncedBatch(NamedTuple):
    """The number and durable mark of a synced batch."""

    number: int
    durable_mark: DurableMark


class SyncedMark:
    """The file `synced` in a data directory. Every method may raise OSError.

    This is the file, not a log position: it stores a `SyncedBatch`, which includes a `DurableMark`.
    """

    def __init__(self, disk: Disk, data_dir: str) -> None:
        self._disk = disk
        self._data_dir = data_dir
        self._path = f"{data_dir}/synced"

    def __repr__(self) -> str:
        return f"<SyncedMark {self._path}>"

    def read(self) -> SyncedBatch | None:
        """Return the recorded batch, or None if the mark is missing or corrupt."""
        if not self._disk.exists(self._path):
            return None
        with contextlib.closing(self._disk.open(self._path)) as file:
            data = file.pread(_FIELDS.size + _CRC.size, 0)
        fields, crc = data[: _FIELDS.size], data[_FIELDS.size :]
        if len(fields) < _FIELDS.size or crc != _CRC.pack(zlib.crc32(fields)):
            return None
        number, *durable_mark = _FIELDS.unpack(fields)
        return SyncedBatch(number, DurableMark(*durable_mark))

    def write(self, synced: SyncedBatch) -> None:
        """Overwrite the mark in place. A torn write fails its CRC and is ignored (invariant 2)."""
        is_new = not self._disk.exists(self._path)
        with contextlib.closing(self._disk.open(self._path, create=is_new)) as file:
            fields = _FIELDS.pack(synced.number, *synced.durable_mark)
            file.pwrite(fields + _CRC.pack(zlib.crc32(fields)), 0)
            file.sync()
        if is_new:
            self._disk.sync_directory(self._data_dir)

    def remove(self) -> None:
        """Durably remove the mark if it exists."""
        if self._disk.exists(self._path):
            self._disk.remove(self._path)
            self._disk.sync_directory(self._data_dir)
