"""An in-memory file system with fault injection: lost and torn writes, a full disk, and I/O errors.

Writes are visible immediately, as through the page cache, but are only certain to survive a power failure
once synced: `File.sync` for contents, `Disk.sync_directory` for names. Each unsynced page and directory
change independently ends up in a random state that background writeback could have produced.
"""

import asyncio
import errno
import os
import random
import sys
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import TypeVar

PAGE_BYTES = 512  # the sector size: the unit of writeback and of read errors

_T = TypeVar("_T")


class PowerFailure(BaseException):
    """Power failed during a disk operation. It is a `BaseException`, so that the process cannot handle it."""


@dataclass(eq=False)
class Inode:
    """A file's visible contents, its durable contents, and every version of each page since the last sync.

    `path` is the file's latest name, even for handles that were opened under another. `lost` holds the bad
    sectors, which are unreadable until they are overwritten. `observers` get each write's data and offset.
    """

    path: str = ""
    current: bytearray = field(default_factory=bytearray)
    durable: bytearray = field(default_factory=bytearray)
    unsynced: dict[int, list[bytes]] = field(default_factory=dict)
    lost: set[int] = field(default_factory=set)
    observers: list[Callable[[bytes, int], None]] = field(default_factory=list)

    def write(self, data: bytes, offset: int) -> None:
        for observer in self.observers:
            observer(data, offset)
        end = offset + len(data)
        if end > len(self.current):
            self.current.extend(bytes(end - len(self.current)))
        self.current[offset:end] = data
        for page in range(offset // PAGE_BYTES, (end + PAGE_BYTES - 1) // PAGE_BYTES):
            version = bytes(self.current[page * PAGE_BYTES : (page + 1) * PAGE_BYTES])
            self.unsynced.setdefault(page, []).append(version)
            self.lost.discard(page)

    def restore(self, changes: Iterable[tuple[int, int, int]]) -> None:
        """Undo each (offset, good byte, bad byte) in every version of the file that has the bad byte."""
        for offset, good, bad in changes:
            for data in (self.current, self.durable):
                if offset < len(data) and data[offset] == bad:
                    data[offset] = good
            page, at = divmod(offset, PAGE_BYTES)
            for index, version in enumerate(self.unsynced.get(page, ())):
                if at < len(version) and version[at] == bad:
                    self.unsynced[page][index] = version[:at] + bytes([good]) + version[at + 1 :]

    def read(self, contents: bytearray, length: int, offset: int) -> bytes:
        """Return a slice of `contents`. Raises EIO if it includes a bad sector."""
        end = min(offset + length, len(contents))
        if self.lost and not self.lost.isdisjoint(range(offset // PAGE_BYTES, -(-end // PAGE_BYTES))):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return bytes(contents[offset:end])

    def truncate(self, size_bytes: int) -> None:
        del self.current[size_bytes:]
        whole_pages = (size_bytes + PAGE_BYTES - 1) // PAGE_BYTES
        for page in [page for page in self.unsynced if page >= whole_pages]:
            del self.unsynced[page]

    def sync(self) -> None:
        if len(self.durable) != len(self.current):
            del self.durable[len(self.current) :]
            self.durable.extend(bytes(len(self.current) - len(self.durable)))
        for page in self.unsynced:
            start = page * PAGE_BYTES
            self.durable[start : start + PAGE_BYTES] = self.current[start : start + PAGE_BYTES]
        self.unsynced.clear()

    def read_directly(self) -> bytearray:
        """Return the contents as direct I/O sees them: the kernel writes dirty pages back first."""
        contents = self.durable[: len(self.current)].ljust(len(self.current), b"\0")
        for page, versions in self.unsynced.items():
            start = page * PAGE_BYTES
            contents[start : start + len(versions[-1])] = versions[-1]
        return contents

    def lose_power(self, rng: random.Random) -> None:
        size = rng.choice((len(self.durable), len(self.current)))
        contents = bytearray(self.durable[:size]).ljust(size, b"\0")
        for page, versions in sorted(self.unsynced.items()):
            start = page * PAGE_BYTES
            before = bytes(contents[start : start + PAGE_BYTES])
            after = rng.choice([before, *versions, versions[-1]]).ljust(len(before), b"\0")
            changed = [at for at in range(len(before)) if before[at] != after[at]] or [0]
            # Tear the page within the changed bytes; a tear elsewhere would have no effect.
            cut = rng.choice((len(before), len(before), rng.randint(changed[0] + 1, changed[-1] + 1)))
            contents[start : start + len(before)] = after[:cut] + before[cut:]
        self.current, self.durable = contents, bytearray(contents)
        self.unsynced.clear()


@dataclass
class Change:
    """An atomic directory update: path -> inode, or None for a removed name."""

    names: dict[str, Inode | None]

    def touches(self, directory: str) -> bool:
        """Whether syncing `directory` makes the update durable. A rename is atomic across directories."""
        return any(path.rpartition("/")[0] == directory for path in self.names)


class FaultyFile:
    """An open file of a `FaultyDisk`."""

    def __init__(self, disk: FaultyDisk, path: str, inode: Inode) -> None:
        self._disk, self._path, self._inode = disk, path, inode
        self._boot = disk.boot
        self._open = True
        disk.open_files[self] = None

    def __repr__(self) -> str:
        return f"<FaultyFile {self.path}>"

    @property
    def path(self) -> str:
        """The file's current name. A power failure may have undone a rename."""
        is_there = self._disk.files.get(self._path) is self._inode
        return self._path if is_there else self._inode.path or self._path

    def _check(self) -> None:
        if not self._open or self._boot != self._disk.boot:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        self._check()
        data = bytes(data)
        if self._disk.on_write is not None:
            self._disk.on_write(data, offset)
        try:
            self._disk.operation("pwrite", self._inode.path)
            growth = offset + len(data) - len(self._inode.current)
            self._disk.allocate(max(growth, len(data)) if self._disk.is_copy_on_write else growth)
        except OSError:
            self._inode.write(data[: len(data) // 2], offset)
            raise
        except PowerFailure:
            self._inode.write(data, offset)
            raise
        self._inode.write(data, offset)
        self._disk.done("pwrite", self._inode.path)

    def pread(self, length: int, offset: int) -> bytes:
        self._check()
        return self._inode.read(self._inode.current, length, offset)

    def sync(self) -> None:
        self._check()
        try:
            self._disk.operation("sync", self._inode.path)
        except OSError:
            # Like Linux after a failed fsync: the pages are marked clean, but never reach the disk.
            self._inode.unsynced.clear()
            raise
        self._inode.sync()
        self._disk.done("sync", self._inode.path)

    def size(self) -> int:
        self._check()
        return len(self._inode.current)

    def resize(self, size_bytes: int) -> bool:
        self._check()
        self._disk.operation("resize", self._inode.path)
        more_bytes = size_bytes - len(self._inode.current)
        self._disk.allocate(more_bytes)
        if more_bytes > 0:
            self._inode.write(bytes(more_bytes), len(self._inode.current))
        else:
            self._inode.truncate(size_bytes)
        self._disk.done("resize", self._inode.path)
        return True

    def close(self) -> None:
        self._open = False
        self._disk.open_files.pop(self, None)
        self._disk.locks.discard((self._path, self._boot))


class DirectFile(FaultyFile):
    """A file that bypasses the page cache, for `Disk.open_direct`."""

    def pread(self, length: int, offset: int) -> bytes:
        self._check()
        return self._inode.read(self._inode.read_directly(), length, offset)


class FaultyDisk:
    """An in-memory `raftcoord.runtime.Disk`. `boot` counts restarts, each of which invalidates open files."""

    def __init__(self) -> None:
        self.files: dict[str, Inode] = {}
        self.directories: set[str] = {"/"}
        self.locks: set[tuple[str, int]] = set()
        self.open_files: dict[FaultyFile, None] = {}
        self.not_removed: set[str] = set()  # files whose removal failed
        self.boot = 0
        self.full_count = 0  # writes that failed with ENOSPC
        self.capacity_bytes: int | None = None
        self.is_copy_on_write = False  # like btrfs and ZFS, on which an overwrite needs free space too
        self.operations: list[tuple[str, str]] = []
        self.on_operation: Callable[[str, str], None] | None = None  # (kind, path), before the operation
        self.on_done: Callable[[str, str], None] | None = None  # (kind, path), after the operation
        self.on_write: Callable[[bytes, int], None] | None = None  # (data, offset), before the write
        self._durable: dict[str, Inode] = {}
        self._changes: list[Change] = []
        self._fault: tuple[int, str | None, BaseException] | None = None

    def __repr__(self) -> str:
        return f"<FaultyDisk files={len(self.files)} boot={self.boot} operations={len(self.operations)}>"

    # Faults.

    def fail(self, error: BaseException, *, after: int = 0, kind: str | None = None) -> None:
        """Make one operation raise `error` after `after` more have succeeded. `kind` limits which count."""
        self._fault = (after, kind, error)

    def fail_with(self, number: int, *, after: int = 0, kind: str | None = None) -> None:
        self.fail(OSError(number, os.strerror(number)), after=after, kind=kind)

    def heal(self) -> None:
        self._fault = None
        self.capacity_bytes = None

    def kill(self) -> None:
        """Simulate a process crash: open files and locks are lost, but unsynced writes stay visible."""
        self.boot += 1
        self.locks.clear()
        self.open_files.clear()
        self.heal()

    def lose_power(self, rng: random.Random) -> None:
        """Simulate a power failure: each unsynced change survives fully, partially or not at all."""
        names = dict(self._durable)
        for change in self._changes:
            if rng.random() < 0.5:
                _apply(names, change)
        for inode in {id(inode): inode for inode in names.values()}.values():
            inode.lose_power(rng)
        self.files, self._durable = names, dict(names)
        self._changes.clear()
        self.kill()

    def contents(self) -> dict[str, bytes]:
        return {path: bytes(inode.current) for path, inode in self.files.items()}

    def durable_contents(self) -> dict[str, bytes]:
        """Return the contents that are certain to survive a power failure."""
        return {path: bytes(inode.durable) for path, inode in self._durable.items()}

    def put(self, contents: dict[str, bytes]) -> None:
        """Replace all files with `contents`, and make them durable."""
        self.files = {p: Inode(p, bytearray(data), bytearray(data)) for p, data in contents.items()}
        for path in contents:
            self.make_directory(path.rpartition("/")[0])
        self._durable = dict(self.files)
        self._changes.clear()
        self.kill()

    def put_file(self, path: str, data: bytes | None) -> None:
        """Durably replace one file, or remove it if `data` is None. An existing file keeps its inode."""
        inode = None if data is None else self.files.get(path, Inode(path))
        if inode is not None and data is not None:
            inode.current, inode.durable = bytearray(data), bytearray(data)
        for names in (self.files, self._durable):
            _apply(names, Change({path: inode}))

    def operation(self, kind: str, path: str) -> None:
        self.operations.append((kind, path))
        if self.on_operation is not None:
            self.on_operation(kind, path)
        if self._fault is None:
            return
        after, wanted, error = self._fault
        if wanted in (None, kind):
            self._fault = (after - 1, wanted, error)
            if after <= 0:
                self._fault = None
                raise error

    def done(self, kind: str, path: str) -> None:
        if self.on_done is not None:
            self.on_done(kind, path)

    def allocate(self, more_bytes: int) -> None:
        if more_bytes > 0 and more_bytes > self.free_bytes("/"):
            self.full_count += 1
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    # The `raftcoord.runtime.Disk` interface.

    def open(self, path: str, *, create: bool = False) -> FaultyFile:
        if not create:
            if path not in self.files:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            return FaultyFile(self, path, self.files[path])
        self._require_directory(path)
        self.operation("create", path)
        self._change({path: Inode(path)})
        file = FaultyFile(self, path, self.files[path])
        self.done("create", path)
        return file

    def open_direct(self, path: str) -> FaultyFile:
        self.open(path).close()
        return DirectFile(self, path, self.files[path])

    def exists(self, path: str) -> bool:
        return path in self.files or path in self.directories

    def list_directory(self, path: str) -> list[str]:
        self._require_directory(f"{path}/x")
        names = [p[len(path) + 1 :] for p in (*self.files, *self.directories) if p.startswith(f"{path}/")]
        return sorted(name for name in names if "/" not in name)

    def make_directory(self, path: str) -> None:
        self.operation("make_directory", path)
        while path and path not in self.directories:
            self.directories.add(path)
            path = path.rpartition("/")[0]

    def remove(self, path: str) -> None:
        if path not in self.files:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        self.not_removed.add(path)
        self.operation("remove", path)
        self.not_removed.discard(path)
        self._change({path: None})
        self.done("remove", path)

    def rename(self, source: str, target: str) -> None:
        self.operation("rename", f"{source} > {target}")
        inode = self.files[source]
        inode.path = target
        self._change({source: None, target: inode})
        self.done("rename", f"{source} > {target}")

    def link(self, source: str, target: str) -> None:
        self.open(source).close()
        self._require_directory(target)
        if target in self.files:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), target)
        self.operation("link", f"{source} > {target}")
        self._change({target: self.files[source]})
        self.done("link", f"{source} > {target}")

    def free_bytes(self, path: str) -> int:
        if self.capacity_bytes is None:
            return sys.maxsize
        return max(0, self.capacity_bytes - sum(len(inode.current) for inode in set(self.files.values())))

    def sync_directory(self, path: str) -> None:
        self.operation("sync_directory", path)
        for change in self._changes:
            if change.touches(path):
                _apply(self._durable, change)
        self._changes = [change for change in self._changes if not change.touches(path)]
        self.done("sync_directory", path)

    def place(self, path: str) -> str:
        return path

    def lock(self, path: str) -> FaultyFile:
        self._require_directory(path)
        self.operation("lock", path)
        if (path, self.boot) in self.locks:
            raise BlockingIOError(errno.EWOULDBLOCK, os.strerror(errno.EWOULDBLOCK))
        self.locks.add((path, self.boot))
        if path not in self.files:
            self._change({path: Inode(path)})
        return FaultyFile(self, path, self.files[path])

    async def run(self, function: Callable[[], _T], *, is_urgent: bool = False) -> _T:
        await asyncio.sleep(0)
        return function()

    def _require_directory(self, path: str) -> None:
        directory = path.rpartition("/")[0]
        if directory not in self.directories:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), directory)

    def _change(self, names: dict[str, Inode | None]) -> None:
        change = Change(names)
        _apply(self.files, change)
        self._changes.append(change)


def _apply(names: dict[str, Inode], change: Change) -> None:
    for path, inode in change.names.items():
        if inode is None:
            names.pop(path, None)
        else:
            names[path] = inode
