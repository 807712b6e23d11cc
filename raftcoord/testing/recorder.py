"""Records the calls of threads and asyncio tasks as a history for the `linearizability` checker.

Invariants:
  1. Timestamps come from one counter, so their order is exact whatever the system clock does.
  2. A call is in the history, with an unknown outcome, before it starts. The history therefore always
     contains every write that a completed read can have seen.
"""

import asyncio
import contextlib
import copy
import inspect
import itertools
import os
import threading
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from typing import Any, TypeVar

from raftcoord.testing.linearizability import Operation

_T = TypeVar("_T")


class Recorder:
    """Records the history of one object. Threads and asyncio tasks of one process can share it.

    A call that raises, is cancelled or is still running has an unknown outcome. A call that raises one of
    the `no_effect` exception types is left out instead. All exceptions propagate.
    """

    def __init__(self, *, no_effect: type[Exception] | tuple[type[Exception], ...] = ()) -> None:
        self._no_effect = no_effect
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._clock = itertools.count(1)
        self._operations: dict[int, Operation] = {}  # by call time

    def call(self, operation_input: Any, function: Callable[..., _T], /, *args: Any, **kwargs: Any) -> _T:
        """Return `function(*args, **kwargs)`, and record it as the output of `operation_input`."""
        with self._recording(operation_input, threading.current_thread().name) as complete:
            output = function(*args, **kwargs)
            if inspect.isawaitable(output):
                raise TypeError("the function returned an awaitable: use `await recorder.call_async(...)`")
            complete(output)
        return output

    async def call_async(
        self, operation_input: Any, function: Callable[..., Awaitable[_T]], /, *args: Any, **kwargs: Any
    ) -> _T:
        """Like `call`, but await the function's result."""
        task = asyncio.current_task()
        with self._recording(operation_input, task.get_name() if task else "asyncio") as complete:
            output = await function(*args, **kwargs)
            complete(output)
        return output

    def history(self) -> list[Operation]:
        """Return the operations so far, in call order."""
        with self._lock:
            return list(self._operations.values())

    @contextlib.contextmanager
    def _recording(self, operation_input: Any, client: str) -> Iterator[Callable[[Any], None]]:
        if os.getpid() != self._pid:
            raise RuntimeError("a Recorder cannot collect the calls of a forked process: use threads")
        operation_input = _snapshot(operation_input)
        with self._lock:
            call_at = next(self._clock)
            pending = Operation(client=client, call_at=call_at, input=operation_input)
            self._operations[call_at] = pending

        def complete(output: Any) -> None:
            output = _snapshot(output)
            with self._lock:
                self._operations[call_at] = replace(pending, return_at=next(self._clock), output=output)

        try:
            yield complete
        except self._no_effect:
            with self._lock:
                del self._operations[call_at]
            raise


def _snapshot(value: Any) -> Any:
    """Copy a value that may be mutated later, unless it has no equal copy, like a cursor or sentinel."""
    with contextlib.suppress(Exception):
        if (copied := copy.deepcopy(value)) == value:
            return copied
    return value
