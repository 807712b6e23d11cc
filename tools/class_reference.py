"""Generates the Python API reference as Markdown, from docstrings and signatures.

Invariant: the output depends only on the source, not on the Python version. Annotations and defaults
therefore appear as they are written.

Each docstring is complete, for `help()` and editors. A page states once what many of them repeat.
"""

import enum
import importlib
import inspect
import re
from collections.abc import Callable, Iterator
from functools import cached_property
from typing import Any, ForwardRef

import raftcoord
from raftcoord.client.callbacks import signature_of

SECTION = re.compile(r"^(Args|Attributes|Raises|Returns):\n((?: .*\n?|\n)+)", re.MULTILINE)
ENTRY_BEGINS = re.compile(r"^(?= {4}\S)", re.MULTILINE)
ENTRY_NAMES = re.compile(r" {4}[\w*, .]+")
CLIENT_BASE = re.compile(r"\b(?:Async|Sync)ClientBase\b")  # users know only the public subclasses
INTERNAL = re.compile(r"client: Client,|listed: ListedItem,")  # parameters that only raftcoord can supply
OWN = "raftcoord"  # members inherited from other packages, such as `tuple`, are omitted
MODEL = "Lock"  # other classes link to its members and its `fenced` argument instead of repeating them
# Entries that a page's "Common arguments" section replaces. An entry with any other wording is shown.
COMMON_ARGUMENTS = re.compile(
    r"name: (the topic name: )?a str, int, bytes or a tuple of these(; None generates a random name)?\."
    r"|name: the \w+ name\. None generates a random name\."
    r"|client: the client to use; (defaults to|None uses) the current client\."
    r"|client: the Dask client(, needed only for Futures)?\. "
    r"Defaults to the current task's or process's client\."
    r"|address: the replica addresses\. Defaults to those from the plugin or the Dask configuration\."
    r"|(loop|worker): ignored; accepted for compatibility with Dask\."
    r"|skip_invalid: log and skip a (value|message) that cannot be read, instead of raising `WrongType`\."
    r"|timeout: (the )?time limit for the call; None uses the client's (default )?timeout\."
    r"|timeout: (how long to wait; )?None waits indefinitely,( and)? 0 does not wait\."
    r"|on_lost: called (with no|without) arguments (if|for each claim) [\w ]+ lost; it has its own thread\."
    r'|timeout: seconds, a string such as "200ms", or a timedelta\.'
    r"( None waits indefinitely(, and 0 does not wait)?\.)?"
)
# Parameters whose type that section gives, so that a signature needs only their default.
COMMON_TYPES = {
    "name": "Name | None",
    "client": "Client | None",
    "timeout": "Timeout",
    "on_lost": "Callable[[], object] | None",
}
DASK_TYPES = {
    **COMMON_TYPES,
    "name": "Any",
    "address": "str | Iterable[str] | None",
    "asynchronous": "bool | None",
    "callback_timeout": "Timeout",
    "loop": "Any",
    "worker": "Any",
}
# What any Dask call can raise, which its page says once.
DASK_TIMEOUT = re.compile(r"TimeoutError: no replica responded (within `raftcoord.timeout`|in time)\.")
# Entries that say no more than the error reference does, so a link replaces them.
GENERAL_ERRORS = re.compile(
    r"CallTimeout: (the call timed out and had no effect|no replica responded in time)\."
    r"|OutcomeUnknown: the call timed out after it was sent, and may still take effect\."
    r"|QueueClosed: the queue was deleted (while the call was waiting|during the wait)\."
    r"|BarrierBroken: not all parties arrived \(a threading.BrokenBarrierError\)\."
    r"|InconsistentParties: the barrier has a different number of parties \(a ValueError\)\."
    r"|LatchDeleted: the latch was deleted during the wait \(a RuntimeError\)\."
    r"|WrongType: the (value|message) does not match (this handle's )?`type`\."
    r"|MessagesMissed: the topic dropped unread messages\."
    r"|SemaphoreClosed: another handle deleted the semaphore\."
    r"|TopicDeleted: the topic was deleted\."
    r"|ClientClosed: the client is closed\."
    r"|ValueTooLarge: the serialized (value|message) exceeds 1 MiB\."
    r"|NumberOverflow: the sum of two ints does not fit in 64 bits\."
    r"|InconsistentCount: the latch has a different initial count \(a ValueError\)\."
    r"|InconsistentMaxLeases: the semaphore has a different `max_leases`, and has never been configured "
    r"\(a ValueError\)\."
    r"|UnsupportedVersion: the cluster version is too old; run `raftcoord upgrade`\."
)
FENCED = re.compile(r"^- `fenced`: .*(?:\n  .*)+", re.MULTILINE)
# How the result types of the synchronous and the asyncio classes correspond.
COUNTERPARTS = re.compile(r"\b(?:Sync|Async)(?=[A-Z])")


def classes(module: str) -> str:
    """Return the reference for a module's public classes: the client, then the objects, then the rest.

    Exceptions have their own page. A class that `raftcoord` also exports is documented only there.
    """
    kinds = _public_classes(module)
    return "\n\n".join(_class(name, kind, kinds[MODEL]) for name, kind in kinds.items())


def asyncio_classes() -> str:
    """Return which methods of `raftcoord.aio` are awaited, and what else differs from `raftcoord`.

    Members for internal use are omitted.
    """
    rows = ["| Class | Awaited | Not awaited |", "|---|---|---|"]
    different: list[str] = []
    guards: dict[str, list[str]] = {}  # the signatures that share each description
    for name, kind in _public_classes("raftcoord.aio").items():
        blocking = dict(_members(getattr(raftcoord, name)))
        awaited: list[str] = []
        plain: list[str] = []
        for member, value in _members(kind):
            form = _form(member, value).removeprefix("await ")
            if member.startswith("guard"):
                guards.setdefault(_text_of(value), []).append(f"- `{name}.{form}`")
            elif member not in blocking:
                continue
            elif _comparable(form) != _comparable(_form(member, blocking[member])):
                different.append(f"- `{name}.{form}`")
            if form.startswith(f"{member}("):  # not a property
                (awaited if _is_awaited(value) else plain).append(f"`{member}`")
        rows.append(f"| [`{name}`](classes.md#{name.lower()}) | {', '.join(awaited)} | {', '.join(plain)} |")
    parts = ["## Awaited methods", "\n".join(rows), "## Different signatures", "\n".join(different)]
    parts.append("## Guards")
    for text, forms in guards.items():
        parts += ["\n".join(forms), markdown(text)]
    return "\n\n".join(parts)


def _comparable(form: str) -> str:
    """Return a signature without the differences that the asyncio page states as rules."""
    form = COUNTERPARTS.sub("", form).replace("Block[_L]", "Block[Self]")
    return re.sub(r"Generator\[(.+), None]$", r"Iterator[\1]", form)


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


def _class(name: str, kind: type, model: type) -> str:
    parts = [f"## {name}"]
    if not issubclass(kind, enum.Enum) and not INTERNAL.search(form := f"{name}{_parameters(kind)}"):
        parts.append(f"`{form}`")  # users cannot construct the other classes
    text = markdown(kind.__doc__ or "")
    shared = {} if kind is model else {name: _description(name, value) for name, value in _members(model)}
    if shared:
        for fenced in FENCED.findall(markdown(model.__doc__ or "")):
            text = text.replace(fenced, f"- `fenced`: as for [`{MODEL}`](#{MODEL.lower()}).")
    same, sections = [], []
    first_names: dict[Any, str] = {}
    for member, value in _members(kind):
        description = _description(member, value)
        if description == shared.get(member):
            same.append(f"[`{name}.{member}`](#{MODEL.lower()}{member})")
        elif (first := first_names.setdefault(value, member)) != member:
            sections += [f"### {name}.{member}", f"Another name for `{first}`."]
        else:
            sections += [f"### {name}.{member}", description]
    parts += [text, f"As in `{MODEL}`: {', '.join(same)}." if same else "", *sections]
    return "\n\n".join(filter(None, parts))


def _description(name: str, member: Any) -> str:
    return f"`{_form(name, member)}`\n\n{markdown(_text_of(member))}"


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


def _is_awaited(member: Any) -> bool:
    return inspect.iscoroutinefunction(inspect.unwrap(_function_of(member)))


def _form(name: str, member: Any) -> str:
    """Return a member's usage, such as `await get(timeout: Timeout = None) -> T`."""
    function = _function_of(member)
    result = signature_of(function).return_annotation
    if isinstance(member, property | cached_property):
        return f"{name}: {_annotation(result)}"
    called = f"{name}{_parameters(function)}"
    if _is_awaited(member):
        called = f"await {called}"
    return called if result in ("None", None) else f"{called} -> {_annotation(result)}"


def _parameters(function: Callable[..., Any]) -> str:
    """Return the parameter list of a function or class, without `self`.

    A type is omitted if the page's common arguments give it, or if it is just the type of the default.
    """
    parameters = list(signature_of(function).parameters.values())
    if not isinstance(function, type):
        parameters = parameters[1:]
    common = DASK_TYPES if function.__module__.startswith("raftcoord.dask") else COMMON_TYPES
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
        annotation = "" if parameter.annotation is parameter.empty else _annotation(parameter.annotation)
        has_default = parameter.default is not parameter.empty
        if has_default and annotation in (common.get(parameter.name), type(parameter.default).__name__):
            text += f"={_default(parameter.default)}"
        else:
            text += f": {annotation}" if annotation else ""
            text += f" = {_default(parameter.default)}" if has_default else ""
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
        entries = [entry for entry in ENTRY_BEGINS.split(part) if entry]
        if title == "Args":
            parts.append("\n".join(_entry(each) for each in entries if not _matches(COMMON_ARGUMENTS, each)))
            continue
        general = [each for each in entries if title == "Raises" and _matches(GENERAL_ERRORS, each)]
        items = [_entry(each) for each in entries if each not in general and not _matches(DASK_TIMEOUT, each)]
        if general:
            errors = [each.partition(":")[0].strip() for each in general]
            items.append("- " + ", ".join(f"[`{error}`](errors.md#{error.lower()})" for error in errors))
        if items:
            parts.append(f"{title}:\n\n" + "\n".join(items))
    return "\n\n".join(filter(None, parts))


def _matches(pattern: re.Pattern[str], entry: str) -> bool:
    return pattern.fullmatch(" ".join(entry.split())) is not None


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
