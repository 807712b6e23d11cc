"""Tightens the permissions of a data directory that an older release created.

Releases before 0.3.0 made it group-readable, and on many hosts all users share one group.

Invariants:
  1. Only paths with the names and modes that those releases used are changed. Anything that an administrator
     has customized, such as an ACL, is left alone.
  2. The data directory itself is restricted only if no user loses access to anything else in it.
"""

import contextlib
import logging
import os
import re
import stat
import sys
from collections.abc import Iterator
from typing import Final

logger = logging.getLogger(__name__)

_FILES: Final = re.compile(
    r"lock|identity|starts|synced|promise|differs|giv\w+|damaged|(journal|snapshot)\.reserve"
    r"|audit[\w-]*\.jsonl(\.\d+)?"
)
_DIRECTORIES: Final = ("journal", "snapshots", "given_up")
_GROUP_OTHER_BITS: Final = 0o077
_LEGACY_BITS: Final = {
    stat.S_IFREG: 0o040,
    stat.S_IFDIR: 0o050,
}  # the group and other bits that older releases set


def restrict_file_modes(data_dir: str) -> None:
    """Make a replica's files accessible to their owner only."""
    with contextlib.suppress(OSError):  # startup reports problems with the data directory
        changed = sum(_restrict_mode(path) for path in _replica_paths(data_dir))
        names = [os.path.join(data_dir, name) for name in os.listdir(data_dir)]
        if not any(os.lstat(name).st_mode & _GROUP_OTHER_BITS for name in names):
            changed += _restrict_mode(data_dir)
        if changed:
            logger.info("closed_to_others paths=%d folder=%r", changed, data_dir)


def _replica_paths(data_dir: str) -> Iterator[str]:
    """Yield the paths that a replica creates, with each directory after its contents."""
    for name in os.listdir(data_dir):
        path = os.path.join(data_dir, name)
        if name in _DIRECTORIES and not os.path.islink(path):
            for directory, _, files in os.walk(path, topdown=False):
                yield from (os.path.join(directory, file) for file in files)
                yield directory
        elif _FILES.fullmatch(name):
            yield path


def _restrict_mode(path: str) -> bool:
    """Remove the group permissions that an older release set. Return whether the mode was changed."""
    info = os.lstat(path)
    if info.st_mode & _GROUP_OTHER_BITS != _LEGACY_BITS.get(stat.S_IFMT(info.st_mode)) or _has_acl(path):
        return False
    try:
        os.chmod(path, stat.S_IMODE(info.st_mode) & ~_GROUP_OTHER_BITS)
    except OSError:  # owned by another user, who has shared it with this one
        return False
    return True


def _has_acl(path: str) -> bool:
    """Whether the path has a POSIX ACL, in which case the group bits are the ACL mask."""
    if sys.platform != "linux":  # on macOS, ACLs do not affect the mode
        return False
    try:
        return "system.posix_acl_access" in os.listxattr(path)
    except OSError:
        return False
