"""Gives public classes their documented module name.

Pickles, Celery's stored errors and tracebacks name a class by its `__module__`. With the documented name
there, stored data does not depend on the layout of the package.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import ForwardRef, TypeVar

_Class = TypeVar("_Class", bound=type)


def public(module: str) -> Callable[[_Class], _Class]:
    """Return a class decorator that sets `__module__` to `module`, which must export the class."""

    def decorate(cls: _Class) -> _Class:
        _bind_annotations(cls)
        cls.__module__ = module
        return cls

    return decorate


def _bind_annotations(cls: type) -> None:
    """Bind string annotations to the defining module.

    `typing.get_type_hints`, pydantic and msgspec would otherwise resolve them in the public module and fail.
    """
    annotations = cls.__annotations__
    for name, annotation in annotations.items():
        source = annotation.__forward_arg__ if isinstance(annotation, ForwardRef) else annotation
        if isinstance(source, str):
            annotations[name] = ForwardRef(source, module=cls.__module__, is_class=True)
