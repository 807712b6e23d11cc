"""Fork safety for clients.

A forked child shares its parent's sockets and epoll sets. By using or merely closing them, it could write to
the parent's connections, or unregister the parent's sockets from the parent's event loop. If it kept them
open, replicas would not notice when the parent dies. So the child points these file descriptors at /dev/null,
and never frees the objects that own them.

A fork in C, such as uWSGI's, runs no `os.register_at_fork` handler. The child then notices the fork by its
process id, when it first uses this package.

Invariants:
  1. In a child, `current_generation` and `notice_fork` return only after the child's handlers have run. Call
     either before using state that such a handler resets.
  2. In a child, the inherited descriptors of this package's sockets and loops refer to /dev/null. All other
     descriptors are untouched.
  3. A child reseeds the random generator. Otherwise all workers would pick the same address.
"""

import _thread
import contextlib
import encodings.ascii
import encodings.idna  # noqa: F401  # or a DNS lookup would import both codecs, outside `fork_guard.py`
import mmap
import os
import sys
from collections.abc import Callable
from typing import Any, Final

from raftcoord.runtime.rng import reseed

_MADV_WIPEONFORK: Final = 18  # Linux 4.14; the `mmap` module lacks the name


def _page_wiped_on_fork() -> mmap.mmap | None:
    """Return memory that the kernel zeroes in a forked child, or None if the system has no such memory."""
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            page = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
            page.madvise(_MADV_WIPEONFORK)
            return page
    return None


_generation = 0
_pid = os.getpid()  # the latest process in which the handlers have started
_caught_up_pid = _pid  # and in which they have finished
# The first byte is 1 while `_caught_up_pid` is known to be current. This saves each call a system call,
# which takes microseconds in some sandboxes. Without the page, the byte stays 0.
_page: Final = _page_wiped_on_fork()
_is_pid_current: Final = _page or b"\0"
_catch_up_locks: Final[dict[int, Any]] = {}  # by process id: a thread of the parent may have held its lock

# Maps the id of an owner to its descriptor and file identity. The identity is needed because a loop closes
# its sockets without notice, and another file may then reuse the descriptor.
_watched: Final[dict[int, tuple[int, tuple[int, int]]]] = {}
_leaked_after_fork: Final[list[Any]] = []
_in_child: Final[list[Callable[[], None]]] = []


def current_generation() -> int:
    """Return a number that changes in a forked child."""
    if not _is_pid_current[0]:
        notice_fork()
    return _generation


def notice_fork() -> None:
    """Run the child's handlers, if this process was forked and they have not run yet."""
    if _is_pid_current[0]:
        return
    pid = os.getpid()
    if pid != _caught_up_pid:
        with _catch_up_locks.setdefault(pid, _thread.RLock()):  # other threads wait; a handler may reenter
            if pid != _pid:
                _after_fork_in_child()
    elif _page is not None:
        _page[0] = 1


def watch(owner: object, descriptor: int) -> None:
    """Register a descriptor that a forked child must not share, until `unwatch(owner)`."""
    notice_fork()
    if descriptor >= 0:
        _watched[id(owner)] = descriptor, _file_identity(descriptor)


def unwatch(owner: object) -> None:
    _watched.pop(id(owner), None)


def _file_identity(descriptor: int) -> tuple[int, int]:
    """Return the device and inode of an open descriptor, or (0, 0) if it is closed."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return 0, 0
    return status.st_dev, status.st_ino


def call_in_child(function: Callable[[], None]) -> None:
    """Run `function` in every forked child (invariant 1)."""
    notice_fork()  # the caller's state is new, so an earlier fork must not reset it
    _in_child.append(function)


def leak(inherited_object: object) -> None:
    """Keep an inherited object alive permanently, so that no destructor touches the parent's resources."""
    _leaked_after_fork.append(inherited_object)


def _after_fork_in_child() -> None:
    global _generation, _pid, _caught_up_pid
    _generation += 1
    _pid = os.getpid()
    inherited = {descriptor for descriptor, file in _watched.values() if _file_identity(descriptor) == file}
    _watched.clear()
    if inherited:
        devnull = os.open(os.devnull, os.O_RDWR)
        for descriptor in inherited:
            os.dup2(devnull, descriptor, inheritable=False)
        os.close(devnull)
    reseed()
    for function in _in_child:
        function()
    _caught_up_pid = _pid


def _on_fork_hook() -> None:
    # An earlier hook may have used this package. A second run would take the child's own descriptors.
    if os.getpid() not in _catch_up_locks:
        _after_fork_in_child()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_on_fork_hook)
