"""Callbacks: those of users, who hear for example that a lock was lost, and one for tasks."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Callable
from typing import Any, Final, TypeAlias

from raftcoord.client.current.scopes import bind_current_scopes

Callback: TypeAlias = Callable[..., None]

_running: Final[set[asyncio.Task[Any]]] = set()  # the loop itself does not keep them alive


def check_function(function: Any, what: str) -> None:
    """Raise TypeError for what cannot be called: else that would show only when it is needed."""
    if not callable(function):
        raise TypeError(f"{what} takes a function, not {type(function).__qualname__}: do not call it there")


def wrap_callback(function: Callable[..., object], what: str) -> Callback:
    """Return what calls a function of the user on the running loop, in the scopes around the caller.

    Raises: as `check_function`.
    """
    check_function(function, what)
    return bind_current_scopes(functools.partial(_run_callback, function))


def _run_callback(function: Callable[..., object], *arguments: object) -> None:
    """Call a function, which an `async def` may keep as a task of its own."""
    result = function(*arguments)
    if inspect.iscoroutine(result):
        task = asyncio.get_running_loop().create_task(result)
        _running.add(task)
        task.add_done_callback(_running.discard)


def ignore_error(task: asyncio.Future[Any]) -> None:
    """Call this when a task is done: asyncio does not log its error, even if nobody asks for the result."""
    if not task.cancelled():
        task.exception()
