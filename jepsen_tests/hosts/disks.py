"""Fault-injecting disks: `VolatileDisk` loses unsynced writes, and `FaultyDisk` is slow, full or failing.

Invariants of `VolatileDisk`:
  1. Unsynced writes stay in process memory, so SIGKILL acts as a power loss. Part of a write sometimes
     reaches the real file early, because operating systems write pages back in any order.
  2. Creating, renaming or removing a file is visible to the next process only after the directory is synced.
"""

import errno
import logging
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any, Final, TypeVar

from raftcoord.runtime import Disk, File, RealDisk

UNSYNCED: Final = ".unsynced"  # suffix of a real file whose directory entry is not durable yet
_BLOCK_BYTES: Final = 512
_EARLY_SHARE: Final = 0.25
SYNC_S: Final = 0.002  # a typical fsync latency, so that a power loss can interrupt a sync
SLOW_S: Final = 0.15

_T = TypeVar("_T")
_Writes = list[tuple[int, bytes]]

logger = logging.getLogger(__name__)


class VolatileFile:
    """A file that buffers its writes in memory until `sync`."""

    def __init__(self, real: File, writes: _Writes, lock: threading.RLock, rng: Random) -> None:
        self._real = real
        self._writes = writes
        self._lock = lock
        self._rng = rng

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        copy = bytes(data)
        with self._lock:
            self._writes.append((offset, copy))
            if self._rng.random() < _EARLY_SHARE:
                start = self._rng.randrange(len(copy) // _BLOCK_BYTES + 1) * _BLOCK_BYTES
                if copy[start:]:
                    self._real.pwrite(copy[start:], offset + start)

    def pread(self, length: int, offset: int) -> bytes:
        with self._lock:
            data = bytearray(self._real.pread(length, offset))
            for start, written in self._writes:
                first, last = max(start, offset), min(start + len(written), offset + length)
                if first < last:
                    data.extend(bytes(max(0, last - offset - len(data))))
                    data[first - offset : last - offset] = written[first - start : last - start]
        return bytes(data)

    def sync(self) -> None:
        time.sleep(SYNC_S)
        with self._lock:
            for offset, data in self._writes:
                self._real.pwrite(data, offset)
            self._writes.clear()

    def size(self) -> int:
        with self._lock:
            return max([self._real.size(), *(offset + len(data) for offset, data in self._writes)])

    def resize(self, size_bytes: int) -> bool:
        return self._real.resize(size_bytes)  # only used on files without contents

    def close(self) -> None:
        self._real.close()


class _DirectoryEntries:
    """A directory as this process sees it, and the changes to it since the last sync."""

    def __init__(self, path: str) -> None:
        self.path = path
        for name in os.listdir(path):
            if name.endswith(UNSYNCED):
                os.unlink(f"{path}/{name}")  # its directory entry was lost with the power
        self.real = {name: name for name in os.listdir(path)}
        self._changes: list[tuple[str, str | None]] = []

    def link(self, name: str, real: str) -> None:
        self.real[name] = real
        self._changes.append((real, name))

    def rename(self, source: str, target: str) -> None:
        self.real[target] = self.real.pop(source)
        self._changes.append((source, target))

    def remove(self, name: str) -> None:
        del self.real[name]
        self._changes.append((name, None))

    def sync(self) -> None:
        for source, target in self._changes:
            if target is None:
                os.unlink(f"{self.path}/{source}")
            else:
                os.replace(f"{self.path}/{source}", f"{self.path}/{target}")
        self._changes.clear()
        self.real = {name: name for name in self.real}


class VolatileDisk:
    """A disk that loses unsynced changes when the process dies. New directories are durable at once."""

    def __init__(self) -> None:
        self._disk = RealDisk()
        self._lock = threading.RLock()
        self._directories: dict[str, _DirectoryEntries] = {}
        self._writes: dict[int, _Writes] = {}  # unsynced writes, by inode
        self._rng = Random()
        self._unsynced_count = 0

    def _entries_for(self, path: str) -> tuple[_DirectoryEntries, str]:
        directory, name = os.path.split(path)
        if directory not in self._directories:
            self._directories[directory] = _DirectoryEntries(directory)
        return self._directories[directory], name

    def open(self, path: str, *, create: bool = False) -> VolatileFile:
        with self._lock:
            names, name = self._entries_for(path)
            if name not in names.real:
                if not create:
                    raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
                names.link(name, self._unsynced_name(name))
            real = self._disk.open(f"{names.path}/{names.real[name]}", create=create)
            inode = os.fstat(real.fileno()).st_ino
            if create:
                self._writes[inode] = []
            return VolatileFile(real, self._writes.setdefault(inode, []), self._lock, self._rng)

    def _unsynced_name(self, name: str) -> str:
        self._unsynced_count += 1
        return f"{name}.{self._unsynced_count}{UNSYNCED}"

    def open_direct(self, path: str) -> VolatileFile:
        return self.open(path)

    def exists(self, path: str) -> bool:
        with self._lock:
            if os.path.isdir(path):
                return True
            if not os.path.isdir(os.path.dirname(path)):
                return False
            names, name = self._entries_for(path)
            return name in names.real

    def list_directory(self, path: str) -> list[str]:
        with self._lock:
            return sorted(self._entries_for(f"{path}/")[0].real)

    def make_directory(self, path: str) -> None:
        with self._lock:
            self._disk.make_directory(path)
            directory, name = os.path.split(path)
            if directory in self._directories:
                self._directories[directory].real[name] = name

    def remove(self, path: str) -> None:
        with self._lock:
            names, name = self._entries_for(path)
            if name not in names.real:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
            names.remove(name)

    def rename(self, source: str, target: str) -> None:
        with self._lock:
            names, name = self._entries_for(source)
            others, new_name = self._entries_for(target)
            if others is names:
                names.rename(name, new_name)
                return
            # Until both directories are synced, the next process finds the file in the source or in both.
            self.link(source, target)
            names.remove(name)

    def link(self, source: str, target: str) -> None:
        with self._lock:
            names, name = self._entries_for(source)
            others, new_name = self._entries_for(target)
            unsynced = self._unsynced_name(new_name)
            os.link(f"{names.path}/{names.real[name]}", f"{others.path}/{unsynced}")
            others.link(new_name, unsynced)

    def free_bytes(self, path: str) -> int:
        return self._disk.free_bytes(path)

    def sync_directory(self, path: str) -> None:
        with self._lock:
            self._entries_for(f"{path}/")[0].sync()

    def place(self, path: str) -> str:
        return self._disk.place(path)

    def lock(self, path: str) -> File:
        with self._lock:
            file = self._disk.lock(path)
            names, name = self._entries_for(path)
            names.real[name] = name
            return file

    async def run(self, function: Callable[[], _T], *, is_urgent: bool = False) -> _T:
        return await self._disk.run(function, is_urgent=is_urgent)


class FaultyDisk:
    """Wraps a disk and injects the fault that a control file names: "slow", "error" or "full".

    Args:
        control_file: read before each affected operation. If it is missing, no fault is injected.
    """

    def __init__(self, inner: Disk, control_file: Path) -> None:
        self._inner, self._control_file = inner, control_file
        self._last = ""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def open(self, path: str, *, create: bool = False) -> File:
        if create:
            self.inject_fault(path)
        return _FaultyFile(self._inner.open(path, create=create), path, self)

    def inject_fault(self, path: str) -> None:
        """Delay or fail a sync or a file creation, as the control file specifies."""
        fault = self._read_fault()
        if fault == "slow":
            time.sleep(SLOW_S)
        elif fault:
            number = errno.ENOSPC if fault == "full" else errno.EIO
            raise OSError(number, os.strerror(number), path)

    def refuse_if_full(self, path: str) -> None:
        """Raise ENOSPC if the control file says "full"."""
        if self._read_fault() == "full":
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), path)

    def _read_fault(self) -> str:
        try:
            fault = self._control_file.read_text(encoding="utf-8")
        except FileNotFoundError:
            fault = ""
        if fault != self._last:
            self._last = fault
            logger.warning("disk_fault kind=%s", fault or "none")
        return fault


class _FaultyFile:
    def __init__(self, inner: File, path: str, disk: FaultyDisk) -> None:
        self._inner = inner
        self._path = path
        self._disk = disk

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        self._disk.refuse_if_full(self._path)
        self._inner.pwrite(data, offset)

    def resize(self, size_bytes: int) -> bool:
        if size_bytes > self._inner.size():
            self._disk.refuse_if_full(self._path)
        return bool(self._inner.resize(size_bytes))

    def sync(self) -> None:
        self._disk.inject_fault(self._path)
        self._inner.sync()
