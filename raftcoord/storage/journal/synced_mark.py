"""Says how far the journal was synced, in a file of its own: so a disk that has lost its end is noticed.

Where the last sectors of the journal are lost, its end looks like a write that never arrived. The mark counts
batches, not entries: the log may get shorter, but its journal never does.

Invariants:
  1. What the mark names was synced before. It is written after a pause, so no write waits for it.
  2. A mark that is damaged, missing or older proves nothing.
  3. It is removed, durably, before the journal is made shorter than it says (`storage/repair.py`).
"""

from __future__ import annotations

import contextlib
import struct
import zlib
from typing import Final, NamedTuple

from raftcoord.runtime import Disk
from raftcoord.storage.errors import DurableMark

_FIELDS: Final = struct.Struct("<QQQQ")  # batch number; term, term and index of the last entry
_CRC: Final = struct.Struct("<I")


class SyncedBatch(NamedTuple):
    """The last batch that was synced, and what the replica had reached with it."""

    number: int
    durable_mark: DurableMark


class SyncedMark:
    """The mark in a data folder. Every method raises OSError."""

    def __init__(self, disk: Disk, data_dir: str) -> None:
        self._disk, self._data_dir, self._path = disk, data_dir, f"{data_dir}/synced"

    def __repr__(self) -> str:
        return f"<SyncedMark {self._path}>"

    def read(self) -> SyncedBatch | None:
        """Return what the mark says; None if there is none, or it is damaged."""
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
        """Replace the mark, in place: half of it would prove nothing."""
        is_new = not self._disk.exists(self._path)
        with contextlib.closing(self._disk.open(self._path, create=is_new)) as file:
            fields = _FIELDS.pack(synced.number, *synced.durable_mark)
            file.pwrite(fields + _CRC.pack(zlib.crc32(fields)), 0)
            file.sync()
        if is_new:
            self._disk.sync_directory(self._data_dir)

    def remove(self) -> None:
        """Remove the mark durably, if there is one."""
        if self._disk.exists(self._path):
            self._disk.remove(self._path)
            self._disk.sync_directory(self._data_dir)
