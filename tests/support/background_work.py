"""Finds the package's background work in its source text."""

import ast
import functools
import re
from pathlib import Path
from typing import NamedTuple

PACKAGE = Path(__file__).resolve().parents[2] / "raftcoord"
_MAY_START_WORK = re.compile(  # parsing the other files would take seconds
    r"_task\b|ensure_future|_threadsafe|asyncio\.Task\(|submit|background|bridge\.start|runtime\.tasks"
)
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class Function(NamedTuple):
    """A function, named like `client/core.py:Core.start`, and the calls that it makes itself."""

    name: str
    node: ast.AST
    calls: list[ast.Call]


def functions_in(file, source):
    """Yield the functions of a module, and the module itself. A lambda belongs to the code around it."""

    def visit(node, path):
        calls, pending = [], list(ast.iter_child_nodes(node))
        while pending:
            child = pending.pop()
            if isinstance(child, (*_FUNCTIONS, ast.ClassDef)):
                yield from visit(child, [*path, child.name])
                continue
            pending += ast.iter_child_nodes(child)
            if isinstance(child, ast.Call):
                calls.append(child)
        yield Function(f"{file}:{'.'.join(path)}", node, calls)

    return visit(ast.parse(source), [])


@functools.cache
def production_functions():
    """Return the functions of every file that may start background work, outside the test tools."""
    files = {path.relative_to(PACKAGE).as_posix(): path for path in sorted(PACKAGE.rglob("*.py"))}
    return [
        function
        for file, path in files.items()
        if not file.startswith(("testing/", "simulator/"))
        and _MAY_START_WORK.search(source := path.read_text("utf-8"))
        for function in functions_in(file, source)
    ]


def last_name(node):
    """Return `c` for the expressions `a.b.c` and `c`, and "" for any other."""
    return getattr(node, "attr", None) or getattr(node, "id", "")


def restarts(function):
    return "restarts" in map(last_name, getattr(function.node, "decorator_list", ()))


def lasting_work():
    """Return the functions that promise to outlive an exception: they restart, or report it and go on."""
    return {
        function.name
        for function in production_functions()
        if not function.name.startswith("runtime/tasks.py")
        and (
            restarts(function)
            or {last_name(call.func) for call in function.calls} & {"report_unexpected", "surviving"}
        )
    }
