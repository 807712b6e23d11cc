"""Replaces Celery's functions where it has no hook."""

import functools
from collections.abc import Callable
from typing import Any, Final

from raftcoord.client.process.logs import warn_changed


@functools.cache
def wrap(owner: Any, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a function once. `wrapper` receives the original as its first argument."""
    if (original := getattr(owner, name, None)) is None:
        warn_changed(f"{owner.__name__}.{name}", "the Celery integration is incomplete")
        return
    setattr(
        owner, name, functools.wraps(original)(lambda *args, **kwargs: wrapper(original, *args, **kwargs))
    )


class OnDemand:
    """Patches that a worker installs once its process uses our broker, or our backend.

    The settings at startup cannot decide this, because signal handlers and bootsteps may still change them.
    """

    def __init__(self) -> None:
        self._is_needed = False
        self._install: Callable[[], None] | None = None

    @property
    def is_installed(self) -> bool:
        return self._is_needed and self._install is not None

    def provide(self, install: Callable[[], None]) -> None:
        """Call `install` as soon as the patches are needed."""
        was_provided, self._install = self._install is not None, install
        if self._is_needed and not was_provided:
            install()

    def require(self) -> None:
        """Install the patches as soon as this process has a worker."""
        was_needed, self._is_needed = self._is_needed, True
        if self._install is not None and not was_needed:
            self._install()


broker_patches: Final = OnDemand()
backend_patches: Final = OnDemand()
