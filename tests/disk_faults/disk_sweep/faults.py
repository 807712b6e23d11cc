"""What a disk can do to a data directory: to any sector, page, file or subdirectory, and to pairs of files.

The faults depend only on the files' bytes, never on what the product is known to survive.
"""

import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from tests.disk_faults.disk_sweep.directory import (
    ARCHIVES,
    PAGE_BYTES,
    SECTOR_BYTES,
    Files,
    batches,
    used_segments,
)

BIT_FLIPPED: Final = "bit flipped"
UNREADABLE: Final = "unreadable"
_SMALL_FILES: Final = ("synced", "starts", "identity", "promise")

_LOCATION: Final = b"folder"  # a key of membership entries


class Fault(NamedTuple):
    """One fault.

    Attributes:
        target: the role of the affected file, such as "last segment".
        changes: the new contents of each affected file, or None if the file is gone.
        unreadable: by file, the numbers of the sectors that fail with EIO until they are overwritten.
        rollback_to: the earlier directory, if `synced` and the log both revert to it.
    """

    target: str
    kind: str
    where: str = ""
    changes: Mapping[str, bytes | None] = MappingProxyType({})
    unreadable: Mapping[str, range] = MappingProxyType({})
    rollback_to: Files | None = None

    def __str__(self) -> str:
        return f"{self.target}: {self.kind} {self.where}".rstrip()

    def applied_to(self, files: Files) -> Files:
        return {name: data for name, data in {**files, **self.changes}.items() if data is not None}


NO_FAULT: Final = Fault("nothing", "no fault")


def all_faults(files: Files, history: Sequence[Files]) -> Iterator[Fault]:
    """Yield every fault at every sector. `history` has earlier versions of the directory, oldest first."""
    rng = random.Random(0)
    blocks = (
        fault
        for name in files
        if not name.startswith(ARCHIVES)  # a start does not read them; the faults of whole files show that
        for fault in _block_faults(files, name, _earlier_versions(files, name, history), rng)
    )
    groups = (coarse_faults(files, history), _pair_faults(files, history), _last_batch_faults(files), blocks)
    return _distinct(files, (fault for group in groups for fault in group))


def coarse_faults(files: Files, history: Sequence[Files]) -> Iterator[Fault]:
    """Yield one fault of each kind for each file and subdirectory."""
    rng = random.Random(0)
    faults = [fault for name in files for fault in _file_faults(files, name, history, rng)]
    for prefix in ("journal/", "snapshots/"):
        faults.append(Fault(prefix, "missing", "", _reverted(files, {}, prefix)))
        for age, old in enumerate(history):
            faults.append(Fault(prefix, "reverted", f"to version {age}", _reverted(files, old, prefix)))
    return _distinct(files, faults)


def flipped(data: bytes, at: int, bit: int = 0) -> bytes:
    return data[:at] + bytes([data[at] ^ 1 << bit]) + data[at + 1 :]


def corrupt_log(files: Files) -> Fault:
    """Flip a bit early in the last segment, sparing the end of the log and the location record."""
    name = used_segments(files)[-1]
    start = next(each.start for each in batches(files) if each.file == name and _LOCATION not in each.body)
    return Fault("last segment", BIT_FLIPPED, "in an early batch", {name: flipped(files[name], start + 60)})


def corrupt_location(files: Files) -> Fault:
    """Flip a bit in the only batch that records where the data directories are."""
    (batch,) = (each for each in batches(files) if _LOCATION in each.body)
    changes = {batch.file: flipped(files[batch.file], batch.start + 60)}
    return Fault("last segment", BIT_FLIPPED, "in the location record", changes)


def corrupt_snapshot(files: Files) -> Fault:
    name = max(name for name in files if name.startswith("snapshots/"))
    return Fault("snapshots", BIT_FLIPPED, "", {name: flipped(files[name], len(files[name]) // 2)})


def lost_tail(files: Files) -> Fault:
    """Zero the last two sectors in use."""
    name = used_segments(files)[-1]
    start = (_used_bytes(files[name]) - 1) // SECTOR_BYTES * SECTOR_BYTES - SECTOR_BYTES
    return Fault("last segment", "tail zeroed", "", {name: _zeroed_from(files[name], start)})


def emptied_starts(files: Files) -> Fault:
    return Fault("starts", "emptied", "", {"starts": b""})


def _distinct(files: Files, faults: Iterable[Fault]) -> Iterator[Fault]:
    """Leave out the faults that change nothing, or the same as an earlier fault."""
    seen = {frozenset()}
    for fault in faults:
        changed = ((name, hash(data)) for name, data in fault.changes.items() if files.get(name) != data)
        effect = frozenset((*changed, *fault.unreadable.items()))
        if effect not in seen:
            seen.add(effect)
            yield fault


def _role_of(files: Files, name: str) -> str:
    if not name.startswith("journal/"):
        return name.partition("/")[0]
    used = used_segments(files)
    if name not in used:
        return "spare segment"
    return "last segment" if name == used[-1] else "first segment" if name == used[0] else "middle segment"


def _used_bytes(data: bytes) -> int:
    return len(data.rstrip(b"\0"))


def _zeroed_from(data: bytes, start: int) -> bytes:
    return data[:start].ljust(len(data), b"\0")


def _sectors(start: int, length: int) -> range:
    return range(start // SECTOR_BYTES, -(-(start + length) // SECTOR_BYTES))


def _earlier_versions(files: Files, name: str, history: Sequence[Files]) -> list[bytes]:
    return list(dict.fromkeys(old[name] for old in history if old.get(name, files[name]) != files[name]))


def _reverted(files: Files, old: Files, prefix: str) -> dict[str, bytes | None]:
    return {name: old.get(name) for name in (*files, *old) if name.startswith(prefix)}


def _file_faults(files: Files, name: str, history: Sequence[Files], rng: random.Random) -> Iterator[Fault]:
    data, role = files[name], _role_of(files, name)
    used = _used_bytes(data)
    middle = (used + PAGE_BYTES) // 2 if name.endswith(".log") and used > PAGE_BYTES else used // 2
    yield Fault(role, "missing", name, {name: None})
    yield Fault(role, "all garbage", name, {name: rng.randbytes(len(data))})
    if data:
        yield Fault(role, UNREADABLE, name, unreadable={name: _sectors(0, len(data))})
    if name.startswith(ARCHIVES) or not used:
        return
    yield Fault(role, "emptied", name, {name: b""})
    yield Fault(role, "all zeros", name, {name: bytes(len(data))})
    yield Fault(role, BIT_FLIPPED, f"{name} at {middle}", {name: flipped(data, middle)})
    yield Fault(role, UNREADABLE, f"{name} at {middle}", unreadable={name: _sectors(middle, 1)})
    for at in (middle, used - 1):
        start = at - at % SECTOR_BYTES
        yield Fault(role, "tail zeroed", f"{name} from {start}", {name: _zeroed_from(data, start)})
    for age, version in enumerate(_earlier_versions(files, name, history)):
        yield Fault(role, "reverted", f"{name} to version {age}", {name: version})


def _block_faults(files: Files, name: str, earlier: Sequence[bytes], rng: random.Random) -> Iterator[Fault]:
    """Yield the faults of each sector and page. Of a file's unused end, visit the first and the last page."""
    data, role = files[name], _role_of(files, name)
    used = max(_used_bytes(version) for version in (data, *earlier))
    for size in (SECTOR_BYTES, PAGE_BYTES):
        starts = [
            at for at in range(0, len(data), size) if at < used + PAGE_BYTES or at >= len(data) - PAGE_BYTES
        ]
        for at in starts:
            length, where = min(size, len(data) - at), f"{name}, {size} bytes at {at}"
            blocks = [("block zeroed", "", b""), ("block of garbage", "", rng.randbytes(length))]
            blocks += [("block reverted", f" to version {age}", old[at:]) for age, old in enumerate(earlier)]
            for source in (max(0, at - size), rng.choice(starts)):
                blocks.append(("block misdirected", f" from {source}", data[source:]))
            for kind, detail, block in blocks:
                changed = data[:at] + block[:length].ljust(length, b"\0") + data[at + length :]
                yield Fault(role, kind, where + detail, {name: changed})
            yield Fault(role, "truncated", f"{name} at {at}", {name: data[:at]})
            yield Fault(role, "tail zeroed", f"{name} from {at}", {name: _zeroed_from(data, at)})
            head_zeroed = data[at + length :].rjust(len(data), b"\0")
            yield Fault(role, "head zeroed", f"{name} to {at + length}", {name: head_zeroed})
            yield Fault(role, UNREADABLE, where, unreadable={name: _sectors(at, length)})
            byte = at + rng.randrange(length)
            yield Fault(role, BIT_FLIPPED, f"{name} at {byte}", {name: flipped(data, byte, rng.randrange(8))})


def _last_batch_faults(files: Files) -> Iterator[Fault]:
    """Flip a bit in each byte at both ends of the last batch, which no later batch vouches for."""
    for batch in list(batches(files))[-1:]:
        for at in (*range(batch.start, min(batch.start + 56, batch.end)), *range(batch.end - 8, batch.end)):
            changes = {batch.file: flipped(files[batch.file], at, at % 8)}
            yield Fault("last batch", BIT_FLIPPED, f"{batch.file} at {at}", changes)


def _pair_faults(files: Files, history: Sequence[Files]) -> Iterator[Fault]:
    """Yield faults of the log together with a file that vouches for it, and of the whole directory."""
    last = used_segments(files)[-1]
    tail = lost_tail(files).changes
    for other in (name for name in _SMALL_FILES if name in files):
        pair = f"last segment + {other}"
        yield Fault(pair, "missing", "", {last: None, other: None})
        yield Fault(pair, "emptied", "", {last: b"", other: b""})
        yield Fault(pair, "tail zeroed", "and file zeroed", {**tail, other: bytes(len(files[other]))})
        yield Fault(pair, "tail zeroed", "and file missing", {**tail, other: None})
        yield Fault(pair, "tail zeroed", "and file unreadable", tail, {other: _sectors(0, 1)})
        for age, old in enumerate(history):
            changes = {last: old.get(last), other: old.get(other)}
            rollback_to = old if other == "synced" else None
            yield Fault(pair, "reverted", f"to version {age}", changes, rollback_to=rollback_to)
    yield Fault("journal/ + identity", "missing", "", {**_reverted(files, {}, "journal/"), "identity": None})
    yield Fault("everything", "missing", "", _reverted(files, {}, ""))
    for age, old in enumerate(history):
        yield Fault("everything", "reverted", f"to version {age}", _reverted(files, old, ""), rollback_to=old)
