"""The synced mark: a separate file that names the last synced batch, to detect a lost WAL tail.

If the disk loses the last sectors of the WAL, they look like a write that never happened, and recovery would
silently drop acknowledged entries. The mark counts batches rather than entries, because truncation can
shorten the Raft log, while batch numbers only grow.

Invariants:
  1. The batch that the mark names was synced before the mark was written. The mark is written in the
     background (`raft/mark_writer.py`), so it is a lower bound, and no client write waits for it.
  2. The file holds the mark twice, so a write that is torn at any byte leaves the old or the new mark.
     Releases before 0.5.0 read and write only the first copy.
  3. Once the identity file records that the mark exists (`Owner.has_mark`), a missing mark is corruption.
     Releases before 0.5.0 may not have written the file, or may have left it empty.
"""

import contextlib
import logging
import struct
import zlib
from typing import Final, NamedTuple

from raftcoord.runtime import Disk
from raftcoord.storage.bad_sectors import BadSectorReader, ReadableFile
from raftcoord.storage.errors import DurableMark, LogEndUnproven, journal_damaged
from raftcoord.storage.metadata_file import replace_file

_FIELDS: Final = struct.Struct("<QQQQ")  # batch number, current term, last entry's term and index
_CRC: Final = struct.Struct("<I")
_COPY_BYTES: Final = _FIELDS.size + _CRC.size

logger = logging.getLogger(__name__)


class SyncedBatch(NamedTuple):
    """The number and durable mark of a synced batch."""

    number: int
    durable_mark: DurableMark


NO_BATCH: Final = SyncedBatch(0, DurableMark(0, 0, 0))


def _encode(synced: SyncedBatch) -> bytes:
    fields = _FIELDS.pack(synced.number, *synced.durable_mark)
    return 2 * (fields + _CRC.pack(zlib.crc32(fields)))


def _read_copies(file: ReadableFile) -> list[SyncedBatch | None]:
    """Return each copy of the mark in an open file, or None for a copy that is corrupt."""
    data = file.pread(2 * _COPY_BYTES, 0)
    return [_decode(data[at : at + _COPY_BYTES]) for at in range(0, len(data) or 1, _COPY_BYTES)]


def _decode(data: bytes) -> SyncedBatch | None:
    fields, crc = data[: _FIELDS.size], data[_FIELDS.size :]
    if len(fields) < _FIELDS.size or crc != _CRC.pack(zlib.crc32(fields)):
        return None
    number, *durable_mark = _FIELDS.unpack(fields)
    return SyncedBatch(number, DurableMark(*durable_mark))


def check_mark(file: ReadableFile) -> None:
    """Raise ValueError unless every copy of the mark in an open file is intact."""
    if None in _read_copies(file):
        raise ValueError("the file is corrupt: checksum mismatch")


class SyncedMark:
    """The file `synced` in a data directory. Every method may raise OSError.

    This is the file, not a log position: it stores a `SyncedBatch`, which includes a `DurableMark`.
    """

    def __init__(self, disk: Disk, data_dir: str) -> None:
        self._disk = disk
        self.path = f"{data_dir}/synced"

    def __repr__(self) -> str:
        return f"<SyncedMark {self.path}>"

    def read(self, *, is_required: bool = False) -> SyncedBatch | None:
        """Return the recorded batch, or None if the mark is missing or corrupt.

        Raises:
            LogEndUnproven: instead of returning None, if `is_required` (invariant 3).
        """
        copies: list[SyncedBatch | None] = []
        with (
            contextlib.suppress(FileNotFoundError),
            contextlib.closing(BadSectorReader(self._disk, self.path)) as file,
        ):
            copies = _read_copies(file)
        synced = next(filter(None, copies), None)
        if synced is None and is_required:
            what = "the record of the log's end is corrupt or missing"
            raise journal_damaged(self.path, what, kind=LogEndUnproven)
        if synced is not None and None in copies:
            logger.warning("damage_found path=%s problem=%s", self.path, "one of two copies is corrupt")
        return synced

    def write(self, synced: SyncedBatch) -> None:
        """Durably record a batch: in place, which most file systems allow when full, or in a new file."""
        data = _encode(synced)
        try:
            with contextlib.closing(self._disk.open(self.path)) as file:
                file.pwrite(data, 0)
                file.sync()
        except OSError:
            replace_file(self._disk, self.path, data)

    def reset(self) -> None:
        """Durably record no batch, in a new file: a bad sector may accept a write and stay unreadable."""
        replace_file(self._disk, self.path, _encode(NO_BATCH))
