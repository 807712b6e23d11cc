"""Code that runs in an application's process follows invariant 1 of `raftcoord/fork_guard.py`.

`tests/integration/test_fork_during_import.py` finds the imports that other libraries run for a client.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

PACKAGE = Path(__file__).resolve().parents[2] / "raftcoord"
# These run only in raftcoord's own processes, or in a test's main thread.
OWN_PROCESSES = ("cli/", "http_api/", "server/", "simulator/", "testing/", "runtime/posix/process.py")
EXEMPT = (*OWN_PROCESSES, "fork_guard.py", "runtime/threads.py")  # the last one's function runs as it loads
LOADERS = ("import_module", "resolve_name")
MAY_MATCH = re.compile(rf"^ +(from \S+ )?import |register_at_fork|{'|'.join(LOADERS)}", re.MULTILINE)


def unguarded(node: ast.AST, *, is_late: bool = False) -> Iterator[int]:
    """Yield the line of each import in a function but outside `importing`, and of each pre-fork handler."""
    if isinstance(node, ast.With) and any("importing(" in ast.unparse(item) for item in node.items):
        return
    if isinstance(node, ast.Import | ast.ImportFrom) and is_late:
        yield node.lineno
    if isinstance(node, ast.Call):
        name = getattr(node.func, "attr", getattr(node.func, "id", ""))
        is_handler = name == "register_at_fork" and any(each.arg == "before" for each in node.keywords)
        if is_handler or (is_late and name in LOADERS):
            yield node.lineno
    is_late |= isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    for child in ast.iter_child_nodes(node):
        yield from unguarded(child, is_late=is_late)


def test_every_import_inside_a_function_delays_forks() -> None:
    sources = {
        file.relative_to(PACKAGE).as_posix(): file.read_text("utf-8") for file in PACKAGE.rglob("*.py")
    }
    trees = {
        name: ast.parse(source)
        for name, source in sources.items()
        if not name.startswith(EXEMPT) and "windows" not in name and MAY_MATCH.search(source)
    }
    assert {"objects/client/handle.py", "sync/client.py"} <= trees.keys()
    assert [f"{name}:{line}" for name, tree in trees.items() for line in unguarded(tree)] == []


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("import a\ndef f():\n    with importing():\n        import b", []),
        ("def f():\n    if x:\n        import a", [3]),
        ("class A:\n    async def f():\n        with lock:\n            from a import b", [4]),
        ("def f():\n    pkgutil.resolve_name('a:b')", [2]),
        ("os.register_at_fork(after_in_child=f)\nos.register_at_fork(before=f)", [2]),
    ],
)
def test_search_finds_unguarded_import_and_fork_handler(source: str, lines: list[int]) -> None:
    assert list(unguarded(ast.parse(source))) == lines
