"""The loop thread's default executor, which runs `asyncio.to_thread` for the coroutines of `Client.run`."""

import asyncio
import functools
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

from raftcoord.client.process import green

_NATIVE_THREADS_MAX: Final = 32  # further jobs wait


class LoopExecutor(ThreadPoolExecutor):
    """A thread pool that stays native under gevent, where its threads would be greenlets without a hub.

    Only the loop thread touches the futures then, because their locks are patched.
    """

    def __init__(self) -> None:
        super().__init__()
        self._waiting: deque[tuple[Future[Any], Callable[[], object]]] = deque()
        self._running_count = 0

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        if not green.is_active():
            return super().submit(function, *args, **kwargs)
        future: Future[Any] = Future()
        self._waiting.append((future, functools.partial(function, *args, **kwargs)))
        self._start_jobs()
        return future

    def _start_jobs(self) -> None:
        while self._waiting and self._running_count < _NATIVE_THREADS_MAX:
            future, job = self._waiting.popleft()
            if future.set_running_or_notify_cancel():
                run = functools.partial(self._run, asyncio.get_running_loop(), future, job)
                green.native_thread(run, "raftcoord-job").start()
                self._running_count += 1

    def _run(self, loop: asyncio.AbstractEventLoop, future: Future[Any], job: Callable[[], object]) -> None:
        try:
            report = functools.partial(future.set_result, job())
        except BaseException as error:
            report = functools.partial(future.set_exception, error)
        if not loop.is_closed():
            loop.call_soon_threadsafe(self._end, report)

    def _end(self, report: Callable[[], None]) -> None:
        self._running_count -= 1
        report()
        self._start_jobs()
