"""Closes the data folder of an older release to other users of the machine.

Until release 0.3.0, the group could read it: on many machines, all users are in one.

Invariants:
  1. Only what has the name and the mode that those releases gave is changed. What an administrator has
     arranged otherwise stays, such as an access list.
  2. The data folder itself is closed only if nobody loses access to anything else in it.
"""

from __future__ import annotations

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
}  # what others could do with files and folders


def restrict_file_modes(data_dir: str) -> None:
    """Let only the owner read the files of a replica."""
    with contextlib.suppress(OSError):  # the replica itself will say what is wrong with its folder
        changed = sum(_restrict_mode(path) for path in _replica_paths(data_dir))
        names = [os.path.join(data_dir, name) for name in os.listdir(data_dir)]
        if not any(os.lstat(name).st_mode & _GROUP_OTHER_BITS for name in names):
            changed += _restrict_mode(data_dir)
        if changed:
            logger.info("closed_to_others paths=%d folder=%r", changed, data_dir)


def _replica_paths(data_dir: str) -> Iterator[str]:
    """Yield the paths of what a replica has written, folders after what is in them."""
    for name in os.listdir(data_dir):
        path = os.path.join(data_dir, name)
        if name in _DIRECTORIES and not os.path.islink(path):
            for directory, _, files in os.walk(path, topdown=False):
                yield from (os.path.join(directory, file) for file in files)
                yield directory
        elif _FILES.fullmatch(name):
            yield path


def _restrict_mode(path: str) -> bool:
    """Take away what an older release has permitted to others; return whether that was so."""
    info = os.lstat(path)
    if info.st_mode & _GROUP_OTHER_BITS != _LEGACY_BITS.get(stat.S_IFMT(info.st_mode)) or _has_acl(path):
        return False
    try:
        os.chmod(path, stat.S_IMODE(info.st_mode) & ~_GROUP_OTHER_BITS)
    except OSError:  # it belongs to somebody else, who has let this user in
        return False
    return True


def _has_acl(path: str) -> bool:
    """Whether single users were let in: the mode shows the most that any of them may do."""
    if sys.platform != "linux":  # macOS keeps these lists apart from the mode
        return False
    try:
        return "system.posix_acl_access" in os.listxattr(path)
    except OSError:
        return False
