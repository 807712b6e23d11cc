"""Replaces Celery's functions where it has no hook."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

from raftcoord.client.logs import warn_changed


@functools.cache
def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function once. `wrapper` receives the original as its first argument."""
    if (original := getattr(owner, name, None)) is None:
        warn_changed(f"{owner.__name__}.{name}", "the Celery integration is incomplete")
        return
    setattr(
        owner, name, functools.wraps(original)(lambda *args, **kwargs: wrapper(original, *args, **kwargs))
    )
