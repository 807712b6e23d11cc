"""Closes Django's obsolete database connections before a job, as Django does before a request.

Otherwise, one dropped connection would fail every later job of its thread. Django is never imported here.
"""

from __future__ import annotations

import sys
from typing import Any


def in_use() -> Any:
    """Return Django's connections, or None if the application has not used them."""
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    return connections if connections is not None and "settings" in vars(connections) else None


def close_obsolete(connections: Any, *, only_failed: bool = False) -> None:
    for each in connections.all(initialized_only=True):
        # With one slot, an open transaction is the caller's, as in a `TestCase`.
        if not each.in_atomic_block and (each.errors_occurred or (each.autocommit and not only_failed)):
            each.close_if_unusable_or_obsolete()


async def close_failed(connections: Any) -> None:
    """Django runs all async queries in one thread, so a healthy connection may be serving another job."""
    await sys.modules["asgiref.sync"].sync_to_async(close_obsolete)(connections, only_failed=True)
