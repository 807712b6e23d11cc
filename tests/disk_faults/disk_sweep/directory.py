"""Data directories as values, and a reader for intact WAL batches.

The reader follows the published file formats and imports nothing from the product, so that a bug in recovery
cannot also blind the judge.
"""

import json
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

SECTOR_BYTES: Final = 512
PAGE_BYTES: Final = 4096  # also the size of a segment header
ARCHIVES: Final = ("damaged/", "given_up/")
_MAGIC: Final = b"\xb7RcB"
_HEAD: Final = struct.Struct("<4sIQI")  # magic, body length, batch number, body CRC
_HEAD_BYTES: Final = {1: 24, 2: 49}  # by segment format
_RECORD: Final = struct.Struct("<BIQQ")  # kind, payload length, and two fields
_ENTRY, _HARD_STATE = 1, 4

Files = dict[str, bytes]  # by path relative to the data directory


class Promise(NamedTuple):
    """What a replica has synced, and so may have told others. `last` is its last entry's (term, index)."""

    term: int = 0
    vote: str | None = None
    last: tuple[int, int] = (0, 0)

    def merged(self, later: Promise) -> Promise:
        """Return what binds a replica that made both promises."""
        is_newer = later.term > self.term or (later.term == self.term and self.vote is None)
        term, vote, _ = later if is_newer else self
        return Promise(term, vote, max(self.last, later.last))


class Batch(NamedTuple):
    """An intact batch at bytes `start` to `end` of the segment `file`."""

    file: str
    start: int
    end: int
    number: int
    format: int
    body: bytes


def shrink_reserves(files: Files) -> Files:
    """Cut the reserve files, which hold only zeros, to one sector."""
    return {name: data[:SECTOR_BYTES] if name.endswith(".reserve") else data for name, data in files.items()}


def read_directory(directory: Path) -> Files:
    paths = sorted(path for path in directory.rglob("*") if path.is_file())
    return shrink_reserves({str(path.relative_to(directory)): path.read_bytes() for path in paths})


def subdirectories(files: Files) -> list[str]:
    """Return the subdirectories that exist even while they are empty."""
    has_rejoined = any(name.startswith(("giving_up", "given_up/")) for name in files)
    return ["journal", "snapshots", *(["given_up/journal", "given_up/snapshots"] if has_rejoined else [])]


def write_directory(directory: Path, files: Files) -> None:
    for name in subdirectories(files):
        (directory / name).mkdir(parents=True)
    for name, data in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(data)


def live_files(files: Files) -> Files:
    """Return the files that can affect a replica: all but the archives, the reserves and the lock."""
    return {
        name: data
        for name, data in files.items()
        if not name.startswith(ARCHIVES) and not name.endswith((".reserve", "lock"))
    }


def fields_of(data: bytes) -> Any:
    """Parse an intact metadata file."""
    return json.loads(data.partition(b"\n")[0])


def identity_of(files: Files) -> str | None:
    return fields_of(files["identity"])["identity"] if "identity" in files else None


def synced_batch(files: Files) -> int | None:
    """Return the number of the batch that the first intact copy in the file `synced` names, or None."""
    data = files.get("synced", b"")
    for copy in (data[:36], data[36:72]):
        if len(copy) == 36 and zlib.crc32(copy[:-4]) == int.from_bytes(copy[-4:], "little"):
            return int.from_bytes(copy[:8], "little")
    return None


def used_segments(files: Files) -> list[str]:
    """Return the names of the segments that hold more than a header, oldest first."""
    segments = (name for name in files if name.startswith("journal/") and name.endswith(".log"))
    return sorted(
        name for name in segments if files[name].count(0, PAGE_BYTES) < len(files[name]) - PAGE_BYTES
    )


def batches(files: Files) -> Iterator[Batch]:
    """Yield each segment's batches, up to the first that fails its checksum."""
    for name in used_segments(files):
        data, start = files[name], PAGE_BYTES
        format_ = int.from_bytes(data[8:12], "little")
        head_bytes = _HEAD_BYTES[format_]
        while data.startswith(_MAGIC, start):
            _, body_bytes, number, crc = _HEAD.unpack_from(_read(data, start, head_bytes, format_)[0])
            whole, end = _read(data, start, head_bytes + body_bytes, format_)
            if zlib.crc32(whole[head_bytes:]) != crc:
                break
            if format_ == 2:
                end += 1 + -(end + 1) % 8  # the final stamp, and padding
            yield Batch(name, start, end, number, format_, whole[head_bytes:])
            start = end


def _read(data: bytes, start: int, length: int, format_: int) -> tuple[bytes, int]:
    """Return `length` bytes without the sector stamps of format 2, and the offset after them."""
    if format_ == 1:
        return data[start : start + length], start + length
    found, at = b"", start
    while len(found) < length and at < len(data):
        if at % SECTOR_BYTES == SECTOR_BYTES - 1:
            at += 1
        count = min(length - len(found), SECTOR_BYTES - 1 - at % SECTOR_BYTES)
        found, at = found + data[at : at + count], at + count
    return found, at


def promises_by_batch(files: Files) -> dict[int, Promise]:
    """Return what the replica had promised as of each batch of an intact WAL."""
    promise, found = Promise(), {}
    for batch in batches(files):
        at = 0
        while at < len(batch.body):
            kind, length, first, second = _RECORD.unpack_from(batch.body, at)
            at += _RECORD.size + length
            if kind == _ENTRY:
                promise = promise._replace(last=(second, first))
            elif kind == _HARD_STATE:
                vote = batch.body[at - length : at].decode() if second else None
                promise = promise._replace(term=first, vote=vote)
        found[batch.number] = promise
    return found
