"""A small file system for each replica, which can be filled. Only inside of `network.enter`."""

from __future__ import annotations

import contextlib
import os
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

SIZE_MIB: Final = 64
_FILL_TRIES: Final = 100
_MOUNT_ROOT: Final = Path("/mnt")  # exists everywhere; what is mounted there is seen by this run only
_MARKER_FILE: Final = ".rooms"


class SmallDisk:
    """One file system in memory, mounted in the namespace of the run."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._filler = path / "filler"
        path.mkdir()
        _mount(path, SIZE_MIB)

    def fill(self) -> None:
        """Leave no room for anything. What others have freed since the last time is taken as well."""
        with self._filler.open("ab") as file:
            for _ in range(_FILL_TRIES):
                free = os.statvfs(self.path)
                with contextlib.suppress(OSError):  # the replica has taken some of it meanwhile
                    taken = os.fstat(file.fileno()).st_size
                    os.posix_fallocate(file.fileno(), taken, free.f_bavail * free.f_frsize)
                if not os.statvfs(self.path).f_bavail:
                    return

    def clear(self) -> None:
        """Give the room back."""
        self._filler.unlink(missing_ok=True)


def make_small_disks(names: Iterable[str]) -> list[SmallDisk]:
    """Return a room for each name, which no other room of the run has."""
    if not (_MOUNT_ROOT / _MARKER_FILE).exists():
        _mount(_MOUNT_ROOT, 1)
        (_MOUNT_ROOT / _MARKER_FILE).touch()
    return [SmallDisk(_MOUNT_ROOT / name) for name in names]


def _mount(path: Path, size_mib: int) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_mib}m", "tmpfs", str(path)], check=True)
