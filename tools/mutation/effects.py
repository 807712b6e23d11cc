"""Static read/write analysis: two statements that do not conflict can be swapped without any effect.

The analysis ignores aliasing, and assumes that a method named like a container method modifies only its
receiver.
"""

import ast
from collections.abc import Iterator, Sequence
from typing import Final, TypeAlias

Places: TypeAlias = "frozenset[str]"  # dotted names

_CHANGING: Final = frozenset(
    {"add", "append", "appendleft", "clear", "discard", "extend", "extendleft", "insert", "pop", "popleft"}
    | {"remove", "update"}
)
_READING: Final = frozenset({"get", "items", "keys", "now", "now_ms", "values"})
_PURE: Final = frozenset(
    {"bool", "bytes", "deque", "dict", "float", "int", "isinstance", "len", "list", "max", "min", "range"}
    | {"reversed", "set", "sorted", "str", "sum", "tuple", "type"}
)
_WAITS: Final = (ast.Await, ast.Yield, ast.YieldFrom, ast.NamedExpr, ast.Lambda)


class _Unknown(Exception):
    """The effects of the statement cannot be determined statically."""


def may_swap(first: ast.stmt, second: ast.stmt) -> bool:
    """Whether the two statements are known to commute."""
    try:
        (reads, writes), (other_reads, other_writes) = _effects(first), _effects(second)
    except _Unknown:
        return False
    return not (_overlap(writes, other_reads | other_writes) or _overlap(other_writes, reads))


def _overlap(some: Places, others: Places) -> bool:
    return any(
        f"{one}.".startswith(f"{two}.") or f"{two}.".startswith(f"{one}.") for one in some for two in others
    )


def _effects(statement: ast.stmt) -> tuple[Places, Places]:
    match statement:
        case ast.Assign(targets=targets, value=value):
            return _of_targets(targets, [value])
        case ast.AugAssign(target=target, value=value):
            return _of_targets([target], [value])
        case ast.Delete(targets=targets):
            return _of_targets(targets, [])
        case ast.Expr(ast.Call(ast.Attribute(value=changed, attr=method), arguments, [])) if (
            method in _CHANGING
        ):
            return _of_targets([changed], arguments)
    raise _Unknown


def _of_targets(targets: Sequence[ast.expr], values: Sequence[ast.expr]) -> tuple[Places, Places]:
    reads, writes = {place for value in values for place in _read(value)}, set[str]()
    for target in targets:
        parts = target.elts if isinstance(target, ast.Tuple) else [target]
        for part in parts:
            changed = part
            while isinstance(changed, ast.Subscript):
                reads.update(_read(changed.slice))
                changed = changed.value
            writes.add(_place(changed))
    return frozenset(reads), frozenset(writes)


def _place(node: ast.expr) -> str:
    inner = node
    while isinstance(inner, ast.Attribute):
        inner = inner.value
    if not isinstance(inner, ast.Name):
        raise _Unknown
    return ast.unparse(node)


def _read(node: ast.AST) -> Iterator[str]:
    if isinstance(node, _WAITS):
        raise _Unknown
    if isinstance(node, ast.Name | ast.Attribute):
        yield _place(node)
        return
    if isinstance(node, ast.Call):
        function = node.func
        if isinstance(function, ast.Attribute) and function.attr in _READING:
            yield from _read(function.value)
        elif not (isinstance(function, ast.Name) and function.id in _PURE):
            raise _Unknown
        parts: list[ast.AST] = [*node.args, *node.keywords]
    else:
        parts = list(ast.iter_child_nodes(node))
    for part in parts:
        yield from _read(part)
