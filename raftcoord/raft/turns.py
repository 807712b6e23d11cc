"""How an engine runs on the event loop: its turns, the timer that asks for them, and its background tasks.

Invariants:
  1. There is at most one turn in an iteration of the event loop. Requests that come while a turn handles what
     happened are done in the same turn. Requests from `end_turn` on get another turn.
  2. If the user of an engine raises, the engine continues: a replica must not stop because one answer failed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Final

from raftcoord.raft.interface import Engine, TurnEvents
from raftcoord.runtime import Clock

_MARGIN_S: Final = 0.0005  # the engine acts only once a deadline has passed


class Turns:
    """The turns of one engine.

    Args:
        serve: handles what happened, and gives new entries to the engine.
    """

    def __init__(self, engine: Engine, serve: Callable[[TurnEvents], None]) -> None:
        self._engine, self._serve = engine, serve
        self._is_requested = False
        self._loop: asyncio.AbstractEventLoop | None = None  # to look it up takes a system call

    def __repr__(self) -> str:
        return f"<Turns asked={self._is_requested} {self._engine!r}>"

    def request_turn(self) -> None:
        """Request a turn in the next iteration of the event loop."""
        if not self._is_requested:
            self._is_requested = True
            if self._loop is None:
                self._loop = asyncio.get_running_loop()
            self._loop.call_soon(self._run)

    def _run(self) -> None:
        events = self._engine.begin_turn()
        try:
            self._serve(events)
        finally:
            self._is_requested = False
            self._engine.end_turn()


class DeadlineTimer:
    """One timer for a deadline that often moves to a later time. It is not armed again on each move.

    Calls `on_due` at the earliest deadline since the last call, or a little later.
    """

    def __init__(self, clock: Clock, on_due: Callable[[], None]) -> None:
        self._clock, self._on_due = clock, on_due
        self._handle: asyncio.TimerHandle | None = None
        self._due = 0.0

    def __repr__(self) -> str:
        return f"<DeadlineTimer armed={self._handle is not None} due={self._due:.3f}>"

    def arm(self, due: float) -> None:
        """Fire at `due`, unless the timer fires earlier anyway: the caller then arms it again."""
        if self._handle is not None:
            if self._due <= due:
                return
            self._handle.cancel()
        self._due = due
        delay_s = max(due - self._clock.now(), 0.0) + _MARGIN_S
        self._handle = asyncio.get_running_loop().call_later(delay_s, self._fire)

    def cancel(self) -> None:
        """Do not fire any more."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _fire(self) -> None:
        self._handle = None
        self._on_due()


class BackgroundTasks:
    """Tasks that the engine has started. If any of it fails, the engine stops.

    Args:
        failed: called with the exception of a task.
        done: called after a task that succeeded or was cancelled.

    Attributes:
        tasks: those that are under way, in the order of their start.
    """

    def __init__(self, *, failed: Callable[[BaseException], None], done: Callable[[], None]) -> None:
        self._on_failure, self._on_done = failed, done
        self.tasks: dict[asyncio.Task[None], None] = {}

    def __repr__(self) -> str:
        return f"<BackgroundTasks tasks={len(self.tasks)}>"

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run work as a task."""
        task = asyncio.get_running_loop().create_task(work)
        self.tasks[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self.tasks.pop(task, None)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_failure(error)
        else:
            self._on_done()

    async def stop(self) -> None:
        """Cancel all tasks, and wait for their ends."""
        tasks = list(self.tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
