"""Small metadata files that are replaced atomically: one line of JSON, then one line with its CRC.

Invariants:
  1. After a crash, a file has either its old or its new contents. Once `replace_file` has returned, it has
     the new contents.
"""

import contextlib
import json
import zlib
from collections.abc import Mapping
from typing import Any, Final, Protocol

from raftcoord.runtime import Disk
from raftcoord.storage.bad_sectors import BadSectorReader, ReadableFile

_FILE_BYTES_MAX: Final = 1024 * 1024


class MetadataFile(Protocol):
    """An object that keeps a metadata file's contents in memory, and so can repair the file."""

    @property
    def file_path(self) -> str: ...

    def rewrite(self) -> None:
        """Rewrite the corrupt file from memory. Raises OSError or FatalError."""


def read_fields(disk: Disk, path: str) -> Any:
    """Read and verify a file written by `write_fields`.

    Raises:
        ValueError: the file is corrupt, or has a bad sector.
        OSError: the file is missing, or the disk failed.
    """
    with contextlib.closing(BadSectorReader(disk, path)) as file:
        return parse_fields(file)


def parse_fields(file: ReadableFile) -> Any:
    """Like `read_fields`, for an open file."""
    text, _, rest = file.pread(_FILE_BYTES_MAX, 0).partition(b"\n")
    if rest != _checksum_line(text):
        raise ValueError("the file is corrupt: checksum mismatch")
    return json.loads(text)


def write_fields(disk: Disk, path: str, fields: Mapping[str, Any]) -> None:
    """Atomically and durably replace a file with `fields`. Raises OSError."""
    text = json.dumps(fields).encode()
    replace_file(disk, path, text + b"\n" + _checksum_line(text))


def _checksum_line(text: bytes) -> bytes:
    return b"%08x\n" % zlib.crc32(text)


def replace_file(disk: Disk, path: str, data: bytes) -> None:
    """Atomically and durably replace a file's contents. Raises OSError."""
    temporary = f"{path}.tmp"
    # Sync before renaming. Otherwise a power failure could persist the rename but not the data, and destroy
    # both versions.
    with contextlib.closing(disk.open(temporary, create=True)) as file:
        file.pwrite(data, 0)
        file.sync()
    disk.rename(temporary, path)
    disk.sync_directory(path.rpartition("/")[0])
