"""Lets a constructor that takes its count first, as in Dask, be called with a name and a keyword count."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any


def accepts_name_first(constructor: Callable[..., None]) -> Callable[..., None]:
    """Decorate `__init__(self, count, name, …)`, so that `Semaphore("db", max_leases=5)` works too."""
    count = constructor.__code__.co_varnames[1]

    @functools.wraps(constructor)
    def init(self: object, *args: Any, **options: Any) -> None:
        if count in options and args and isinstance(args[0], str | bytes | tuple):
            args = (options.pop(count), *args)
        constructor(self, *args, **options)

    return init
