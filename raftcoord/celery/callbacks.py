"""Finds out what depends on a Celery result: `then` callbacks, or only the groups that contain the result.

A group subscribes to its members with `then`, as an application does. The subscription is a barrier, which
refers to the group weakly, and so outlives it.
"""

import threading
from typing import Any
from weakref import WeakKeyDictionary, WeakMethod

from celery.result import ResultSet
from vine import barrier, promise  # type: ignore[import-untyped]


class Cleanup(promise):
    """A subscription that only removes bookkeeping, and so does not count as a callback."""


class Registrations:
    """Tracks the threads that have made a result pending, but have not yet subscribed to it or begun to wait.

    `then` and `get` both make the result pending first. In between, it looks as if nothing needed it.
    """

    def __init__(self) -> None:
        # For each result's `on_ready`, its number of listeners when each thread registered.
        self._counts: WeakKeyDictionary[Any, dict[int, int]] = WeakKeyDictionary()

    def begin(self, result: Any) -> None:
        """Record the first step of a `then` or `get`. A `then` ends it by adding its listener."""
        self._counts.setdefault(result.on_ready, {})[threading.get_ident()] = len(_listeners(result.on_ready))

    def end(self, result: Any) -> None:
        """Record that this thread's `get` has begun to wait."""
        self._counts.get(result.on_ready, {}).pop(threading.get_ident(), None)

    def is_in_progress(self, result: Any) -> bool:
        return len(_listeners(result.on_ready)) in self._counts.get(result.on_ready, {}).copy().values()


def is_subscribed(result: Any) -> bool:
    """Return whether a result has a callback, or is or was a member of a group."""
    return bool(_listeners(result.on_ready))


def is_orphan(result: Any) -> bool:
    """Return whether a result's only subscribers are groups that have been garbage-collected."""
    return is_subscribed(result) and not _subscribers(result)


def has_callbacks(result: Any) -> bool:
    """Return whether a `then` callback waits for a result, or for a group that contains it."""
    return any(not isinstance(each, ResultSet) or has_callbacks(each) for each in _subscribers(result))


def groups_of(result: Any) -> list[Any]:
    """Return the groups that contain a result directly."""
    return [each for each in _subscribers(result) if isinstance(each, ResultSet)]


def _subscribers(result: Any) -> list[Any]:
    return [each for each in map(_subscriber_of, _listeners(result.on_ready)) if each is not None]


def _subscriber_of(listener: Any) -> Any:
    """Return the group that owns a barrier, or None if the group is gone. Return any other listener as is."""
    match _listeners(listener.p) if isinstance(listener, barrier) else None:
        case [promise(fun=WeakMethod() as on_ready)]:
            return getattr(on_ready(), "__self__", None)
    return listener


def _listeners(event: Any) -> list[Any]:
    listeners = list(event.listeners)  # another thread may subscribe meanwhile
    return [each for each in listeners if each is not None and not isinstance(each, Cleanup)]
