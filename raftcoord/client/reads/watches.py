"""The iterators behind watches, and the reporting of values that a watch or subscription cannot read.

They implement the generator protocol by hand, because any exception would end a generator function.

Invariants:
  1. The iterator continues after an invalid value, a timeout or a cancellation. Any other error ends it, so
     that a loop which logs errors and goes on does not spin, for example on a closed client.
  2. Changes are decoded by the consumer, since decoding a typed value runs user code.
  3. An invalid value is logged by name and position only. The error's text contains user data.
  4. Closing a watch, from any thread or task, ends the loops that wait in it.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Iterable
from typing import Any, Generic, Literal, NoReturn, TypeVar

from raftcoord.client.process import forking
from raftcoord.client.process.logs import get_logger
from raftcoord.client.timeouts import check_flags
from raftcoord.protocol.errors import RaftcoordError, WrongType
from raftcoord.protocol.values import Name

logger = get_logger(__name__)

_T = TypeVar("_T")
Position = Literal["revision", "offset"]


def report_invalid(error: RaftcoordError, name: Name, position: Position, number: int) -> None:
    """Log that a value cannot be unpacked, and add its position to the error."""
    logger.warning("invalid_value name=%r %s=%d error=%s", name, position, number, type(error).__name__)
    error.args = (f"{error} ({position} {number} of {name!r:.200})",)
    if isinstance(error, WrongType):
        error.name = name
        setattr(error, position, number)


class ChangeBuffer(Generic[_T]):
    """The changes that a watch has received but not yet delivered.

    Args:
        fetch: waits for more changes, and returns them undecoded.
        decode: converts one of them, and calls `report_invalid` if it cannot.
        skip_invalid: whether to skip a change that cannot be decoded, instead of raising.
    """

    def __init__(
        self,
        fetch: Callable[[], Awaitable[Iterable[Any]]],
        decode: Callable[[Any], _T],
        *,
        skip_invalid: bool,
    ) -> None:
        check_flags(skip_invalid=skip_invalid)
        self._fetch, self._decode, self._skip_invalid = fetch, decode, skip_invalid
        self.pending: deque[Any] = deque()
        self._waits: dict[asyncio.Task[Any], int] = {}  # with their fork generations
        self.is_closed = False

    async def fill(self) -> None:
        """Wait for more changes, or until closed. Changes are kept even if the consumer is interrupted."""
        task = asyncio.current_task()
        assert task is not None
        cancelling = task.cancelling()
        # Register first, so that `throw` on another thread sees the wait, or this sees `is_closed`.
        self._waits[task] = forking.current_generation()
        try:
            if not self.is_closed:
                self.pending.extend(await self._fetch())
        except asyncio.CancelledError:  # `asyncio.timeout` could do this, but costs a tenth of a delivery
            # Absorb only the cancellation by `_end_wait`, which has removed the entry.
            if task in self._waits or task.uncancel() > cancelling:
                raise
        finally:
            self._waits.pop(task, None)

    def _end_wait(self, task: asyncio.Task[Any]) -> None:
        if self._waits.pop(task, None) is not None:
            task.cancel()

    def take(self) -> _T | None:
        """Remove and return the next change, or return None if there is none."""
        while self.pending:
            try:
                return self._decode(self.pending.popleft())
            except RaftcoordError:
                if not self._skip_invalid:
                    raise
        return None

    def on_fill_error(self, error: Exception) -> None:
        """End the watch, unless the error is a timeout (invariant 1)."""
        if not isinstance(error, TimeoutError):
            self.is_closed = True

    def throw(self, error: Any, value: Any, traceback: Any) -> NoReturn:
        """End the watch and raise the exception that the arguments of `Generator.throw` describe."""
        self.is_closed = True
        for task, generation in self._waits.copy().items():
            if generation == forking.current_generation():  # a forked child must not use its parent's loop
                with contextlib.suppress(RuntimeError):  # the loop is closed
                    task.get_loop().call_soon_threadsafe(self._end_wait, task)
        if isinstance(error, type):
            error = value if isinstance(value, error) else error() if value is None else error(value)
        raise error.with_traceback(traceback or error.__traceback__)


class AsyncWatch(AsyncGenerator[_T, None]):
    """Iterates over a watch's changes in asyncio."""

    def __init__(self, changes: ChangeBuffer[_T]) -> None:
        self._changes = changes

    async def asend(self, value: None = None, /) -> _T:
        changes = self._changes
        while not changes.is_closed:
            if not changes.pending:
                try:
                    await changes.fill()
                except Exception as error:
                    changes.on_fill_error(error)
                    raise
            elif (change := changes.take()) is not None:
                return change
        raise StopAsyncIteration

    __anext__ = asend

    async def athrow(self, error: Any, value: Any = None, traceback: Any = None, /) -> _T:
        self._changes.throw(error, value, traceback)


class SyncWatch(Generator[_T, None, None]):
    """Iterates over a watch's changes in a thread. `run` runs a coroutine on the loop thread."""

    def __init__(self, changes: ChangeBuffer[_T], run: Callable[[Coroutine[Any, Any, None]], object]) -> None:
        self._changes, self._run = changes, run

    def send(self, value: None, /) -> _T:
        while not self._changes.is_closed:
            if (change := self._changes.take()) is not None:
                return change
            try:
                self._run(self._changes.fill())
            except Exception as error:
                self._changes.on_fill_error(error)
                raise
        raise StopIteration

    def throw(self, error: Any, value: Any = None, traceback: Any = None, /) -> _T:
        self._changes.throw(error, value, traceback)
