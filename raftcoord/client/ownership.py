"""The owner of a call and of its grants: a task in asyncio, or a thread that uses synchronous objects.

Invariants:
  1. The owner of a synchronous call is its thread, although a task on the loop thread carries the call out.
     If that is a coroutine of the user, tasks that it starts own what they acquire, as in asyncio.
  2. The owner of an asyncio call is the task that makes it, although another task may carry it out:
     `asyncio.wait_for` (before Python 3.12) and `gather` await coroutines in tasks of their own.
  3. The end of an `async with` block belongs to whoever began the block.
  4. A task that makes calls knows its starter: the owner of the last calls in the context that started the
     task. Neither keeps the other in memory.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import threading
from asyncio.events import _get_running_loop
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from typing import Any, Final, ParamSpec, TypeAlias, TypeVar
from weakref import ReferenceType, ref

Owner: TypeAlias = "asyncio.Task[Any] | threading.Thread"

_P = ParamSpec("_P")
_T = TypeVar("_T")

_caller: Final[ContextVar[Owner | None]] = ContextVar("caller", default=None)

# The task that carries a call out, and the owner of the call. Other tasks and callbacks inherit the context,
# but are not part of the call.
_calling_task: Final[ContextVar[tuple[object, Owner] | None]] = ContextVar("calling_task", default=None)

# The owner of the last call in this context, and of the last call in the context it is a copy of.
_lineage: Final[ContextVar[tuple[ReferenceType[Owner], ReferenceType[Owner] | None] | None]] = ContextVar(
    "lineage", default=None
)


def current_owner() -> Owner:
    """Return the owner of a call that is made now.

    The object itself and not its number: the number of an ended thread is used again.
    """
    caller = _caller.get()
    if caller is not None:
        return caller
    loop = _get_running_loop()  # without the exception for a thread that runs none
    task = None if loop is None else asyncio.current_task(loop)
    call = _calling_task.get()
    if call is not None and call[0] is task:
        return call[1]
    return task or threading.current_thread()


def parent_owner() -> Owner | None:
    """Return the owner that made calls and then started this task, directly or not; None if none did."""
    lineage = _lineage.get()
    if lineage is None:
        return None
    last, previous = lineage
    if last() is not current_owner():
        return last()
    return None if previous is None else previous()


def is_running(owner: Owner) -> bool:
    """Whether an owner has not ended."""
    return owner.is_alive() if isinstance(owner, threading.Thread) else not owner.done()


def owned_by_caller(
    method: Callable[_P, Coroutine[Any, Any, _T]],
) -> Callable[_P, Coroutine[Any, Any, _T]]:
    """Make the caller of a coroutine method the owner of its calls, whichever task awaits the coroutine."""

    @functools.wraps(method)
    def call(*args: _P.args, **kwargs: _P.kwargs) -> Coroutine[Any, Any, _T]:
        owner, lineage = current_owner(), _lineage.get()
        if lineage is None or lineage[0]() is not owner:
            _lineage.set((ref(owner), None if lineage is None else lineage[0]))
        return _call_as(owner, method, *args, **kwargs)

    return call


class owned_by_block_opener:  # noqa: N801  # a decorator
    """Make whoever begins an `async with` block the owner of the call of `__aexit__` at its end.

    If a generator is not read to its end, the event loop closes it in another task.
    """

    def __init__(self, method: Callable[..., Coroutine[Any, Any, None]]) -> None:
        self._method = method
        functools.update_wrapper(self, method)  # type: ignore[arg-type]

    def __get__(self, block: object, kind: type | None = None) -> Any:
        """Return the method for a block that begins now: `async with` looks it up first."""
        if block is None:
            return self._method
        return functools.partial(_call_as, current_owner(), self._method, block)


def _call_as(
    owner: Owner, method: Callable[_P, Coroutine[Any, Any, _T]], *args: _P.args, **kwargs: _P.kwargs
) -> Coroutine[Any, Any, _T]:
    coroutine = _run_as(owner, method, *args, **kwargs)
    # Python shows this name if the coroutine is never awaited.
    coroutine.__qualname__ = method.__qualname__  # type: ignore[attr-defined]
    return coroutine


async def _run_as(
    owner: Owner, method: Callable[_P, Coroutine[Any, Any, _T]], *args: _P.args, **kwargs: _P.kwargs
) -> _T:
    if current_owner() is owner:
        return await method(*args, **kwargs)
    previous = _calling_task.get()
    _calling_task.set((asyncio.current_task(), owner))
    try:
        return await method(*args, **kwargs)
    finally:
        _calling_task.set(previous)


def set_caller(owner: Owner) -> None:
    """Make an owner that of the calls in a context that ends with a call, unless another one was named."""
    if _caller.get() is None:
        _caller.set(owner)


def set_task_owner(task: asyncio.Task[Any], owner: Owner) -> None:
    """Make another owner that of the calls of a task, whose context this is; not of tasks that it starts."""
    _calling_task.set((task, owner))


@contextlib.contextmanager
def on_behalf_of(owner: Owner) -> Iterator[None]:
    """Make a task or thread the owner of the calls in this block, and in tasks that are started there."""
    token = _caller.set(owner)
    try:
        yield
    finally:
        _caller.reset(token)


def on_behalf_of_this_thread() -> contextlib.AbstractContextManager[None]:
    """Make this thread the owner of the calls in this block, and in tasks that are started there."""
    return on_behalf_of(threading.current_thread())
