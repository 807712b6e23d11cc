"""Helpers for user callbacks, such as `on_lost`, and for done callbacks of tasks."""

import asyncio
import functools
import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from raftcoord.client.current.scopes import bind_current_scopes
from raftcoord.client.fencing.context import callback_context

Callback: TypeAlias = Callable[..., None]

_running: Final[set[asyncio.Task[Any]]] = set()  # the event loop keeps only weak references to tasks


def check_function(function: Any, what: str) -> None:
    """Raise TypeError if `function` is not callable, so that the mistake shows before the callback is due."""
    if not callable(function):
        raise TypeError(
            f"{what} must be given a function, not {type(function).__qualname__}: pass it without calling it"
        )


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a signature without evaluating its annotations, which may need a `TYPE_CHECKING` import."""
    return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING)


def callback_name(function: Callable[..., object]) -> str:
    """Return a callback's name for the log. Its repr could include user data, such as bound arguments."""
    while isinstance(function, functools.partial):
        function = function.func
    return getattr(function, "__qualname__", type(function).__qualname__)


def wrap_callback(function: Callable[..., object], what: str) -> Callback:
    """Wrap a user callback to run on the event loop, in the client scopes that are active now.

    Raises:
        TypeError: `function` is not callable.
    """
    check_function(function, what)
    return bind_current_scopes(functools.partial(_run_callback, function))


def _run_callback(function: Callable[..., object], *arguments: object) -> None:
    """Call `function`. If it returns a coroutine, run the coroutine in a new task."""
    context = callback_context()
    result = context.run(function, *arguments)
    if inspect.iscoroutine(result):
        task = asyncio.get_running_loop().create_task(result, context=context)
        _running.add(task)
        task.add_done_callback(_running.discard)


def ignore_error(task: asyncio.Future[Any]) -> None:
    """Retrieve a finished task's exception, so that asyncio does not log it as never retrieved."""
    if not task.cancelled():
        task.exception()
