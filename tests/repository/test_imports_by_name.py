"""A bundler such as PyInstaller follows only import statements, so each module loaded by name needs one."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

PACKAGE = Path(__file__).resolve().parents[2] / "raftcoord"
LOADERS = ("resolve_name", "import_module")
# The command line and the test tools, which are not part of a bundled application.
NOT_BUNDLED = ("cli", "testing")
# The modules that pass a variable to a loader, each with the reason why a bundler still finds its subjects.
COMPUTED = {
    "__init__.py": "It imports the module of each public name under `TYPE_CHECKING`.",
    "brokers/internals.py": "It loads only modules of Celery and Dask.",
}


def loaded_by_name(source: str) -> Iterator[str | None]:
    """Yield the module of each call to a loader, or None if it is not a literal."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call) and ast.unparse(node.func).rpartition(".")[2] in LOADERS:
            name = node.args[0] if node.args else None
            yield str(name.value).partition(":")[0] if isinstance(name, ast.Constant) else None


def imported(source: str) -> set[str]:
    """Return the modules that import statements name, including those that never run."""
    nodes = list(ast.walk(ast.parse(source)))
    return {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names} | {
        node.module for node in nodes if isinstance(node, ast.ImportFrom) and node.module
    }


def test_package_names_every_module_that_it_loads_by_name() -> None:
    sources = {file.relative_to(PACKAGE): file.read_text("utf-8") for file in PACKAGE.rglob("*.py")}
    loads = [
        (file.as_posix(), module)
        for file, source in sources.items()
        if file.parts[0] not in NOT_BUNDLED and any(loader in source for loader in LOADERS)
        for module in loaded_by_name(source)
    ]
    assert {file for file, module in loads if module is None} == COMPUTED.keys()
    ours = {module for _, module in loads if module and module.startswith("raftcoord.")}
    assert "raftcoord.objects.client.at_exit" in ours
    assert ours - imported(sources[Path("__init__.py")]) == set(), "import them in raftcoord/__init__.py"


@pytest.mark.parametrize(
    ("source", "module"),
    [
        ('pkgutil.resolve_name("raftcoord.a:b")', "raftcoord.a"),
        ('def f():\n    return import_module("raftcoord.a").b', "raftcoord.a"),
        ('resolve_name(f"raftcoord.{name}")', None),
    ],
)
def test_search_finds_load_by_name(source: str, module: str | None) -> None:
    assert list(loaded_by_name(source)) == [module]
