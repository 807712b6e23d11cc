"""What happens to a client when its process forks.

A child shares its parent's sockets and epoll sets. If it used or merely closed them, it could send on the
parent's connections, or remove the parent's sockets from the parent's event loop. If it kept them open, the
replicas would not notice the end of the parent. So the child replaces them by /dev/null, under the same
numbers, and never frees the objects behind them.

Invariants:
  1. `generation` changes in a child before any user code runs there.
  2. A child's inherited descriptors of this package's sockets and loops refer to /dev/null; all others are
     left alone.
  3. A child draws other random numbers than its parent: else all workers would choose the same address.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, Final

from raftcoord.runtime.rng import reseed

generation = 0

# By the id of its owner, each descriptor with the file behind it. A loop closes its sockets without notice,
# and other files of the process may then get their numbers.
_watched: Final[dict[int, tuple[int, tuple[int, int]]]] = {}
_leaked_after_fork: Final[list[Any]] = []
_in_child: Final[list[Callable[[], None]]] = []


def watch(owner: object, descriptor: int) -> None:
    """Remember a descriptor that a child must not share, until `unwatch`."""
    if descriptor >= 0:
        _watched[id(owner)] = descriptor, _file_identity(descriptor)


def unwatch(owner: object) -> None:
    _watched.pop(id(owner), None)


def _file_identity(descriptor: int) -> tuple[int, int]:
    """Return the identity of the open file behind a descriptor; (0, 0) if there is none."""
    try:
        status = os.fstat(descriptor)
    except OSError:
        return 0, 0
    return status.st_dev, status.st_ino


def call_in_child(function: Callable[[], None]) -> None:
    """Run a function in every forked child, before user code."""
    _in_child.append(function)


def leak(inherited_object: object) -> None:
    """Keep a thing that a child inherited for ever, so that no destructor touches what is shared."""
    _leaked_after_fork.append(inherited_object)


def _after_fork_in_child() -> None:
    global generation
    generation += 1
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


if hasattr(os, "register_at_fork"):  # Windows does not fork
    os.register_at_fork(after_in_child=_after_fork_in_child)
