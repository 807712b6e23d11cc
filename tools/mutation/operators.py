"""Mutation operators, which produce text replacements. Nothing is executed here.

The operators imitate refactoring mistakes: an off-by-one boundary, a dropped condition or statement, two
confused names. Mutations that any test would catch, such as an undefined name, are skipped. So are log
messages, `__repr__`, module constants and errors for impossible cases.

Neither mutmut (3.10) nor cosmic-ray (8.9) removes a statement, swaps two, or confuses two names of one type.

Invariants:
  1. The same source always yields the same mutations in the same order.
  2. A mutation is inside the body of its function, never in the signature, decorators or docstring.
"""

import ast
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Final, TypeAlias

from mutation.effects import may_swap

AnyFunction: TypeAlias = ast.FunctionDef | ast.AsyncFunctionDef

BOUNDARIES: Final = {ast.Lt: ("<", "<="), ast.LtE: ("<=", "<"), ast.Gt: (">", ">="), ast.GtE: (">=", ">")}
OPPOSITES: Final = {
    ast.Eq: ("==", "!="),
    ast.NotEq: ("!=", "=="),
    ast.Is: ("is", "is not"),
    ast.IsNot: ("is not", "is"),
    ast.In: ("in", "not in"),
    ast.NotIn: ("not in", "in"),
}
MISTAKEN_CALLS: Final = {
    "min": "max",
    "max": "min",
    "any": "all",
    "all": "any",
    "popleft": "pop",
    "append": "appendleft",
    "appendleft": "append",
}
COPIES: Final = frozenset({"list", "dict", "set", "tuple", "sorted", "reversed", "bytes"})
REMOVABLE: Final = (ast.AugAssign, ast.Delete, ast.Raise, ast.Continue, ast.Break)
UNIT_MIN: Final = 1000  # constants this large convert units, so off-by-one is not a plausible mistake
LOGGERS: Final = frozenset({"logger", "logging"})


@dataclass(frozen=True, slots=True)
class Change:
    """Replaces the bytes from `start` to `end` with `new`. `lines` spans the enclosing statement."""

    kind: str
    start: int
    end: int
    new: bytes
    lines: tuple[int, int]


class Source:
    """The contents of a source file, with the byte offsets of its AST nodes."""

    def __init__(self, text: bytes) -> None:
        self.text = text
        self.line_starts = [0]
        for line in text.splitlines(keepends=True):
            self.line_starts.append(self.line_starts[-1] + len(line))

    def span(self, node: ast.expr | ast.stmt | ast.keyword) -> tuple[int, int]:
        """Return the start and end of a node as byte offsets."""
        assert node.end_lineno is not None
        assert node.end_col_offset is not None
        first, last = self.line_starts[node.lineno - 1], self.line_starts[node.end_lineno - 1]
        return first + node.col_offset, last + node.end_col_offset

    def of(self, node: ast.expr | ast.stmt | ast.keyword) -> bytes:
        """Return the source text of a node."""
        start, end = self.span(node)
        return self.text[start:end]


Types: TypeAlias = Mapping[str, str]  # `name` or `self.name` -> annotation, both as source text


def types_in(function: AnyFunction, owner: ast.ClassDef | None) -> Types:
    """Return the types of the function's parameters and, where evident, of its class's attributes."""
    types = _parameters(function)
    if owner is None:
        return types
    for node in owner.body:
        if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name):
            types[f"self.{node.target.id}"] = ast.unparse(node.annotation)
        if not isinstance(node, ast.FunctionDef) or node.name != "__init__":
            continue
        given = _parameters(node)
        for statement in node.body:
            if isinstance(statement, ast.AnnAssign):
                types[ast.unparse(statement.target)] = ast.unparse(statement.annotation)
            elif isinstance(statement, ast.Assign) and len(statement.targets) == 1:
                name, value = ast.unparse(statement.targets[0]), statement.value
                if isinstance(value, ast.Constant) and value.value is not None:
                    types[name] = type(value.value).__name__
                elif isinstance(value, ast.Name) and value.id in given:
                    types[name] = given[value.id]
    return types


def _parameters(function: AnyFunction) -> dict[str, str]:
    arguments = function.args
    every = (*arguments.posonlyargs, *arguments.args, *arguments.kwonlyargs)
    return {each.arg: ast.unparse(each.annotation) for each in every if each.annotation is not None}


class Changes:
    """Enumerates the mutations of one function."""

    def __init__(self, source: Source, function: AnyFunction, owner: ast.ClassDef | None = None) -> None:
        self._source = source
        self._function = function
        self._types = types_in(function, owner)
        self._bound = {each.arg for each in ast.walk(function.args) if isinstance(each, ast.arg)}
        self._lines = (0, 0)

    def all(self) -> list[Change]:
        """Return all mutations, in source order."""
        body = self._function.body
        return list(self._in_block(body[1:] if _is_text(body[0]) else body))

    def _change(self, kind: str, start: int, end: int, new: bytes) -> Change:
        return Change(kind, start, end, new, self._lines)

    def _replaced(self, kind: str, node: ast.expr | ast.stmt, new: bytes) -> Change:
        return self._change(kind, *self._source.span(node), new)

    # Statements

    def _in_block(self, block: Sequence[ast.stmt]) -> Iterator[Change]:
        for statement in block:
            if _is_log(statement) or (isinstance(statement, ast.If) and _only_logs(statement)):
                continue
            inner = [part for part in ast.iter_child_nodes(statement) if isinstance(part, ast.stmt)]
            end = inner[0].lineno - 1 if inner else statement.end_lineno or statement.lineno
            self._lines = (statement.lineno, max(statement.lineno, end))
            yield from self._whole(statement, is_last=statement is self._function.body[-1])
            for part in _expressions(statement):
                yield from self._in_expression(part)
            for name in ("body", "orelse", "finalbody"):
                yield from self._in_block(getattr(statement, name, []))
            for handler in getattr(statement, "handlers", []):
                yield from self._in_block(handler.body)
            for case in getattr(statement, "cases", []):
                yield from self._in_block(case.body)
            self._bound |= _names(statement, ast.Store)
        yield from self._swapped(block)

    def _whole(self, statement: ast.stmt, *, is_last: bool) -> Iterator[Change]:
        if self._is_removable(statement, is_last):
            yield self._replaced("statement removed", statement, b"pass")
        if isinstance(statement, ast.If):
            yield self._replaced("condition dropped", statement.test, b"True")
            yield self._replaced("branch dropped", statement.test, b"False")
        elif isinstance(statement, ast.While) and not isinstance(statement.test, ast.Constant):
            jumps = (ast.Break, ast.Continue)
            if not any(isinstance(node, jumps) for node in ast.walk(statement)) and not statement.orelse:
                start, _ = self._source.span(statement)
                yield self._change("loop made a condition", start, start + len(b"while"), b"if")
        elif isinstance(statement, ast.For) and ast.unparse(statement.target) != "_":
            for kind, part in (("only the first", b"[:1]"), ("all but the first", b"[1:]")):
                new = b"list(" + self._source.of(statement.iter) + b")" + part
                yield self._replaced(kind, statement.iter, new)
        elif isinstance(statement, ast.Assign):
            yield from self._without_a_part(statement)
        elif isinstance(statement, ast.AugAssign) and isinstance(statement.op, ast.Add | ast.Sub):
            (_, start), (end, _) = self._source.span(statement.target), self._source.span(statement.value)
            new = b" -= " if isinstance(statement.op, ast.Add) else b" += "
            yield self._change("sign", start, end, new)

    def _without_a_part(self, statement: ast.Assign) -> Iterator[Change]:
        """Drop one target from a tuple assignment such as `a, self.b = 1, 2`."""
        match statement:
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)) if len(targets) == len(values):
                for index, target in enumerate(targets):
                    if not (
                        isinstance(target, ast.Attribute | ast.Subscript)
                        or _names(target, ast.Store) <= self._bound
                    ):
                        continue  # any test would catch the undefined local
                    sides = (
                        b", ".join(self._source.of(part) for part in parts[:index] + parts[index + 1 :])
                        for parts in (targets, values)
                    )
                    yield self._replaced("part of an assignment dropped", statement, b" = ".join(sides))

    def _is_removable(self, statement: ast.stmt, is_last: bool) -> bool:
        if isinstance(statement, ast.Expr):
            return isinstance(statement.value, ast.Call | ast.Await)
        if isinstance(statement, ast.Assign):
            # Keep the first binding of a local: any test would catch the undefined name.
            return all(isinstance(target, ast.Attribute | ast.Subscript) for target in statement.targets) or (
                _names(statement, ast.Store) <= self._bound
            )
        if isinstance(statement, ast.Return):
            return not is_last
        if isinstance(statement, ast.Raise) and "AssertionError" in ast.unparse(statement):
            return False  # marks an impossible case
        return isinstance(statement, REMOVABLE)

    def _swapped(self, block: Sequence[ast.stmt]) -> Iterator[Change]:
        simple = (ast.Expr, ast.Assign, ast.AugAssign, ast.Delete)
        for first, second in pairwise(block if self._function.name != "__init__" else ()):
            if not (isinstance(first, simple) and isinstance(second, simple)):
                continue
            if not (isinstance(first, ast.Expr) or isinstance(second, ast.Expr)):
                continue  # the order of two assignments matters only through their names
            if _is_log(first) or _is_log(second) or _names(first, ast.Store) & _names(second, ast.Load):
                continue
            if may_swap(first, second):
                continue
            self._lines = (first.lineno, second.end_lineno or second.lineno)
            (start, middle), (middle_end, end) = self._source.span(first), self._source.span(second)
            between = self._source.text[middle:middle_end]
            new = self._source.of(second) + between + self._source.of(first)
            yield self._change("order of statements", start, end, new)

    # Expressions

    def _in_expression(self, expression: ast.expr) -> Iterator[Change]:
        pending: list[ast.AST] = [expression]
        while pending:
            node = pending.pop()
            if isinstance(node, ast.Lambda):
                pending.append(node.body)  # skip its parameters
                continue
            if isinstance(node, ast.JoinedStr):
                continue
            if isinstance(node, ast.expr):
                yield from self._of_node(node)
            pending.extend(reversed(list(ast.iter_child_nodes(node))))

    def _of_node(self, node: ast.expr) -> Iterator[Change]:
        match node:
            case ast.Compare():
                yield from self._comparison(node)
            case ast.BoolOp():
                yield from self._condition(node)
            case ast.IfExp():
                yield self._replaced("condition dropped", node.test, b"True")
                yield self._replaced("branch dropped", node.test, b"False")
            case ast.UnaryOp(op=ast.Not()):
                yield self._replaced("negation dropped", node, b"(" + self._source.of(node.operand) + b")")
            case ast.Constant(value=bool() as value):
                yield self._replaced("constant", node, str(not value).encode())
            case ast.Constant(value=int() as value) if value >= UNIT_MIN:
                yield self._replaced("constant", node, b"1")
            case ast.Constant(value=int() as value):
                yield self._replaced("constant", node, str(value + 1).encode())
                if value > 0:
                    yield self._replaced("constant", node, str(value - 1).encode())
            case ast.BinOp(op=ast.Add() | ast.Sub()):
                old, new = (b"+", b"-") if isinstance(node.op, ast.Add) else (b"-", b"+")
                yield from self._operator("sign", node.left, node.right, old, new)
            case ast.Call():
                yield from self._call(node)
            case ast.Name(ctx=ast.Load()) | ast.Attribute(ctx=ast.Load(), value=ast.Name(id="self")):
                yield from self._other_name(node)

    def _operator(
        self, kind: str, left: ast.expr, right: ast.expr, old: bytes, new: bytes
    ) -> Iterator[Change]:
        start, end = self._source.span(left)[1], self._source.span(right)[0]
        place = self._source.text.find(old, start, end)
        if place >= 0:
            yield self._change(kind, place, place + len(old), new)

    def _comparison(self, node: ast.Compare) -> Iterator[Change]:
        operands = [node.left, *node.comparators]
        for operator, (left, right) in zip(node.ops, pairwise(operands), strict=True):
            kind = "boundary" if type(operator) in BOUNDARIES else "comparison"
            old, new = (BOUNDARIES if kind == "boundary" else OPPOSITES)[type(operator)]
            yield from self._operator(kind, left, right, old.encode(), new.encode())

    def _condition(self, node: ast.BoolOp) -> Iterator[Change]:
        loose = (ast.BoolOp, ast.IfExp, ast.Lambda, ast.NamedExpr)
        parts = [
            b"(" + self._source.of(value) + b")" if isinstance(value, loose) else self._source.of(value)
            for value in node.values
        ]
        old, new = (b" and ", b" or ") if isinstance(node.op, ast.And) else (b" or ", b" and ")
        yield self._replaced("and/or", node, b"(" + new.join(parts) + b")")
        for index in range(len(parts)):
            rest = old.join(parts[:index] + parts[index + 1 :])
            yield self._replaced("part of a condition dropped", node, rest)

    def _call(self, node: ast.Call) -> Iterator[Change]:
        function = node.func
        name = function.id if isinstance(function, ast.Name) else getattr(function, "attr", "")
        _, name_end = self._source.span(function)
        if name in MISTAKEN_CALLS:
            new = MISTAKEN_CALLS[name].encode()
            yield self._change("wrong call", name_end - len(name), name_end, new)
        match node:
            case ast.Call(ast.Name(), [ast.GeneratorExp() | ast.Starred()]):
                pass
            case ast.Call(ast.Name(name), [copied], []) if name in COPIES:
                yield self._replaced("copy dropped", node, b"(" + self._source.of(copied) + b")")
        values = [*node.args, *(keyword.value for keyword in node.keywords if keyword.arg)]
        for left, right in pairwise(values):
            if _is_plain(left) and _is_plain(right) and self._type(left) == self._type(right):
                (start, middle), (middle_end, end) = self._source.span(left), self._source.span(right)
                between = self._source.text[middle:middle_end]
                new = self._source.of(right) + between + self._source.of(left)
                yield self._change("arguments swapped", start, end, new)

    def _type(self, node: ast.expr) -> str | None:
        return self._types.get(ast.unparse(node))

    def _other_name(self, node: ast.expr) -> Iterator[Change]:
        """Replace a name with the next name of the same type, cyclically, so that each is used."""
        text, kind = ast.unparse(node), self._type(node)
        alike = sorted(
            name
            for name, other in self._types.items()
            if other == kind and name.startswith("self.") == text.startswith("self.")
        )
        if kind is not None and len(alike) > 1:
            other = alike[(alike.index(text) + 1) % len(alike)]
            yield self._replaced("wrong name", node, other.encode())


def _expressions(statement: ast.stmt) -> Iterator[ast.expr]:
    """Yield the expressions that a statement evaluates itself, excluding its nested statements."""
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return
    for part in ast.iter_child_nodes(statement):
        if isinstance(part, ast.expr) and part is not getattr(statement, "annotation", None):
            yield part
        elif isinstance(part, ast.withitem):
            yield part.context_expr


def _is_text(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant)


def _is_log(statement: ast.stmt) -> bool:
    """Whether the statement is a logging call. Tests should not pin log messages."""
    if not (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call)):
        return False
    function = statement.value.func
    return isinstance(function, ast.Attribute) and ast.unparse(function.value) in LOGGERS


def _only_logs(statement: ast.If) -> bool:
    return not statement.orelse and all(map(_is_log, statement.body))


def _is_plain(node: ast.expr) -> bool:
    return isinstance(node, ast.Name | ast.Attribute)


def _names(node: ast.AST, context: type[ast.expr_context]) -> set[str]:
    return {
        each.id for each in ast.walk(node) if isinstance(each, ast.Name) and isinstance(each.ctx, context)
    }
