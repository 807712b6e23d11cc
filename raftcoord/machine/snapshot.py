"""Incremental copy-on-write snapshots, which are written while the state machine keeps applying commands.

A snapshot is a stream of MessagePack values: a header, then every session and object in table order. A CRC-32
of all that follows (4 bytes, big-endian). Slice boundaries can fall anywhere in the stream.

Invariants:
  1. The bytes depend only on the state when the snapshot started, not on commands applied between slices. If
     an object changes before it is written, `CopyOnWrite.touch` saves its old fields.
  2. Equal states produce identical bytes.
  3. Slices are small even for large objects, because long lists are packed element by element. The
     longest are not even copied (`frozen_list.py`).
  4. The header starts with the format name, the format version and the oldest release that can read the whole
     snapshot. Future formats keep this prefix, and are written only when the cluster version allows.
"""

import zlib
from collections.abc import Generator, Iterable, Iterator
from typing import Annotated, Any, Final, Protocol, TypeAlias

import msgpack
import msgspec

from raftcoord.machine.frozen_list import FrozenList, drain
from raftcoord.version import __version__

FORMAT: Final = "raftcoord-machine"
FORMAT_VERSION: Final = 5
_SLICE_BYTES: Final = 64 * 1024
_PARTS_PER_SLICE_MAX: Final = 1000
_CRC_BYTES: Final = 4
_LIST_TYPES: Final = frozenset({list, FrozenList})

_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]
_HeaderFields: TypeAlias = tuple[str, int, _Count, dict[str, _Count], list[tuple[str, _Count]]]

_encode: Final = msgspec.msgpack.Encoder().encode


class IncompatibleSnapshot(ValueError):
    """This release cannot read the snapshot. The message names a release that can."""


class SnapshotSuperseded(RuntimeError):
    """The snapshot was aborted because a newer one started."""


class SnapshotObject(Protocol):
    """A session or object that is stored in snapshots.

    Attributes:
        mark: the latest snapshot generation that has captured this object, or that predates it.
        size_bytes: its size in the store, excluding its waiters. Only `Context` changes it, unless the
            object computes it.
    """

    mark: int
    size_bytes: int

    def fields(self) -> list[Any]:
        """Return the state as plain values or `FrozenList`s, which later changes do not affect."""


class CopyOnWrite:
    """Saves the old fields of objects that change while a snapshot is in progress."""

    __slots__ = ("_saved", "generation")

    def __init__(self) -> None:
        self.generation = 0
        self._saved: dict[SnapshotObject, list[Any]] | None = None

    def __repr__(self) -> str:
        saved = None if self._saved is None else len(self._saved)
        return f"<CopyOnWrite generation={self.generation} saved={saved}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no snapshot is in progress."""
        return self._saved is None

    def touch(self, item: SnapshotObject) -> None:
        """Save the fields of `item` if the snapshot still needs them. Call this before changing `item`."""
        if item.mark != self.generation:
            item.mark = self.generation
            if self._saved is not None:
                self._saved[item] = item.fields()

    def begin(self) -> int:
        """Start a snapshot and return its generation."""
        self.generation += 1
        self._saved = {}
        return self.generation

    def take(self, item: SnapshotObject) -> list[Any]:
        """Return the fields that `item` had when the snapshot started, and discard any saved copy."""
        if item.mark != self.generation:
            item.mark = self.generation
            return item.fields()
        assert self._saved is not None
        return self._saved.pop(item)

    def end(self, generation: int) -> None:
        """Finish or abandon the snapshot with this generation."""
        if generation == self.generation:
            self._saved = None


def _array_header(length: int) -> bytes:
    return b"\xdd" + length.to_bytes(4, "big")


def _pack(fields: list[Any]) -> Iterable[bytes]:
    """Encode an object's fields, in several parts if any field is a non-empty list."""
    for field in fields:
        if type(field) in _LIST_TYPES and field:
            return _pack_in_parts(fields)
    return (_encode(fields),)


def _pack_in_parts(fields: list[Any]) -> Iterator[bytes]:
    yield _array_header(len(fields))
    for field in fields:
        if type(field) in _LIST_TYPES:
            yield _array_header(len(field))
            yield from map(_encode, drain(field))
        else:
            yield _encode(field)


def write_slices(
    header: list[Any], items: Iterable[SnapshotObject], cow: CopyOnWrite, generation: int
) -> Generator[bytes]:
    """Return an iterator over the snapshot's slices. Closing it abandons the snapshot."""
    slices = _slices(header, items, cow, generation)
    # Prime the generator: closing an unstarted one skips `finally`, so saved fields would accumulate.
    next(slices)
    return slices


def _slices(
    header: list[Any], items: Iterable[SnapshotObject], cow: CopyOnWrite, generation: int
) -> Generator[bytes]:
    try:
        yield b""
        parts = [_encode(header)]
        size_bytes, crc = len(parts[0]), 0
        for item in items:
            if cow.generation != generation:
                raise SnapshotSuperseded("a newer snapshot has started")
            for part in _pack(cow.take(item)):
                parts.append(part)
                size_bytes += len(part)
                if size_bytes >= _SLICE_BYTES or len(parts) >= _PARTS_PER_SLICE_MAX:
                    data = b"".join(parts)
                    crc = zlib.crc32(data, crc)
                    yield data
                    parts, size_bytes = [], 0
        data = b"".join(parts)
        yield data + zlib.crc32(data, crc).to_bytes(_CRC_BYTES, "big")
    finally:
        cow.end(generation)


class SnapshotHeader(msgspec.Struct, frozen=True):
    """The decoded header of a snapshot.

    Attributes:
        release: the oldest release that can read the whole snapshot.
        number: the global counter.
        facts: the cluster metadata.
        counts: the number of sessions or objects for each tag. Empty tables are omitted.
    """

    release: str
    now_ms: int
    number: int
    facts: dict[str, int]
    counts: dict[str, int]


def parse_header(header: Any) -> SnapshotHeader:
    """Parse the first value of a snapshot.

    Raises:
        IncompatibleSnapshot: the snapshot has a different format.
        ValueError: the header is invalid.
    """
    if type(header) is not list or len(header) < 3:
        raise ValueError("the snapshot has no header")
    name, version, release, *rest = header
    if name != FORMAT or version != FORMAT_VERSION:
        needs = f": install raftcoord {release} or newer" if type(release) is str else ""
        raise IncompatibleSnapshot(
            f"the snapshot has format {name!r} version {version}, but raftcoord {__version__} reads "
            f"{FORMAT!r} version {FORMAT_VERSION}{needs}"
        )
    try:
        checked_release, now_ms, number, facts, sections = msgspec.convert([release, *rest], _HeaderFields)
    except msgspec.ValidationError as error:
        raise ValueError(f"invalid snapshot header: {error}") from None
    return SnapshotHeader(checked_release, now_ms, number, facts, dict(sections))


def verify_snapshot(chunks: Iterable[bytes]) -> SnapshotHeader:
    """Check a snapshot's checksum and object count without restoring it, and return its header.

    Raises:
        ValueError: the snapshot is corrupt or has a different format.
    """
    values = read_values(chunks)
    try:
        contents = parse_header(next(values))
    except StopIteration:
        raise ValueError("the snapshot is empty") from None
    found, expected = sum(1 for _ in values), sum(contents.counts.values())
    if found != expected:
        raise ValueError(f"the snapshot has {found} objects instead of {expected}")
    return contents


def read_values(chunks: Iterable[bytes]) -> Iterator[Any]:
    """Yield the values in a snapshot. The checksum comes last, so trust them only once iteration ends.

    Raises:
        ValueError: the snapshot is corrupt.
    """
    unpacker = msgpack.Unpacker(raw=False, use_list=True, strict_map_key=False, max_buffer_size=2**31 - 1)
    tail, crc = b"", 0
    try:
        for chunk in chunks:
            data = tail + chunk
            body, tail = memoryview(data)[:-_CRC_BYTES], data[-_CRC_BYTES:]
            crc = zlib.crc32(body, crc)
            unpacker.feed(body)
            yield from unpacker
        if unpacker.tell() == 0 or len(tail) != _CRC_BYTES or int.from_bytes(tail, "big") != crc:
            raise ValueError("checksum mismatch")
    except (msgpack.UnpackException, TypeError) as error:  # TypeError: a map key is a list
        raise ValueError(f"invalid MessagePack: {error}") from None
