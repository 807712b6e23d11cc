"""Lets an application use raftcoord for the first time after its main thread has ended.

Other threads and `atexit` handlers still run then, but it is too late for the package's lazy imports to
register exit handlers of their own. `import raftcoord` therefore calls `prepare`.
"""

import atexit
import importlib
import sys
import threading
from collections.abc import Callable
from typing import Any


def prepare() -> None:
    """Do now what cannot be done once the interpreter has begun to shut down."""
    _import_thread_pool()
    atexit.register(_run_late_handlers)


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


def _run_late_handlers() -> None:
    """Close the clients that `atexit` handlers have opened. Python ignores handlers added at exit."""
    if (exits := sys.modules.get("raftcoord.sync.exits")) is not None:
        exits.run_handlers()
