"""The constants of the state machine of the imported raftcoord, which may be any release since 0.7.0.

Budgets, limits and sizes look like tuning constants, but every replica must use the same values. All are
recorded, because a constant that no result depends on is the exception.
"""

import ast
import enum
import importlib
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, Final

PACKAGES: Final = ("raftcoord.machine.", "raftcoord.objects.", "raftcoord.protocol.")
CLIENT_MODULES: Final = ("sanitize", "value_hints", "value_subclasses")  # they only word or convert


def plain_text(value: Any) -> str | None:
    """Return plain data as text that is the same in every process, or None for any other value."""
    if isinstance(value, enum.Enum):
        return plain_text(value.value)
    if value is None or isinstance(value, int | float | str | bytes | range):
        return repr(value)
    if not isinstance(value, tuple | list | frozenset | set | dict):
        return None
    parts = [plain_text(part) for part in (value.items() if isinstance(value, dict) else value)]
    if None in parts:
        return None
    return f"({', '.join(parts if isinstance(value, tuple | list) else sorted(parts))})"


def assigned_names(body: list[ast.stmt]) -> Iterator[str]:
    for statement in body:
        if isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value is not None:
            for target in getattr(statement, "targets", None) or [statement.target]:
                yield from (node.id for node in ast.walk(target) if isinstance(node, ast.Name))


def constants_of(module: ModuleType) -> Iterator[tuple[str, Any]]:
    """Yield the constants that a module defines, and its classes' attributes, such as `Put.stores`."""
    body = ast.parse(Path(module.__file__).read_bytes()).body
    yield from ((name.lstrip("_"), vars(module)[name]) for name in assigned_names(body) if name.isupper())
    for statement in body:
        if isinstance(statement, ast.ClassDef):
            cls = getattr(module, statement.name)
            for name in dir(cls):
                if not name.startswith("_") and not name.endswith("hint"):  # the wording of a client's log
                    yield f"{statement.name}.{name}", getattr(cls, name, NotImplemented)


def constants() -> dict[str, str]:
    """Name each constant by its package, so that it may move. Call this in a new process."""
    for name in ("raftcoord.machine", "raftcoord.objects.kinds"):
        importlib.import_module(name)
    values = defaultdict(set)
    for path, module in list(sys.modules.items()):
        if path.startswith(PACKAGES) and not path.endswith(CLIENT_MODULES):
            package = path.split(".")[2 if path.startswith("raftcoord.objects.") else 1]
            for name, value in constants_of(module):
                if (text := plain_text(value)) is not None:
                    values[f"constant {package} {name}"].add(text)
    return {key: " and ".join(sorted(texts)) for key, texts in sorted(values.items())}
