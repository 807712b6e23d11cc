"""Decides whether a call blocks or returns an awaitable, on an event loop that has no Dask client to ask.

A Jupyter kernel runs every cell on an event loop, so a running loop does not mean that the caller awaits.
`lock.acquire()` must block in `if lock.acquire():`, and must not in `create_task(lock.acquire())`. Only the
caller's source code tells the two apart.

Invariants:
  1. Outside a cell, a call returns an awaitable, unless a blocking Dask client was used on the same loop.
  2. Otherwise, the use of the result decides. If the use is unclear, a warning says so, and the call blocks
     only in a cell's statement that has no `await`.
"""

from __future__ import annotations

import ast
import asyncio
import enum
import functools
import inspect
import itertools
import linecache
from collections.abc import Mapping
from types import FrameType
from typing import Any, Final
from weakref import WeakSet

from raftcoord.dask.settings import warn_once

SOURCES_CACHED_MAX: Final = 16

_ASYNC: Final = inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR
_TASK_STARTERS: Final = frozenset({"create_task", "ensure_future", "run_until_complete"})  # of any object
# Compared by identity, because Dask has a `gather`, `run`, `wait` and `as_completed` too.
_ASYNCIO_CONSUMERS: Final = (
    *("as_completed", "create_task", "ensure_future", "gather"),
    *("run", "run_coroutine_threadsafe", "shield", "wait", "wait_for"),
)

blocking_loops: Final[WeakSet[asyncio.AbstractEventLoop]] = WeakSet()  # invariant 1


class _Use(enum.Enum):
    """What a caller does with a result."""

    AWAITED = enum.auto()
    PLAIN = enum.auto()  # discards it, or uses it as no awaitable can be used
    RETURNED = enum.auto()
    UNCLEAR = enum.auto()


def wants_awaitable(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the application's current call, on the running `loop`, must return an awaitable."""
    frames, frame = list[FrameType](), inspect.currentframe()
    while frame is not None:  # from the application's innermost frame to the nearest coroutine
        if frames or not frame.f_globals.get("__name__", "").startswith("raftcoord."):
            frames.append(frame)
        if frame.f_code.co_flags & _ASYNC:
            break
        frame = frame.f_back
    # A kernel's coroutine executes each top-level statement. A statement with `await` is a coroutine itself.
    is_cell = frame is not None and any(map(_is_top_level, frames[-2:]))
    if not frames or not (is_cell or loop in blocking_loops):
        return True
    if (use := _use_in(frames)) is not _Use.UNCLEAR:
        return use is _Use.AWAITED
    blocks = is_cell and not _is_top_level(frames[-1]) and not _may_start_task(frames[0])
    warn_once(
        "dask_call_ambiguous",
        "there is no open Dask client, and it is unclear whether a call on this event loop will be awaited, "
        f"so the call {'blocks' if blocks else 'has no effect until it is awaited'}. To choose, create a "
        "Dask Client, with or without asynchronous=True",
    )
    return not blocks


def _is_top_level(frame: FrameType) -> bool:
    return not frame.f_code.co_flags & inspect.CO_OPTIMIZED


def _may_start_task(frame: FrameType) -> bool:
    """Guess from the names in code that has no source, such as a `%time` statement."""
    code = frame.f_code
    return not linecache.getlines(code.co_filename) and not _TASK_STARTERS.isdisjoint(code.co_names)


def _use_in(frames: list[FrameType]) -> _Use:
    """Follow the result of the innermost frame's call through the functions that return it."""
    for frame in frames:
        source = _parse("".join(linecache.getlines(frame.f_code.co_filename)))
        if (node := source.running_node(frame)) is None:
            break
        if (use := source.use_of(node, frame.f_globals)) is not _Use.RETURNED:
            return use
    return _Use.UNCLEAR


class _Source:
    """The syntax tree of a cell or file."""

    def __init__(self, text: str) -> None:
        try:
            nodes = list(ast.walk(ast.parse(text)))
        except (SyntaxError, ValueError):  # the file has changed since it was imported
            nodes = []
        self._parents = {child: node for node in nodes for child in ast.iter_child_nodes(node)}
        self._by_end: dict[tuple[int | None, int | None], list[ast.expr | ast.stmt]] = {}  # outermost first
        for node in nodes:
            if isinstance(node, ast.expr | ast.stmt):
                self._by_end.setdefault((node.end_lineno, node.end_col_offset), []).append(node)

    def running_node(self, frame: FrameType) -> ast.AST | None:
        """Return the innermost node that spans the frame's current instruction."""
        positions = itertools.islice(frame.f_code.co_positions(), frame.f_lasti // 2, None)
        line, end_line, column, end_column = next(positions)
        nodes = reversed(self._by_end.get((end_line, end_column), ()))
        return next((node for node in nodes if _start(node) <= (line or 0, column or 0)), None)

    def use_of(self, node: ast.AST, names: Mapping[str, Any]) -> _Use:
        """Return what the surrounding code does with the value of `node`."""
        match parent := self._parents[node]:
            case ast.Await():
                return _Use.AWAITED
            case ast.Return() | ast.Lambda():
                return _Use.RETURNED
            case ast.Call():
                return _use_as_argument(node, parent, names)
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                later = self._next_mention(name, parent)
                return self.use_of(later, names) if later and type(later.ctx) is ast.Load else _Use.UNCLEAR
            case ast.keyword(arg="coro"):
                return self.use_of(parent, names)
            case ast.IfExp(test=test) if node is not test:
                return self.use_of(parent, names)
            case ast.List() | ast.Tuple() | ast.Starred() | ast.ListComp() | ast.GeneratorExp():
                use = self.use_of(parent, names)  # a loop over the collection may await its items
                return _Use.UNCLEAR if use is _Use.PLAIN else use
            case ast.Compare() | ast.BinOp() | ast.UnaryOp() | ast.Subscript() | ast.FormattedValue():
                return _Use.PLAIN
            case ast.Expr() | ast.If() | ast.IfExp() | ast.While() | ast.Assert() | ast.AugAssign():
                return _Use.PLAIN
            case ast.For() | ast.comprehension() | ast.withitem():
                return _Use.PLAIN
            case ast.BoolOp(values=[*_, last]):
                return self.use_of(parent, names) if node is last else _Use.PLAIN
        return _Use.PLAIN if isinstance(node, ast.stmt) else _Use.UNCLEAR

    def _next_mention(self, name: str, statement: ast.AST) -> ast.Name | None:
        """Return the first mention of a variable in the rest of the statement's block."""
        siblings = list(ast.iter_child_nodes(self._parents[statement]))
        for later in siblings[siblings.index(statement) + 1 :]:
            if found := [each for each in ast.walk(later) if isinstance(each, ast.Name) and each.id == name]:
                return min(found, key=_start)
        return None


_parse: Final = functools.lru_cache(maxsize=SOURCES_CACHED_MAX)(_Source)


def _start(node: ast.expr | ast.stmt) -> tuple[int, int]:
    return node.lineno, node.col_offset


def _use_as_argument(node: ast.AST, call: ast.Call, names: Mapping[str, Any]) -> _Use:
    match call.func:
        case ast.Name(id="print"):
            return _Use.PLAIN
        case ast.Name(id=name) | ast.Attribute(attr=name) if name in _TASK_STARTERS:
            return _Use.AWAITED
        case ast.Name(id=name):
            function = names.get(name)
        case ast.Attribute(ast.Name(id=module), name) if module == "asyncio" or names.get(module) is asyncio:
            function = getattr(asyncio, name, None)
        case _:
            return _Use.UNCLEAR
    if not any(function is getattr(asyncio, each) for each in _ASYNCIO_CONSUMERS):
        return _Use.UNCLEAR
    return (
        _Use.AWAITED if function is asyncio.gather or node is [*call.args, *call.keywords][0] else _Use.PLAIN
    )
