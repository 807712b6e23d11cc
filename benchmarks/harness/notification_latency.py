"""Measures notification latency: one connection writes, and the others listen.

Invariants:
  1. A step ends when every listener has received that step's value. Late values from earlier steps are
     ignored.
"""

import asyncio
import contextlib
import functools
import itertools
from typing import Final

from benchmarks.systems.system import NotifyingDriver

FIRST_WAIT_S: Final = 1.0  # notifications may be lost until a listener has subscribed


class NotificationProbe:
    """One sender and a group of listeners on the same key."""

    def __init__(
        self, teller: NotifyingDriver, listeners: list[NotifyingDriver], key: str, size: int
    ) -> None:
        self._teller = teller
        self._key = key
        self._size = size
        self._number = 0
        self._missing: set[int] = set()
        self._all_heard = asyncio.Event()
        self._error: BaseException | None = None
        self._count = len(listeners)
        self._tasks = [
            asyncio.create_task(listener.listen(key, functools.partial(self._heard, n)))
            for n, listener in enumerate(listeners)
        ]
        for task in self._tasks:
            task.add_done_callback(self._stopped)

    def _heard(self, listener: int, value: bytes) -> None:
        if int(value) == self._number:
            self._missing.discard(listener)
            if not self._missing:
                self._all_heard.set()

    def _stopped(self, task: asyncio.Task[None]) -> None:
        """Fail the current step if a listener has failed."""
        if not task.cancelled():
            self._error = task.exception()
            self._all_heard.set()

    async def begin(self) -> None:
        """Wait until all listeners are receiving."""
        for attempt in itertools.count(1):  # on a slow machine, one step can outlast the first wait
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(attempt * FIRST_WAIT_S):
                    await self.notify()
                    return

    async def notify(self) -> None:
        """Send the next number and wait for all listeners. Raises RuntimeError if a listener has failed."""
        self._number += 1
        self._missing = set(range(self._count))
        self._all_heard.clear()
        await self._teller.notify(self._key, b"%0*d" % (self._size, self._number))
        await self._all_heard.wait()
        if self._error is not None:
            raise RuntimeError("a listener has stopped") from self._error

    async def end(self) -> None:
        """Cancel the listeners."""
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
