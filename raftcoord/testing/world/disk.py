"""A host's disk, with latency and failpoints.

`FaultyDisk` models what survives a crash. This module adds the duration of operations, and failpoints that
trigger a fault at a precise moment, such as the second rename of a snapshot.

Invariants:
  1. A dead process cannot modify the disk.
  2. Work that runs in a thread in production takes simulated time without blocking the event loop.
"""

import asyncio
import contextlib
import errno
import os
import random
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeVar

from raftcoord.runtime import File
from raftcoord.testing.world.faulty_disk import FaultyDisk
from raftcoord.testing.world.process import Process
from raftcoord.testing.world.slowdown import Slowdown

SYNCS: Final = frozenset({"sync", "sync_directory"})
OPERATION_S: Final = 3e-6
STALL_S_MAX: Final = 1.0  # the longest that one operation takes, however slow the disk is
THREAD_START_S: Final = 50e-6

_T = TypeVar("_T")


@dataclass(slots=True)
class ArmedFailpoint:
    """An action that runs before, or after, the `nth` operation of a kind on a matching path.

    The path of a rename is "source > target".
    """

    kind: str
    path: re.Pattern[str]
    nth: int
    action: Callable[[], None]
    after: bool

    def count_and_match(self, kind: str, path: str) -> bool:
        """Count an operation if it matches; return whether the failpoint fires."""
        if kind == self.kind and self.path.search(path):
            self.nth -= 1
            return self.nth <= 0
        return False


class HostDisk:
    """A host's disk, which persists across process restarts. Durations are in seconds."""

    def __init__(self, rng: random.Random, *, sync_s: float, snapshot_write_s: float = 0) -> None:
        self.store = FaultyDisk()
        self.store.on_operation = self._on_operation
        self.store.on_done = self._on_done
        self.store.on_write = self._on_write
        self.sync_s, self.snapshot_write_s = sync_s, snapshot_write_s
        self.slowdown: Slowdown | None = None
        self.is_stalled = False  # urgent work is running that began while the disk was slow
        self.process: Process | None = None
        self.operations = 0
        self.on_operation: Callable[[str, str], None] | None = (
            None  # (kind, path), for a process's operations
        )
        self._rng = rng
        self._armed: list[ArmedFailpoint] = []

    def __repr__(self) -> str:
        return f"<HostDisk {self.store!r} armed={len(self._armed)}>"

    def arm(
        self, failpoint: tuple[str, str], nth: int, action: Callable[[], None], *, after: bool = False
    ) -> None:
        """Call `action` when the failpoint is hit for the `nth` time from now. The action may raise.

        Args:
            failpoint: a disk operation and a path pattern.
            after: fire after the operation takes effect, instead of before.
        """
        kind, path = failpoint
        self._armed.append(ArmedFailpoint(kind, re.compile(path), nth, action, after))

    def put(self, contents: dict[str, bytes]) -> None:
        """Replace all files with `contents`. No process may be running."""
        self.process = None
        self.store.put(contents)

    def disarm(self) -> None:
        """Remove all armed failpoints and end all disk faults."""
        self._armed.clear()
        self.store.heal()
        self.slowdown = None

    def _on_write(self, data: bytes, offset: int) -> None:
        if self.process is not None:
            self.process.scheduler.mix(offset)
            self.process.scheduler.mix_bytes(data)

    def _on_operation(self, kind: str, path: str) -> None:
        process = self.process
        if process is None:
            return
        if not process.is_alive:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        process.scheduler.mix_bytes(f"{kind} {path}".encode())
        self.operations += 1
        if self.on_operation is not None:
            self.on_operation(kind, path)
        took_s = OPERATION_S
        if kind in SYNCS:
            took_s = self.sync_s * (0.6 + 0.8 * self._rng.random())
            if self._rng.random() < 0.003:
                took_s *= 20
        elif self.snapshot_write_s and kind == "pwrite" and "/snapshots/write-" in path:
            took_s = self.snapshot_write_s
        if self.slowdown is not None:
            took_s = self.slowdown.stretch_s(took_s, process.now)
        process.clock.elapsed_s += min(took_s, STALL_S_MAX)
        self._fire_failpoints(kind, path, after=False)

    def _on_done(self, kind: str, path: str) -> None:
        if self.process is not None:
            self._fire_failpoints(kind, path, after=True)

    def _fire_failpoints(self, kind: str, path: str, *, after: bool) -> None:
        for armed in self._armed:
            if armed.after == after and armed.count_and_match(kind, path):
                self._armed.remove(armed)
                armed.action()
                break


class ProcessDisk:
    """Implements `raftcoord.runtime.Disk` for one process on a host."""

    def __init__(self, host_disk: HostDisk, process: Process) -> None:
        self._host_disk, self._process = host_disk, process
        self._store = host_disk.store
        self._order: asyncio.Lock | None = None
        host_disk.process, host_disk.is_stalled = process, False
        process.on_kill.append(self._store.kill)  # closes the process's files

    def __repr__(self) -> str:
        return f"<ProcessDisk of {self._process.name}>"

    def _check(self) -> None:
        if not self._process.is_alive:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))

    def open(self, path: str, *, create: bool = False) -> File:
        self._check()
        return self._store.open(path, create=create)

    def open_direct(self, path: str) -> File:
        self._check()
        return self._store.open_direct(path)

    def exists(self, path: str) -> bool:
        self._check()
        return self._store.exists(path)

    def list_directory(self, path: str) -> list[str]:
        self._check()
        return self._store.list_directory(path)

    def make_directory(self, path: str) -> None:
        self._check()
        self._store.make_directory(path)

    def remove(self, path: str) -> None:
        self._check()
        self._store.remove(path)

    def rename(self, source: str, target: str) -> None:
        self._check()
        self._store.rename(source, target)

    def link(self, source: str, target: str) -> None:
        self._check()
        self._store.link(source, target)

    def free_bytes(self, path: str) -> int:
        self._check()
        return self._store.free_bytes(path)

    def sync_directory(self, path: str) -> None:
        self._check()
        self._store.sync_directory(path)

    def place(self, path: str) -> str:
        return self._store.place(path)

    def lock(self, path: str) -> File:
        self._check()
        return self._store.lock(path)

    async def run(self, function: Callable[[], _T], *, is_urgent: bool = False) -> _T:
        """Run `function` as if on the disk thread: its duration does not block the event loop."""
        if self._order is None:
            self._order = asyncio.Lock()
        async with contextlib.nullcontext() if is_urgent else self._order:
            await asyncio.sleep(THREAD_START_S)
            clock = self._process.clock
            before_s = clock.elapsed_s
            try:
                result = function()
            finally:
                took_s, clock.elapsed_s = clock.elapsed_s - before_s, before_s
            if is_urgent:
                self._host_disk.is_stalled = self._host_disk.slowdown is not None
            await asyncio.sleep(took_s)
            if is_urgent:
                self._host_disk.is_stalled = False
            return result
