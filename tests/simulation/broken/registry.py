"""The registry of broken variants, and helpers for writing them."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from typing import Any, Final
from unittest import mock


@dataclass(frozen=True, slots=True)
class Variant:
    """A planted bug. `what` describes it, and the context manager `apply` activates it."""

    name: str
    what: str
    apply: Callable[[], AbstractContextManager[None]]


VARIANTS: Final[dict[str, Variant]] = {}


def variant(make: Callable[[], Iterator[None]]) -> Variant:
    """Register a generator that yields while its bug is active, under its name and docstring."""
    name = make.__name__
    if name in VARIANTS:
        raise ValueError(f"duplicate variant name: {name}")
    made = VARIANTS[name] = Variant(name, (make.__doc__ or "").strip(), contextmanager(make))
    return made


def patched(owner: Any, **new: Any) -> AbstractContextManager[Any]:
    """Patch existing attributes of a class or module for the duration of a block."""
    patcher: AbstractContextManager[Any] = mock.patch.multiple(owner, **new)
    return patcher


class Unsynced:
    """Wraps a file or disk and turns its syncs into no-ops."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __repr__(self) -> str:
        return f"<Unsynced {self._inner!r}>"

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def sync(self) -> None:
        """Do nothing."""

    def sync_directory(self, path: str) -> None:
        """Do nothing."""
