"""Small files of a data folder, each replaced as a whole: JSON, and its CRC in a line of its own.

Invariants:
  1. After a crash, a file has its old contents or the new ones. Once `replace_file` returned, the new ones.
"""

from __future__ import annotations

import contextlib
import json
import zlib
from collections.abc import Mapping
from typing import Any, Final, Protocol

from raftcoord.runtime import Disk
from raftcoord.storage.bad_sectors import ReadableFile

_FILE_BYTES_MAX: Final = 1024 * 1024


class MetadataFile(Protocol):
    """Who keeps the contents of such a file in memory."""

    @property
    def file_path(self) -> str: ...

    def rewrite(self) -> None:
        """Store them once more, because the file is damaged. Raises OSError or FatalError."""


def read_fields(disk: Disk, path: str) -> Any:
    """Return what `write_fields` has stored.

    Raises:
        ValueError: the file is damaged.
        OSError: there is no such file, or it cannot be read.
    """
    with contextlib.closing(disk.open(path)) as file:
        return parse_fields(file)


def parse_fields(file: ReadableFile) -> Any:
    """Return what is in an open file; see `read_fields`."""
    text, _, rest = file.pread(_FILE_BYTES_MAX, 0).partition(b"\n")
    if rest != _checksum_line(text):
        raise ValueError("the file is damaged: its checksum is wrong")
    return json.loads(text)


def write_fields(disk: Disk, path: str, fields: Mapping[str, Any]) -> None:
    """Store fields durably. Raises OSError."""
    text = json.dumps(fields).encode()
    replace_file(disk, path, text + b"\n" + _checksum_line(text))


def _checksum_line(text: bytes) -> bytes:
    return b"%08x\n" % zlib.crc32(text)


def replace_file(disk: Disk, path: str, data: bytes) -> None:
    """Store the contents of a file durably. Raises OSError."""
    temporary = f"{path}.tmp"
    with contextlib.closing(disk.open(temporary, create=True)) as file:
        file.pwrite(data, 0)
        file.sync()
    disk.rename(temporary, path)
    disk.sync_directory(path.rpartition("/")[0])
