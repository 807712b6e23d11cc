"""The registry of broken variants, and helpers for writing them."""

import functools
import inspect
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final
from unittest import mock


@dataclass(frozen=True, slots=True)
class Variant:
    """A planted bug. `what` describes it, and the context manager `apply` activates it."""

    name: str
    what: str
    apply: Callable[[], AbstractContextManager[None]]


VARIANTS: Final[dict[str, Variant]] = {}
MISFIT_ERRORS: Final = (AttributeError, NameError, TypeError)  # raised by a patch that the code has outgrown
_PATCH_ERRORS: Final = (*MISFIT_ERRORS, LookupError, ValueError)  # the same, if raised in the patch itself
misfits: Final[list[str]] = []  # the tracebacks of such errors


def variant(make: Callable[[], Iterator[None]]) -> Variant:
    """Register a generator that yields while its bug is active, under its name and docstring."""
    name = make.__name__
    if name in VARIANTS:
        raise ValueError(f"duplicate variant name: {name}")
    made = VARIANTS[name] = Variant(name, (make.__doc__ or "").strip(), contextmanager(make))
    return made


def patched(owner: Any, **new: Any) -> AbstractContextManager[Any]:
    """Patch existing attributes of a class or module for the duration of a block."""
    watched = {name: _watched(value) for name, value in new.items()}
    patcher: AbstractContextManager[Any] = mock.patch.multiple(owner, **watched)
    return patcher


def _watched(patch: Any) -> Any:
    """Make a patch report its own errors in `misfits`, since the code under test may handle them."""
    if isinstance(patch, property):
        return patch.getter(_watched(patch.fget))
    if not inspect.isfunction(patch):
        return patch

    def call(*args: Any, **kwargs: Any) -> Any:
        with _reporting_misfits():
            return patch(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        with _reporting_misfits():
            return await patch(*args, **kwargs)

    return functools.wraps(patch)(call_async if inspect.iscoroutinefunction(patch) else call)


@contextmanager
def _reporting_misfits() -> Iterator[None]:
    try:
        yield
    except _PATCH_ERRORS as error:
        if Path(traceback.extract_tb(error.__traceback__)[-1].filename).parent == Path(__file__).parent:
            misfits.append("".join(traceback.format_exception(error)))
        raise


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
