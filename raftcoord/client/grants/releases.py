"""Marks the coroutine methods that release a grant, so that the synchronous API can protect them.

A thread that is interrupted before its call has started normally drops the call. Dropping a release would
leave the lock held for as long as the session lives, so a release is started regardless.

Methods are recorded by qualified name, which is also the name of their coroutines. A mark therefore costs
nothing per call, and survives decorators such as `owned_by_caller` that run the method in another coroutine.
"""

from collections.abc import Callable, Coroutine
from typing import Any, Final, TypeVar

_Method = TypeVar("_Method", bound=Callable[..., Coroutine[Any, Any, Any]])

_skip_at_exit_by_name: Final[dict[str, bool]] = {}


def releases(*, skip_at_exit: bool) -> Callable[[_Method], _Method]:
    """Return a decorator that marks a coroutine method as a release.

    Args:
        skip_at_exit: what a synchronous call does once interpreter exit has closed all clients. If true, it
            returns None, because the end of the session has released the grant. Otherwise it raises
            `ClientClosed`, like any other call: an `ack`, for example, must not appear to succeed.
    """

    def mark(method: _Method) -> _Method:
        _skip_at_exit_by_name[method.__qualname__] = skip_at_exit
        return method

    return mark


def is_release(coroutine: Coroutine[Any, Any, Any]) -> bool:
    """Whether the coroutine belongs to a method that is marked with `releases`."""
    return getattr(coroutine, "__qualname__", "") in _skip_at_exit_by_name


def is_skipped_at_exit(coroutine: Coroutine[Any, Any, Any]) -> bool:
    """Whether the coroutine is a release that the end of its session makes unnecessary."""
    return _skip_at_exit_by_name.get(getattr(coroutine, "__qualname__", ""), False)
