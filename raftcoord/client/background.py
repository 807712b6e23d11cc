"""What objects have under way between the calls of a program: tasks, and questions that are not answered yet.

A `Core` is a client within one process and one event loop. Whatever lives on in the background belongs to one
of the two, or to both, and ends with them:

| what happens | what it means |
|---|---|
| the process forks | the child has nothing under way. It gives nothing back either: that is its parent's |
| the event loop was closed, and another one runs | the same client begins anew there |
| the client closes | its tasks are cancelled |

Invariants:
  1. No object awaits a task, or uses a lock of asyncio, that belongs to another event loop or process.
  2. What is refused in the background is tried again until its client closes.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, Final, Generic, TypeVar

from raftcoord.client import forking
from raftcoord.client.callbacks import ignore_error
from raftcoord.client.logs import get_logger
from raftcoord.client.net.backoff import Backoff
from raftcoord.protocol.errors import AccessDenied, AuthenticationFailed, LimitReached, NotApplied, StoreFull
from raftcoord.runtime import Rng

logger = get_logger(__name__)

_T = TypeVar("_T")
# What had no effect, and may work later: the store has room again, or the token its permission.
RETRYABLE_ERRORS: Final = (NotApplied, StoreFull, LimitReached, AccessDenied, AuthenticationFailed)
BACKOFF_INITIAL_S: Final = 0.25  # after a refusal; each further pause is longer
BACKOFF_MAX_S: Final = 3.0


class ProcessLocal(Generic[_T]):
    """Something that an object has in this process, such as a registration; a forked child has none."""

    __slots__ = ("_entry",)

    def __init__(self) -> None:
        self._entry: tuple[object, _T] | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self._entry}>"

    def _scope_key(self) -> object:
        """Return what is another one where the object has nothing."""
        return forking.generation

    @property
    def value(self) -> _T | None:
        """What it is; None if there is nothing here."""
        return None if self._entry is None or self._entry[0] != self._scope_key() else self._entry[1]

    @value.setter
    def value(self, value: _T | None) -> None:
        self._entry = None if value is None else (self._scope_key(), value)


class LoopLocal(ProcessLocal[_T]):
    """Something that an object has in one event loop, such as a task; other loops and children have none."""

    __slots__ = ()

    def _scope_key(self) -> object:
        return asyncio.get_running_loop()


class BackgroundTasks:
    """The tasks of a `Core` that go on after the call that began them; asyncio itself keeps no task alive."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def __repr__(self) -> str:
        return f"<BackgroundTasks {self._tasks}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether all have ended."""
        return not self._tasks

    def start(self, work: Coroutine[Any, Any, _T]) -> asyncio.Task[_T]:
        """Begin a task, which may be awaited or not; it is cancelled when the client closes."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(ignore_error)
        return task

    def cancel(self) -> list[asyncio.Task[Any]]:
        """End all tasks, and return them."""
        for task in self._tasks:
            task.cancel()
        return [*self._tasks]


class BackgroundRetry:
    """Counts how often something in the background was refused, for the pauses between the attempts.

    It says so once in the log, and once more when that works again.

    Args:
        what: kind and name of the object, for the log.
    """

    def __init__(self, what: str, rng: Rng) -> None:
        self._what = what
        self._backoff = Backoff(rng, BACKOFF_INITIAL_S, BACKOFF_MAX_S)
        self._is_failing = False

    def __repr__(self) -> str:
        return f"<BackgroundRetry of {self._what} is_refused={self._is_failing} {self._backoff!r}>"

    def next_delay_s(self, error: Exception) -> float:
        """It was refused: return the seconds to wait before the next attempt."""
        if not self._is_failing:
            self._is_failing = True
            logger.warning("refused_for_now object=%s error=%r", self._what, error)
        return self._backoff.next_s()

    def reset(self) -> None:
        """It has worked."""
        if self._is_failing:
            self._is_failing = False
            self._backoff.reset()
            logger.warning("works_again object=%s", self._what)
