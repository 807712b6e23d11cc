"""Gives up the contents of a data folder: its replica goes on as a new member, with another identity.

    giving_up   a file, only while the others are moved: where members are
    given_up/   the folder as it was, of the last time; `raftcoord recover` can read it

Invariants:
  1. Once `giving_up` is durable, nobody votes or acknowledges with the old identity any more. A start that
     finds this file goes on with moving the others, before it reads any of them.
  2. The old identity moves last. So if it is in `given_up`, one beside it is the new one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from raftcoord.runtime import Disk
from raftcoord.storage.metadata_file import read_fields, write_fields

_REJOIN_MARKER: Final = "giving_up"
ARCHIVE_DIRECTORY: Final = "given_up"
_DIRECTORIES: Final = ("journal", "snapshots")
_FILES: Final = ("starts", "promise", "synced")
_IDENTITY: Final = "identity"


def mark_for_rejoin(disk: Disk, path: str, addresses: Sequence[str]) -> None:
    """Decide durably that the next start with this folder is that of a new member. Raises OSError.

    Args:
        addresses: where members are that it can join.
    """
    target = f"{path}/{ARCHIVE_DIRECTORY}"
    for directory in (target, *(f"{target}/{each}" for each in _DIRECTORIES)):
        disk.make_directory(directory)
        for name in (*_FILES, _IDENTITY) if directory == target else disk.list_directory(directory):
            if disk.exists(f"{directory}/{name}"):
                disk.remove(f"{directory}/{name}")
        disk.sync_directory(directory)
    disk.sync_directory(path)
    write_fields(disk, f"{path}/{_REJOIN_MARKER}", {"join": list(addresses)})


def archive_for_rejoin(disk: Disk, path: str) -> tuple[str, ...] | None:
    """If this folder was given up, move what is in it aside; return where members are, else None.

    Raises:
        OSError: the disk failed.
        ValueError: the file that says so is damaged.
    """
    if not disk.exists(f"{path}/{_REJOIN_MARKER}"):
        return None
    addresses = tuple(map(str, read_fields(disk, f"{path}/{_REJOIN_MARKER}")["join"]))
    target = f"{path}/{ARCHIVE_DIRECTORY}"
    if not disk.exists(f"{target}/{_IDENTITY}"):
        for directory in _DIRECTORIES:
            if disk.exists(f"{path}/{directory}"):
                _move(disk, f"{path}/{directory}", f"{target}/{directory}")
        _move(disk, path, target, _FILES)
        _move(disk, path, target, (_IDENTITY,))
    return addresses


def _move(disk: Disk, source: str, target: str, names: Sequence[str] | None = None) -> None:
    """Move files, all of them by default, and return when that is durable."""
    for name in disk.list_directory(source) if names is None else names:
        if disk.exists(f"{source}/{name}"):
            disk.rename(f"{source}/{name}", f"{target}/{name}")
    disk.sync_directory(target)
    disk.sync_directory(source)


def clear_rejoin_marker(disk: Disk, path: str) -> None:
    """The new identity is durable. Raises OSError."""
    if disk.exists(f"{path}/{_REJOIN_MARKER}"):
        disk.remove(f"{path}/{_REJOIN_MARKER}")
        disk.sync_directory(path)
