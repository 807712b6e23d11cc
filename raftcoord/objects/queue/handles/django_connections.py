"""Closes Django's obsolete database connections before a job, as Django does before a request.

Otherwise, one dropped connection would fail every later job of its thread. Django is never imported here.
"""

import contextlib
import sys
from typing import Any


def in_use() -> Any:
    """Return Django's connections, or None if the application has not used them."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    return connections if connections is not None and "settings" in vars(connections) else None


def close_obsolete(connections: Any, *, only_failed: bool = False) -> None:
    """Never raises: the job may not need the database, which a test runner can block, for example."""
    with contextlib.suppress(Exception):
        for each in connections.all(initialized_only=True):
            # With one slot, an open transaction is the caller's, as in a `TestCase`.
            if not each.in_atomic_block and (each.errors_occurred or (each.autocommit and not only_failed)):
                each.close_if_unusable_or_obsolete()


class AsyncConnections:
    """The connections of the one thread in which Django runs all async queries.

    A healthy connection may be serving another job, so it is not closed, and no job waits for that thread.
    """

    def __init__(self) -> None:
        self._known: list[Any] | None = None

    async def close_failed(self, connections: Any) -> None:
        if self._known is None or any(each.errors_occurred for each in self._known):
            await sys.modules["asgiref.sync"].sync_to_async(self._close_failed)(connections)

    def _close_failed(self, connections: Any) -> None:
        close_obsolete(connections, only_failed=True)
        with contextlib.suppress(Exception):  # an unused database may lack its driver
            self._known = connections.all()
