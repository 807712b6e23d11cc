"""Determines who owns a call: an asyncio task, or a thread in the synchronous API.

Tasks and threads can share a handle, so `holdings.py` records each hold with the owner of the call that
acquired it. The replicas know only sessions, not owners.

Invariants:
  1. A synchronous call is owned by the calling thread, although a task on the loop thread executes it. If the
     call runs a user coroutine, the tasks that it starts own their own grants, as in asyncio.
  2. An asyncio call is owned by the calling task, even if another task executes it: `gather` wraps
     coroutines in new tasks.
  3. The exit of an `async with` block is owned by the task that entered the block.
  4. A task that makes calls knows its parent: the owner of the latest calls in the context that started the
     task. Neither keeps the other alive.
"""

import asyncio
import contextlib
import functools
import threading
from asyncio.events import _get_running_loop
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeAlias, TypeVar
from weakref import ReferenceType, ref

from raftcoord.client.process import green

Owner: TypeAlias = "asyncio.Task[Any] | threading.Thread"

_Method = TypeVar("_Method")
_P = ParamSpec("_P")
_T = TypeVar("_T")

_caller: Final[ContextVar[Owner | None]] = ContextVar("caller", default=None)

# The task that executes a call, and the call's owner. The task is stored because other tasks and callbacks
# inherit the context, but are not part of the call.
_calling_task: Final[ContextVar[tuple[object, Owner] | None]] = ContextVar("calling_task", default=None)

# The owner of the latest call in this context, and in the context from which it was copied.
_lineage: Final[ContextVar[tuple[ReferenceType[Owner], ReferenceType[Owner] | None] | None]] = ContextVar(
    "lineage", default=None
)


def current_owner() -> Owner:
    """Return the task or thread that owns a call made now.

    Owners are objects rather than ids, because thread ids are reused.
    """
    caller = _caller.get()
    if caller is not None:
        return caller
    loop = _get_running_loop()  # returns None instead of raising if no loop is running
    task = None if loop is None else asyncio.current_task(loop)
    call = _calling_task.get()
    if call is not None and call[0] is task:
        return call[1]
    return task or green.current_thread()


def parent_owner() -> Owner | None:
    """Return the nearest ancestor of this task that made calls before starting it, or None."""
    lineage = _lineage.get()
    if lineage is None:
        return None
    last, previous = lineage
    if last() is not current_owner():
        return last()
    return None if previous is None else previous()


def is_running(owner: Owner) -> bool:
    """Whether the task or thread has not finished yet."""
    return not owner.done() if isinstance(owner, asyncio.Future) else green.is_alive(owner)


def note_caller() -> Owner:
    """Return the owner of a call that starts now, and make it known to its child tasks (invariant 4)."""
    owner, lineage = current_owner(), _lineage.get()
    if lineage is None or lineage[0]() is not owner:
        _lineage.set((ref(owner), None if lineage is None else lineage[0]))
    return owner


def owned_by_caller(
    method: Callable[_P, Coroutine[Any, Any, _T]],
) -> Callable[_P, Coroutine[Any, Any, _T]]:
    """Decorate a coroutine method so that its caller is the owner, whichever task awaits the coroutine."""

    @functools.wraps(method)
    def call(*args: _P.args, **kwargs: _P.kwargs) -> Coroutine[Any, Any, _T]:
        return call_as(note_caller(), method, *args, **kwargs)

    return call


class owned_by_block_opener:  # noqa: N801  # a decorator
    """Decorate `__aexit__` so that it runs on behalf of the task that entered the block.

    This matters for an async generator that is not exhausted: the event loop closes it in another task.
    """

    if TYPE_CHECKING:  # show Pyright the plain method: it does not match a descriptor against a protocol

        def __new__(cls, method: _Method) -> _Method: ...  # type: ignore[misc]

    def __init__(self, method: Callable[..., Coroutine[Any, Any, None]]) -> None:
        self._method = method
        functools.update_wrapper(self, method)  # type: ignore[arg-type]

    def __get__(self, block: object, kind: type | None = None) -> Any:
        """Bind the method to the current owner. `async with` looks up `__aexit__` when it enters the
        block.
        """
        if block is None:
            return self._method
        return functools.partial(call_as, current_owner(), self._method, block)


def call_as(
    owner: Owner, method: Callable[_P, Coroutine[Any, Any, _T]], *args: _P.args, **kwargs: _P.kwargs
) -> Coroutine[Any, Any, _T]:
    coroutine = _run_as(owner, method, *args, **kwargs)
    # Python shows this name in the "never awaited" warning.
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
    """Set the owner for the current context, unless it has one. Use only in a context that ends with the
    call.
    """
    if _caller.get() is None:
        _caller.set(owner)


def set_task_owner(task: asyncio.Task[Any], owner: Owner) -> None:
    """Attribute the calls of `task`, but not of its child tasks, to `owner`. Call this in the task's
    context.
    """
    _calling_task.set((task, owner))


@contextlib.contextmanager
def on_behalf_of(owner: Owner) -> Iterator[None]:
    """Attribute the calls in this block, and in tasks started from it, to `owner`."""
    token = _caller.set(owner)
    try:
        yield
    finally:
        _caller.reset(token)


def on_behalf_of_this_thread() -> contextlib.AbstractContextManager[None]:
    """Attribute the calls in this block, and in tasks started from it, to the current thread."""
    return on_behalf_of(green.current_thread())
