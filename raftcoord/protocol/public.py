"""Gives public classes their documented module name.

Pickles, Celery's stored errors and tracebacks name a class by its `__module__`. With the documented name
there, stored data does not depend on the layout of the package.
"""

from collections.abc import Callable
from typing import TypeVar

_Class = TypeVar("_Class", bound=type)


def public(module: str) -> Callable[[_Class], _Class]:
    """Return a class decorator that sets `__module__` to `module`, which must export the class."""

    def decorate(cls: _Class) -> _Class:
        cls.__module__ = module
        return cls

    return decorate
