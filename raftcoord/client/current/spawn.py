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

ClientTarget: TypeAlias = (
    "tuple[str, str | None, tuple[Any, ...]]"  # addresses, namespace, what replicas told
)
_KEY: Final = "raftcoord"


class _LazyTarget:
    """Is pickled as where the current client is."""

    def __init__(self, get_target: Callable[[], ClientTarget | None]) -> None:
        self.get_target = get_target

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, (self.get_target() or (),)


def share_with_workers(kind: str, get_target: Callable[[], ClientTarget | None]) -> None:
    """Tell each later worker of this process what a function returns when it starts.

    Args:
        kind: of client; a worker is told of one of each kind.
    """
    _configuration()[f"{_KEY}.{kind}"] = _LazyTarget(get_target)


def inherited_target(kind: str) -> ClientTarget | None:
    """Return where the current client of the parent was when this worker started.

    None if there was none, or if this process is no worker.
    """
    if multiprocessing.process.parent_process() is None:
        return None
    inherited: _LazyTarget | ClientTarget | None = _configuration().get(f"{_KEY}.{kind}")
    return (inherited.get_target() if isinstance(inherited, _LazyTarget) else inherited) or None


def _configuration() -> dict[str, Any]:
    """Return what `multiprocessing` copies from each process to those that it starts."""
    configuration: dict[str, Any] = getattr(multiprocessing.process.current_process(), "_config", {})
    return configuration
