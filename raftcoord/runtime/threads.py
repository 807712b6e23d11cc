"""Runs blocking functions on other threads, also after the main thread has ended.

Python shuts down every `ThreadPoolExecutor` when the main thread ends, although other threads and `atexit`
handlers still run, and may use a client.
"""

import asyncio
import importlib
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, TypeVar

_T = TypeVar("_T")
_R = TypeVar("_R")


def _import_thread_pool() -> None:
    """Import `concurrent.futures.thread`, which uvloop needs. It adds a hook for the main thread's end."""
    try:
        importlib.import_module("concurrent.futures.thread")
    except RuntimeError:  # the main thread has ended already, so run the hook instead of registering it
        internals: Any = threading
        hooks: list[Callable[[], object]] = []
        register, internals._register_atexit = internals._register_atexit, hooks.append
        try:
            importlib.import_module("concurrent.futures.thread")
        finally:
            internals._register_atexit = register
        for hook in hooks:
            hook()


_import_thread_pool()


def start_thread(function: Callable[[], _T]) -> Future[_T]:
    """Call a function on a new daemon thread, and return a future for its result."""
    future: Future[_T] = Future()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name="raftcoord-job", daemon=True).start()
    return future


async def run_in_thread(function: Callable[[], _T]) -> _T:
    """Call a function in the event loop's executor, or on a new thread if the executor has shut down."""
    try:
        future = asyncio.get_running_loop().run_in_executor(None, function)
    except RuntimeError:
        future = asyncio.wrap_future(start_thread(function))
    return await future


def map_in_threads(function: Callable[[_T], _R], items: Sequence[_T], threads_max: int) -> list[_R]:
    """Call a function on all items concurrently, and return the results in order."""
    remaining = deque(enumerate(items))
    results: dict[int, _R] = {}

    def work() -> None:
        while True:
            try:
                index, item = remaining.popleft()
            except IndexError:
                return
            results[index] = function(item)

    try:
        for worker in [start_thread(work) for _ in range(min(len(items), threads_max))]:
            worker.result()
    finally:
        remaining.clear()
    return [results[index] for index in range(len(items))]
