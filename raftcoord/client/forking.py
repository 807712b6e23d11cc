"""Fork safety for clients.

A forked child shares its parent's sockets and epoll sets. By using or merely closing them, it could write to
the parent's connections, or unregister the parent's sockets from the parent's event loop. If it kept them
open, replicas would not notice when the parent dies. So the child points these file descriptors at /dev/null,
and never frees the objects that own them.

Invariants:
  1. `generation` changes in a child before any user code runs there.
  2. In a child, the inherited descriptors of this package's sockets and loops refer to /dev/null. All other
     descriptors are untouched.
  3. A child reseeds the random generator. Otherwise all workers would pick the same address.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, Final

from raftcoord.runtime.rng import reseed

generation = 0

# Maps the id of an owner to its descriptor and file identity. The identity is needed because a loop closes
# its sockets without notice, and another file may then reuse the descriptor.
_watched: Final[dict[int, tuple[int, tuple[int, int]]]] = {}
_leaked_after_fork: Final[list[Any]] = []
_in_child: Final[list[Callable[[], None]]] = []


def watch(owner: object, descriptor: int) -> None:
    """Register a descriptor that a forked child must not share, until `unwatch(owner)`."""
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
    """Run `function` in every forked child, before any user code."""
    _in_child.append(function)


def leak(inherited_object: object) -> None:
    """Keep an inherited object alive permanently, so that no destructor touches the parent's resources."""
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


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_after_fork_in_child)
