"""Small per-replica file systems for disk-full faults. Use them only after `enter_namespaces`."""

import contextlib
import os
import subprocess
from collections.abc import Iterable
from pathlib import Path
from typing import Final

SIZE_MIB: Final = 64
_FILL_TRIES: Final = 100
_MOUNT_ROOT: Final = Path("/mnt")  # exists everywhere, and only this run sees what is mounted on it
_MARKER_FILE: Final = ".rooms"


class SmallDisk:
    """A tmpfs mounted in the run's mount namespace."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._filler = path / "filler"
        path.mkdir()
        _mount(path, SIZE_MIB)

    def fill(self) -> None:
        """Use up all free space, including any that was freed since the last call."""
        with self._filler.open("ab") as file:
            for _ in range(_FILL_TRIES):
                free = os.statvfs(self.path)
                with contextlib.suppress(OSError):  # the replica used some of the space meanwhile
                    taken = os.fstat(file.fileno()).st_size
                    os.posix_fallocate(file.fileno(), taken, free.f_bavail * free.f_frsize)
                if not os.statvfs(self.path).f_bavail:
                    return

    def clear(self) -> None:
        """Free the space that `fill` took."""
        self._filler.unlink(missing_ok=True)


def make_small_disks(names: Iterable[str]) -> list[SmallDisk]:
    """Mount one file system per name. Names must be unique within the run."""
    if not (_MOUNT_ROOT / _MARKER_FILE).exists():
        _mount(_MOUNT_ROOT, 1)
        (_MOUNT_ROOT / _MARKER_FILE).touch()
    return [SmallDisk(_MOUNT_ROOT / name) for name in names]


def _mount(path: Path, size_mib: int) -> None:
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_mib}m", "tmpfs", str(path)], check=True)
