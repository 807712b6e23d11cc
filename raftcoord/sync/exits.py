"""Functions that run when this process ends in an orderly way.

The interpreter runs its exit handlers for that. But a worker of `multiprocessing` that was forked, from its
parent or from the fork server, ends without them. It runs the finalizers of `multiprocessing.util`. After
`os._exit`, and after a signal that ends the process, nothing runs.

Invariants:
  1. The last function runs first, and all run after the threads of the program have ended, daemon threads
     aside.
  2. `multiprocessing` is used only where it is loaded: to load it takes time, and few programs need it.
"""

from __future__ import annotations

import atexit
import contextlib
import sys
import threading
from collections.abc import Callable
from typing import Any, Final

from raftcoord.client import forking

# After the finalizers of `multiprocessing` itself, which wait for its queues and the worker's own children.
_PRIORITY: Final = -1000

_functions: Final[list[Callable[[], object]]] = []  # in the order of registration


class _Workers:
    """Whether `multiprocessing` calls us in the workers that it starts."""

    is_watching = False


def call_at_exit(function: Callable[[], object]) -> None:
    """Run a function when the process ends, while its clients are open and its own cluster runs."""
    _functions.append(function)
    atexit.register(function)


def run_before_cluster_ends() -> None:
    """Have the functions of `call_at_exit` run before the cluster that this process has just started ends."""
    for function in _functions:
        atexit.unregister(function)
        atexit.register(function)


def _watch_workers() -> None:
    """Have the functions run at the end of this process if it is, or becomes, a worker of `multiprocessing`.

    One that has just been forked becomes a worker a moment later, and forgets all finalizers then.
    """
    util: Any = sys.modules.get("multiprocessing.util")
    if util is None:
        return
    if not _Workers.is_watching:
        _Workers.is_watching = True
        util.register_after_fork(_Workers, _finalize_worker)
    if sys.modules["multiprocessing"].parent_process() is not None:
        _finalize_worker()


def _finalize_worker(_: object = None) -> None:
    multiprocessing: Any = sys.modules["multiprocessing"]
    if multiprocessing.get_start_method() != "spawn":  # else the exit handlers run, and later
        multiprocessing.util.Finalize(None, _end_worker, exitpriority=_PRIORITY)


def _end_worker() -> None:
    """Run the functions, now or when all threads have ended, for which `multiprocessing` waits after this."""
    if _running_threads():
        threading.Thread(target=_run_after_threads, name="raftcoord-exit", daemon=False).start()
    else:
        _run()


def _run_after_threads() -> None:
    while threads := _running_threads():
        for thread in threads:
            thread.join()
    _run()


def _running_threads() -> list[threading.Thread]:
    """Return the threads that keep this process from ending, besides the main thread and this one."""
    excluded = threading.main_thread(), threading.current_thread()
    return [thread for thread in threading.enumerate() if not thread.daemon and thread not in excluded]


def _run() -> None:
    with contextlib.ExitStack() as stack:  # which runs all, also if one fails
        for function in _functions:
            stack.callback(function)


forking.call_in_child(_watch_workers)
_watch_workers()
