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
_FOLDERS: Final = ("journal", "snapshots", "given_up")
_OF_OTHERS: Final = 0o077
_BEFORE: Final = {stat.S_IFREG: 0o040, stat.S_IFDIR: 0o050}  # what others could do with files and folders


def close_to_others(data_dir: str) -> None:
    """Let only the owner read the files of a replica."""
    with contextlib.suppress(OSError):  # the replica itself will say what is wrong with its folder
        closed = sum(_close(path) for path in _own_paths(data_dir))
        names = [os.path.join(data_dir, name) for name in os.listdir(data_dir)]
        if not any(os.lstat(name).st_mode & _OF_OTHERS for name in names):
            closed += _close(data_dir)
        if closed:
            logger.info("closed_to_others paths=%d folder=%r", closed, data_dir)


def _own_paths(data_dir: str) -> Iterator[str]:
    """Yield the paths of what a replica has written, folders after what is in them."""
    for name in os.listdir(data_dir):
        path = os.path.join(data_dir, name)
        if name in _FOLDERS and not os.path.islink(path):
            for folder, _, files in os.walk(path, topdown=False):
                yield from (os.path.join(folder, file) for file in files)
                yield folder
        elif _FILES.fullmatch(name):
            yield path


def _close(path: str) -> bool:
    """Take away what an older release has permitted to others; return whether that was so."""
    found = os.lstat(path)
    if found.st_mode & _OF_OTHERS != _BEFORE.get(stat.S_IFMT(found.st_mode)) or _has_access_list(path):
        return False
    try:
        os.chmod(path, stat.S_IMODE(found.st_mode) & ~_OF_OTHERS)
    except OSError:  # it belongs to somebody else, who has let this user in
        return False
    return True


def _has_access_list(path: str) -> bool:
    """Whether single users were let in: the mode shows the most that any of them may do."""
    if sys.platform != "linux":  # macOS keeps these lists apart from the mode
        return False
    try:
        return "system.posix_acl_access" in os.listxattr(path)
    except OSError:
        return False
