"""The folder of a LocalCluster: its lock, and the settings that later runs need.

Invariants:
  1. A given folder is used by one cluster at a time: an exclusive lock on a file in it, which the reaper
     shares, so that it is free only when the replicas of a killed owner have ended as well.
  2. The secret and the ports are written before the first replica starts, atomically, and readable by
     the owner's user only.
  3. While the owner lives, systemd does not clean the folder, and the replicas end with their owner.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import tempfile
import time
from pathlib import Path

import msgspec

from raftcoord.runtime.file_lock import try_lock

LOCK_WAIT_S = 5.0
_LOCK_POLL_S = 0.05
_SETTINGS_NAME = "cluster.json"


class DirectoryError(Exception):
    """The folder cannot be used; the text is one line that says why."""


class ClusterSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The settings that a restarted cluster must keep. Ports are of 127.0.0.1, one for each replica."""

    secret: str
    client_ports: list[int]
    peer_ports: list[int]


class ClusterDirectory:
    """A folder to keep data in, or a temporary one.

    Args:
        data_dir: the folder, made if missing. None for a temporary one, which `create` makes later, so that
            its reaper can start first.
    """

    def __init__(self, data_dir: str | os.PathLike[str] | None) -> None:
        self.temporary = data_dir is None
        if data_dir is None:
            self.path = Path(tempfile.gettempdir()) / f"raftcoord-{secrets.token_hex(12)}"
        else:
            self.path = Path(data_dir).absolute()
        self._lock_descriptor = self._tmpfiles_descriptor = -1

    @property
    def lock_descriptor(self) -> int | None:
        """The descriptor that holds the lock, for the reaper to share; None for a temporary folder."""
        return None if self._lock_descriptor < 0 else self._lock_descriptor

    def claim(self) -> None:
        """Make and lock a kept folder. Raises FolderError."""
        if self.temporary:
            return
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._lock_descriptor = os.open(self.path / "cluster.lock", os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise DirectoryError(f"cannot use the folder {self.path}: {error.strerror}") from None
        # The replicas of an owner that was killed a moment ago may still be ending.
        if not _lock(self._lock_descriptor):
            self.close()
            raise DirectoryError(f"another cluster uses the folder {self.path}")
        self._tmpfiles_descriptor = protect_from_tmpfiles(self.path)

    def create(self) -> None:
        """Make a temporary folder. Raises FolderError."""
        if self.temporary:
            try:
                self.path.mkdir(mode=0o700)
            except OSError as error:
                raise DirectoryError(f"cannot make the folder {self.path}: {error.strerror}") from None
            self._tmpfiles_descriptor = protect_from_tmpfiles(self.path)

    def load(self) -> ClusterSettings | None:
        """Return the settings of an earlier run, or None. Raises FolderError."""
        path = self.path / _SETTINGS_NAME
        try:
            return msgspec.json.decode(path.read_bytes(), type=ClusterSettings)
        except FileNotFoundError:
            return None
        except (OSError, msgspec.MsgspecError) as error:
            raise DirectoryError(f"cannot read {path}: {error}") from None

    def save(self, settings: ClusterSettings) -> None:
        """Write the settings for the next run. Raises OSError."""
        path = self.path / _SETTINGS_NAME
        temp_path = path.with_suffix(".new")
        write_private(temp_path, msgspec.json.encode(settings))
        with temp_path.open("rb") as file:
            os.fsync(file.fileno())
        os.replace(temp_path, path)

    def remove(self) -> None:
        """Remove a temporary folder; if this fails, the reaper tries again."""
        if self.temporary:
            shutil.rmtree(self.path, ignore_errors=True)

    def close(self) -> None:
        """Release the locks."""
        for descriptor in (self._lock_descriptor, self._tmpfiles_descriptor):
            if descriptor >= 0:
                with contextlib.suppress(OSError):
                    os.close(descriptor)
        self._lock_descriptor = self._tmpfiles_descriptor = -1


def write_private(path: Path, content: bytes) -> None:
    """Write a new file that has a secret: no other user can ever read it. Raises OSError."""
    path.unlink(missing_ok=True)
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)


def protect_from_tmpfiles(directory: Path) -> int:
    """Keep systemd from cleaning a folder; return the descriptor that does so until it is closed.

    In /tmp, systemd removes each file that was not used for ten days: also old files of the log, which a
    replica still needs. It leaves out folders that are locked, with all that is in them.
    """
    descriptor = -1
    with contextlib.suppress(OSError):  # not every file system can lock a folder, and many are never cleaned
        descriptor = os.open(directory, os.O_RDONLY)
        _lock(descriptor, shared=True)
    return descriptor


def _lock(descriptor: int, *, shared: bool = False) -> bool:
    """Lock what is open; return False if another process holds a lock on it for longer than LOCK_WAIT_S."""
    deadline = time.monotonic() + LOCK_WAIT_S
    while not try_lock(descriptor, shared=shared):
        if time.monotonic() > deadline:
            return False
        time.sleep(_LOCK_POLL_S)
    return True
