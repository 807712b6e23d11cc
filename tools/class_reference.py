"""Generates the Python API reference as Markdown, from docstrings and signatures.

Invariant: the output depends only on the source, not on the Python version. Annotations and defaults
therefore appear as they are written.
"""

from __future__ import annotations

import enum
import importlib
import inspect
import re
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any, ForwardRef

import raftcoord

SECTION = re.compile(r"^(Args|Attributes|Raises|Returns):\n((?: .*\n?|\n)+)", re.MULTILINE)
ENTRY_BEGINS = re.compile(r"^(?= {4}\S)", re.MULTILINE)
ENTRY_NAMES = re.compile(r" {4}[\w*, .]+")
CLIENT_BASE = re.compile(r"\b(?:Async|Sync)ClientBase\b")  # users know only the public subclasses
OWN = "raftcoord"  # members inherited from other packages, such as `tuple`, are omitted


def classes(module: str) -> str:
    """Return the reference for a module's public classes: the client, then the objects, then the rest.

    Exceptions have their own page. A class that `raftcoord` also exports is documented only there.
    """
    return "\n\n".join(_class(name, kind) for name, kind in _public_classes(module).items())


def asyncio_classes() -> str:
    """Return the signatures of the classes in `raftcoord.aio`, showing which members are awaited.

    The descriptions appear only in the `raftcoord` reference. Members for internal use are omitted.
    """
    parts = []
    for name, kind in _public_classes("raftcoord.aio").items():
        forms = [
            _form(member, value)
            for member, value in _members(kind)
            if hasattr(getattr(raftcoord, name), member) or member.startswith("guard")
        ]
        parts.append(f"## {name}\n\n" + "\n".join(f"- `{form}`" for form in forms))
    return "\n\n".join(parts)


def _public_classes(module: str) -> dict[str, type]:
    home = importlib.import_module(module)
    found = {
        name: value
        for name in home.__all__
        if isinstance(value := getattr(home, name), type)
        and not issubclass(value, BaseException)
        and (home is raftcoord or getattr(raftcoord, name, None) is not value)
    }

    def place(name: str) -> tuple[bool, bool, str]:
        is_object = module != "raftcoord.dask" and raftcoord._HOMES[name].startswith("raftcoord.objects.")
        return name != "Client", not is_object, name.lower()

    return {name: found[name] for name in sorted(found, key=place)}


def _class(name: str, kind: type) -> str:
    parts = [f"## {name}"]
    if not issubclass(kind, enum.Enum) and "client: Client," not in (form := f"{name}{_parameters(kind)}"):
        parts.append(f"`{form}`")  # users cannot construct the other classes
    parts.append(markdown(kind.__doc__ or ""))
    for member, value in _members(kind):
        parts += [f"### {name}.{member}", f"`{_form(member, value)}`", markdown(_text_of(value))]
    return "\n\n".join(filter(None, parts))


def _members(kind: type) -> Iterator[tuple[str, Any]]:
    """Yield the documented methods and properties in source order, the class's own before inherited ones."""
    seen = set()
    is_extension = kind.__name__ == "Client"  # list `connect` and `close` first, which are in its base
    for home in reversed(kind.__mro__) if is_extension else kind.__mro__:
        for name, value in vars(home).items():
            if name in seen or name.startswith("_") or not home.__module__.startswith(OWN):
                continue
            seen.add(name)
            if inspect.isfunction(_function_of(value)) and _text_of(value):
                yield name, value


def _function_of(member: Any) -> Any:
    if isinstance(member, cached_property):
        return member.func
    return member.fget if isinstance(member, property) else getattr(member, "__func__", member)


def _text_of(member: Any) -> str:
    return _function_of(member).__doc__ or ""


def _form(name: str, member: Any) -> str:
    """Return a member's usage, such as `await get(timeout: Timeout = None) -> T`."""
    function = _function_of(member)
    result = inspect.signature(function).return_annotation
    if isinstance(member, property | cached_property):
        return f"{name}: {_annotation(result)}"
    called = f"{name}{_parameters(function)}"
    if inspect.iscoroutinefunction(inspect.unwrap(function)):
        called = f"await {called}"
    return called if result in ("None", None) else f"{called} -> {_annotation(result)}"


def _parameters(function: Callable[..., Any]) -> str:
    """Return the parameter list of a function or class, without `self`."""
    parameters = list(inspect.signature(function).parameters.values())
    if not isinstance(function, type):
        parameters = parameters[1:]
    texts = []
    has_star = False
    for parameter in parameters:
        text = parameter.name
        if parameter.kind is parameter.VAR_POSITIONAL:
            text, has_star = f"*{text}", True
        elif parameter.kind is parameter.VAR_KEYWORD:
            text = f"**{text}"
        elif parameter.kind is parameter.KEYWORD_ONLY and not has_star:
            texts.append("*")
            has_star = True
        if parameter.annotation is not parameter.empty:
            text += f": {_annotation(parameter.annotation)}"
        if parameter.default is not parameter.empty:
            text += f" = {_default(parameter.default)}"
        texts.append(text)
    return f"({', '.join(texts)})"


def _annotation(annotation: Any) -> str:
    if isinstance(annotation, ForwardRef):
        annotation = annotation.__forward_arg__
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    return CLIENT_BASE.sub("Client", text)


def _default(value: Any) -> str:
    return value.name if isinstance(value, enum.Enum) else repr(value)


def markdown(docstring: str) -> str:
    """Convert a docstring to Markdown, with sections such as `Args:` as bullet lists."""
    parts = []
    for number, part in enumerate(SECTION.split(inspect.cleandoc(docstring))):
        if number % 3 == 0:
            parts.append(_plain(part).strip())
            continue
        if number % 3 == 1:
            title = part
            continue
        entries = "\n".join(_entry(entry) for entry in ENTRY_BEGINS.split(part) if entry)
        parts.append(entries if title == "Args" else f"{title}:\n\n{entries}")
    return "\n\n".join(filter(None, parts))


def _entry(text: str) -> str:
    """Convert a section entry, such as `    name: description`, to a list item."""
    names, colon, meaning = text.strip("\n").partition(":")
    if not colon or not ENTRY_NAMES.fullmatch(names):
        return f"- {_plain(text.strip())}"
    lines = [line.strip() for line in meaning.splitlines()]
    return f"- `{names.strip()}`: " + _plain("\n  ".join(lines).strip())


def _plain(text: str) -> str:
    """Escape Markdown syntax outside backticks: docstrings are plain text with `code` spans."""
    parts = text.split("`")
    parts[::2] = [re.sub(r"([*<|\[])", r"\\\1", part) for part in parts[::2]]
    return "`".join(parts)
