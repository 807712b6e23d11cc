"""Snapshots of a machine whose state changes while they are written.

A snapshot is a stream of msgpack values: a header, then every session and object in the order of its table,
then a CRC-32 of all that (4 bytes, big-endian). It is cut into slices at any place.

Invariants:
  1. The bytes depend only on the state at the beginning, not on commands that are applied between two slices:
     if an object changes before it is written, its old fields are kept (`CopyOnWrite.touch`).
  2. Equal state gives equal bytes.
  3. A slice is small even if an object is large: long lists are packed element by element.
  4. The header begins with the format, its version, and the first release that can read all of it. Later
     formats keep that, and are written only once the cluster's version allows it.
"""

from __future__ import annotations

import zlib
from collections.abc import Generator, Iterable, Iterator
from typing import Annotated, Any, Final, Protocol, TypeAlias

import msgpack
import msgspec

from raftcoord.version import __version__

FORMAT: Final = "raftcoord-machine"
FORMAT_VERSION: Final = 5
_SLICE_BYTES: Final = 64 * 1024
_PARTS_PER_SLICE_MAX: Final = 1000
_CRC_BYTES: Final = 4

_Count: TypeAlias = Annotated[int, msgspec.Meta(ge=0)]
_HeaderFields: TypeAlias = tuple[str, int, _Count, dict[str, _Count], list[tuple[str, _Count]]]

_encode: Final = msgspec.msgpack.Encoder().encode


class IncompatibleSnapshot(ValueError):
    """This release cannot read a snapshot; the text says which can."""


class SnapshotSuperseded(RuntimeError):
    """Another snapshot was begun, which ends this one."""


class SnapshotObject(Protocol):
    """Anything that a snapshot contains.

    Attributes:
        mark: the last generation that has its state.
        size_bytes: what it takes of the store, without the waits for it. Only the context changes that.
    """

    mark: int
    size_bytes: int

    def fields(self) -> list[Any]:
        """Return its state as plain values that no later change reaches."""


class CopyOnWrite:
    """Keeps the old fields of objects that change while a snapshot is under way."""

    __slots__ = ("_saved", "generation")

    def __init__(self) -> None:
        self.generation = 0
        self._saved: dict[SnapshotObject, list[Any]] | None = None

    def __repr__(self) -> str:
        saved = None if self._saved is None else len(self._saved)
        return f"<CopyOnWrite generation={self.generation} saved={saved}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no old state is kept."""
        return self._saved is None

    def touch(self, item: SnapshotObject) -> None:
        """Call before `item` is changed."""
        if item.mark != self.generation:
            item.mark = self.generation
            if self._saved is not None:
                self._saved[item] = item.fields()

    def begin(self) -> int:
        """Begin a snapshot: from now on old states are kept. Returns its generation."""
        self.generation += 1
        self._saved = {}
        return self.generation

    def take(self, item: SnapshotObject) -> list[Any]:
        """Return the fields of `item` as of the beginning, and keep them no longer."""
        if item.mark != self.generation:
            item.mark = self.generation
            return item.fields()
        assert self._saved is not None
        return self._saved.pop(item)

    def end(self, generation: int) -> None:
        """The snapshot of this generation is written or abandoned."""
        if generation == self.generation:
            self._saved = None


def _array_header(length: int) -> bytes:
    return b"\xdd" + length.to_bytes(4, "big")


def _pack(fields: list[Any]) -> Iterable[bytes]:
    """Return the packed fields, in one part or, if there is a list among them, in several."""
    for field in fields:
        if type(field) is list and field:
            return _pack_in_parts(fields)
    return (_encode(fields),)


def _pack_in_parts(fields: list[Any]) -> Iterator[bytes]:
    yield _array_header(len(fields))
    for field in fields:
        if type(field) is list:
            yield _array_header(len(field))
            yield from map(_encode, field)
        else:
            yield _encode(field)


def write_slices(
    header: list[Any], items: Iterable[SnapshotObject], cow: CopyOnWrite, generation: int
) -> Generator[bytes]:
    """Return a snapshot in slices; closing the iterator abandons the snapshot."""
    slices = _slices(header, items, cow, generation)
    # Closing a generator that never started runs no `finally`: old states would be kept for ever.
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
                raise SnapshotSuperseded("another snapshot was begun")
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
    """What a snapshot says about itself.

    Attributes:
        release: the first one that can read all of it.
        counts: the numbers of sessions and objects by tag, without those of which there are none.
    """

    release: str
    now_ms: int
    number: int
    facts: dict[str, int]
    counts: dict[str, int]


def parse_header(header: Any) -> SnapshotHeader:
    """Return what the first value of a snapshot says.

    Raises:
        WrongRelease: it is of another format.
        ValueError: it says nothing that makes sense.
    """
    if type(header) is not list or len(header) < 3:
        raise ValueError("it does not begin with a description")
    name, version, release, *rest = header
    if name != FORMAT or version != FORMAT_VERSION:
        needs = f": install raftcoord {release} or newer" if type(release) is str else ""
        raise IncompatibleSnapshot(
            f"the snapshot has the format {name!r} version {version}, and raftcoord {__version__} reads "
            f"{FORMAT!r} version {FORMAT_VERSION}{needs}"
        )
    try:
        checked_release, now_ms, number, facts, sections = msgspec.convert([release, *rest], _HeaderFields)
    except msgspec.ValidationError as error:
        raise ValueError(f"its description makes no sense: {error}") from None
    return SnapshotHeader(checked_release, now_ms, number, facts, dict(sections))


def verify_snapshot(chunks: Iterable[bytes]) -> SnapshotHeader:
    """Read a whole snapshot without restoring it, and return what it says about itself.

    Raises:
        ValueError: it is damaged or of another format.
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
    """Yield the values of a snapshot. They are valid only if the iteration ends normally.

    Raises:
        ValueError: the snapshot is damaged.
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
            raise ValueError("the checksum is wrong")
    except (msgpack.UnpackException, TypeError) as error:  # the latter if the key of a map is a list
        raise ValueError(f"not msgpack: {error}") from None
