"""The `with` blocks whose clients serve no more than the block: those of a request, a worker or a task.

A thread that serves one request must not work with the client of another. So what belongs to a block is found
through the context, which asyncio hands to tasks. Python does not hand it to threads, except in some builds
from 3.14 on: `propagate_scopes_to_threads` does.

Invariants:
  1. Threads, jobs of a `ThreadPoolExecutor`, tasks and callbacks are in the scopes of whoever started,
     submitted or registered them.
  2. A scope ends with the client that it was opened for, wherever that is closed. No context has to be told,
     and none keeps a closed client alive.
  3. A process gets wrappers around functions of the standard library only once a synchronous client has a
     scope. They change nothing for threads that are started in no scope, and call what was there before,
     which may be a wrapper of another library.
"""

from __future__ import annotations

import functools
import sys
import threading
import types
from asyncio.events import _get_running_loop
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, ParamSpec, TypeAlias, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")


class Scope:
    """A `with` block and all that is started there.

    Args:
        kind: of clients; each has scopes of its own.
        client: the one of the `with` statement.

    Attributes:
        clients: that of the `with` statement, and those made inside since; none after the end. The tuple is
            replaced and never changed: a signal handler may read it at any moment.
    """

    __slots__ = ("clients", "kind")

    def __init__(self, kind: str, client: Any) -> None:
        self.kind = kind
        self.clients: tuple[Any, ...] = (client,)

    def __repr__(self) -> str:
        return f"<Scope {self.kind} clients={len(self.clients)}>"

    def remove(self, client: object) -> None:
        """Forget a client. The scope ends with that of the `with` statement."""
        is_end = self.clients[:1] == (client,)
        self.clients = () if is_end else tuple(other for other in self.clients if other is not client)


_Scopes: TypeAlias = tuple[Scope, ...]  # the outermost first
_active_scopes: Final[ContextVar[_Scopes]] = ContextVar("raftcoord_scopes", default=())


def is_main_program() -> bool:
    """Whether this is the main thread outside of tasks: what it opens is for the whole program."""
    return threading.current_thread() is threading.main_thread() and _get_running_loop() is None


def current_scopes(kind: str) -> _Scopes:
    """Return the open scopes of one kind around the caller, the innermost first."""
    active = _active_scopes.get()
    if not active:  # as in most programs
        return active
    return tuple(scope for scope in reversed(active) if scope.clients and scope.kind == kind)


def open_scope(kind: str, client: object) -> Scope:
    """Open a scope in the current context."""
    scope = Scope(kind, client)
    _active_scopes.set((*(other for other in _active_scopes.get() if other.clients), scope))
    return scope


def bind_current_scopes(function: Callable[_P, _T]) -> Callable[_P, _T]:
    """Return a function that runs in the scopes in which this is called."""
    return functools.partial(_run_in_scopes, _active_scopes.get(), function)


def _run_in_scopes(scopes: _Scopes, function: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
    token = _active_scopes.set(scopes)
    try:
        return function(*args, **kwargs)
    finally:
        _active_scopes.reset(token)


@functools.cache  # two threads that come at once may wrap the functions twice, which does no harm
def propagate_scopes_to_threads() -> None:
    """Have new threads, and jobs of thread pools, run in the scopes of whoever starts or submits them."""
    from concurrent.futures import ThreadPoolExecutor

    setattr(ThreadPoolExecutor, "submit", _wrap_submit(ThreadPoolExecutor.submit))  # noqa: B010  # for mypy
    if getattr(sys.flags, "thread_inherit_context", False):
        return
    for kind in (threading.Thread, threading.Timer):
        if "start" in vars(kind):  # other libraries give `Timer` one of its own
            setattr(kind, "start", _wrap_start(kind.start))  # noqa: B010


def _wrap_submit(submit: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(submit)
    def submit_in_scopes(pool: Any, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        # Also outside of all scopes: the thread of the pool may have been started in one.
        return submit(pool, bind_current_scopes(function), *args, **kwargs)

    return submit_in_scopes


def _wrap_start(start: Callable[[Any], None]) -> Callable[[Any], None]:
    @functools.wraps(start)
    def start_in_scopes(thread: threading.Thread) -> None:
        if not any(scope.clients for scope in _active_scopes.get()):
            start(thread)
            return
        undo = _inject_scopes(_active_scopes.get(), thread)
        try:
            start(thread)
        except BaseException:
            undo(thread)
            raise

    return start_in_scopes


def _inject_scopes(scopes: _Scopes, thread: threading.Thread) -> Callable[[threading.Thread], None]:
    """Let a thread run in scopes; return how to undo that.

    Its `run` is replaced by another method, which other libraries may wrap in turn. The first thing that it
    does is to put the old one back: else the thread would keep itself in memory.
    """
    attributes = vars(thread)
    others = {"run": attributes["run"]} if "run" in attributes else {}  # of another library

    def undo(thread: threading.Thread) -> None:
        vars(thread).pop("run", None)
        vars(thread).update(others)

    def run(thread: threading.Thread) -> None:
        undo(thread)
        if not _active_scopes.get():  # else the thread was given a context that has scopes
            _active_scopes.set(scopes)
        thread.run()

    attributes["run"] = types.MethodType(run, thread)
    return undo
