"""A `ThreadPoolExecutor` whose calls run on a simulated program's threads.

It inherits `submit`, so the client's wrapper of that method applies. Only the threads are replaced.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context
from functools import partial
from typing import Any

from simulator.programs import Program


class SimulatedPool(ThreadPoolExecutor):
    """A pool for the tasks of `program`. Like any pool's thread, an idle thread keeps its context."""

    def __init__(self, program: Program) -> None:
        super().__init__()
        self._program = program
        self._running: asyncio.Task[None]

    def _adjust_thread_count(self) -> None:
        """Start the call that `submit` has just queued."""
        pool: Any = self
        work = partial(pool._work_queue.get_nowait().run, pool._create_worker_context())
        self._running = asyncio.create_task(self._program.run(work), context=Context())

    def start[T](self, function: Callable[[], T]) -> asyncio.Task[T]:
        """Submit `function`, and return a task that has its result."""

        async def result_of(future: Future[T], running: asyncio.Task[None]) -> T:
            await running
            return future.result()

        return asyncio.create_task(result_of(self.submit(function), self._running))
