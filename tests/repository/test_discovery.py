"""Tests that discover their subjects find all of them.

Many tests iterate over a registry or a glob, and would keep passing if a subject dropped out of it. Each test
here compares such a list with an independent source, mostly the files themselves.
`test_machine_actions.py` does the same for the random operations of the property tests.
"""

import re
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import click
import pytest

from raftcoord.cli.app import cli
from raftcoord.http_api.routes import ROUTES
from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.protocol.operation import Operation
from simulator import kinds as simulated
from tests.compatibility import frozen_schema, stored_logs

pytestmark = pytest.mark.text

ROOT = Path(__file__).resolve().parents[2]
NOT_GUIDES = ("internals", "reference")  # their samples are mostly excerpts
SAMPLE = re.compile(r"^((?:<!-- .+ -->\n+)*) *```(?:python|console)\b", re.MULTILINE)
TEST_FUNCTION = re.compile(r"^(async )?def test_", re.MULTILINE)


def modules_in(package: str) -> list[ModuleType]:
    """Import every module under a package directory."""
    files = sorted((ROOT / package).rglob("[!_]*.py"))
    assert files, package
    return [import_module(".".join(file.relative_to(ROOT).with_suffix("").parts)) for file in files]


def defined_in(package: str) -> list[Any]:
    return [value for module in modules_in(package) for value in vars(module).values()]


def commands_under(command: click.Command) -> Iterator[click.Command]:
    yield command
    for subcommand in getattr(command, "commands", {}).values():
        yield from commands_under(subcommand)


@pytest.fixture(scope="module")
def operations() -> set[type[Operation[Any]]]:
    """The operations with a tag, in every module of the packages that define operations."""
    values = defined_in("raftcoord/objects") + defined_in("raftcoord/protocol")
    classes = {one for one in values if isinstance(one, type) and issubclass(one, Operation)}
    return {operation for operation in classes if operation.__struct_config__.tag is not None}


@pytest.fixture(scope="module")
def collected() -> set[str]:
    """The parameters of the tests that run pages and examples."""
    paths = "tests/manual", "tests/integration/test_client_manual.py", "tests/dask/test_examples.py"
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", *paths]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return set(re.findall(r"::\w+\[(.+)\]$", done.stdout, re.MULTILINE))


def test_frozen_schema_finds_every_operation(operations: set[type[Operation[Any]]]) -> None:
    assert set(frozen_schema.operations().values()) == operations > Machine(KINDS).requests


def test_themes_of_recorded_logs_match_module_paths(operations: set[type[Operation[Any]]]) -> None:
    words = {word for theme in stored_logs.THEMES for word in theme.split()}
    assert {kind.name for kind in KINDS} <= words
    assert words | {"sessions"} <= {part for one in operations for part in one.__module__.split(".")}


def test_route_table_has_every_route() -> None:
    classes = (one for one in defined_in("raftcoord/http_api/routes") if isinstance(one, type))
    assert set(ROUTES) == {one for one in classes if isinstance(vars(one).get("path"), str)}


def test_command_tree_has_every_command() -> None:
    defined = {one for one in defined_in("raftcoord/cli/commands") if isinstance(one, click.Command)}
    assert defined
    assert defined <= set(commands_under(cli))


def test_simulator_registers_every_kind_and_call() -> None:
    modules = modules_in("simulator/kinds")
    kinds = [module.KIND for module in modules if hasattr(module, "KIND")]
    assert sorted(map(id, kinds)) == sorted(map(id, simulated.KINDS))
    calls = [call for module in modules for call in getattr(module, "CALLS", ())]
    calls += [call for kind in kinds for theme in kind.themes for call in theme.calls]
    assert {call.name for call in calls} == simulated.CALLS.keys()


def test_every_guide_with_samples_is_run(collected: set[str]) -> None:
    guides = [page.relative_to(ROOT) for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md"))]
    with_samples = {
        page.as_posix()
        for page in guides
        if not set(page.parts) & set(NOT_GUIDES)
        if any("not run: " not in notes for notes in SAMPLE.findall((ROOT / page).read_text("utf-8")))
    }
    assert "docs/getting-started/quickstart.md" in with_samples
    assert with_samples - collected - {f"docs/primitives/{name}" for name in collected} == set()


def test_every_example_script_is_run(collected: set[str]) -> None:
    scripts = {file.name for file in (ROOT / "examples").glob("*.py")}
    assert scripts - collected == {"dask_setup.py"}  # the other Dask examples import it


def test_every_file_that_defines_tests_is_collected_or_run_by_a_test() -> None:
    files = [file for file in (ROOT / "tests").rglob("*.py") if not file.name.startswith("test_")]
    uncollected = [file for file in files if TEST_FUNCTION.search(file.read_text("utf-8"))]
    assert ROOT / "tests/chaos/failing.py" in uncollected
    for file in uncollected:
        assert any(file.stem in test.read_text("utf-8") for test in file.parent.glob("test_*.py")), file
