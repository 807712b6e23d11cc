"""Warns if a library has changed an internal name on which a guarantee silently depends."""

import contextlib
import functools
import importlib
from collections.abc import Iterator
from types import CodeType
from typing import Any

from raftcoord.client.process.logs import warn_changed
from raftcoord.fork_guard import importing


@functools.cache
def check_names(effect: str, *expected: str) -> None:
    """Check each "MODULE SCOPE NAME…": the class or function SCOPE must exist, and use every NAME.

    This reads the module's own code, because monitoring tools replace the functions with wrappers.
    """
    for module, scope, *names in map(str.split, expected):
        try:
            with importing():
                loader: Any = importlib.import_module(module).__loader__
        except ImportError:
            warn_changed(module, effect)
            continue
        with contextlib.suppress(AttributeError, ImportError, OSError):  # a frozen application has no code
            for name in sorted({scope, *names}.difference(_names_in(loader.get_code(module), scope))):
                warn_changed(f"{module}:{name}", effect)


def _names_in(code: CodeType, scope: str) -> Iterator[str]:
    if f"{code.co_qualname}.".startswith(f"{scope}."):
        yield from (scope, *code.co_names, *code.co_varnames, *code.co_cellvars, *code.co_freevars)
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _names_in(inner, scope)
