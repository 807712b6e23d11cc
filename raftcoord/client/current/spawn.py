"""What the workers of `multiprocessing` know of the client that their parent uses.

A forked worker has its parent's clients. One that is spawned, or comes from a fork server, has none. Without
this module, a program would work with one release of Python, and not with the next.

Invariants:
  1. A worker is told of the client that is current when it starts, in plain types. So it loads raftcoord only
     if it uses it.
"""

from __future__ import annotations

import multiprocessing.process
from collections.abc import Callable
from typing import Any, Final, TypeAlias

Where: TypeAlias = "tuple[str, str | None, tuple[Any, ...]]"  # addresses, namespace, what replicas told
_KEY: Final = "raftcoord"


class _Current:
    """Is pickled as where the current client is."""

    def __init__(self, where: Callable[[], Where | None]) -> None:
        self.where = where

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, (self.where() or (),)


def tell_workers(kind: str, where: Callable[[], Where | None]) -> None:
    """Tell each later worker of this process what a function returns when it starts.

    Args:
        kind: of client; a worker is told of one of each kind.
    """
    _configuration()[f"{_KEY}.{kind}"] = _Current(where)


def told_by_parent(kind: str) -> Where | None:
    """Return where the current client of the parent was when this worker started.

    None if there was none, or if this process is no worker.
    """
    if multiprocessing.process.parent_process() is None:
        return None
    told: _Current | Where | None = _configuration().get(f"{_KEY}.{kind}")
    return (told.where() if isinstance(told, _Current) else told) or None


def _configuration() -> dict[str, Any]:
    """Return what `multiprocessing` copies from each process to those that it starts."""
    configuration: dict[str, Any] = getattr(multiprocessing.process.current_process(), "_config", {})
    return configuration
