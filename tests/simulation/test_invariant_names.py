"""Every invariant that a checker names is documented, and every documented invariant is checked."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

import raftcoord
from simulator.checks.invariants import INVARIANTS

pytestmark = pytest.mark.slow

PACKAGE = Path(raftcoord.__file__).parent
SOURCES = PACKAGE.parent / "simulator", PACKAGE / "testing" / "world", PACKAGE / "testing" / "raft_checks"

FAILURES = ("Violation", "caller.fail", "self.fail")


def named(source: str) -> Iterator[str]:
    """Yield the invariants that source code reports as violated, as in `Violation("…", …)`."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call) and ast.unparse(node.func) in FAILURES:
            match node.args[0]:
                case ast.Constant(str(name)):
                    yield name


def test_checked_invariants_match_documented_invariants() -> None:
    files = [file for directory in SOURCES for file in directory.rglob("*.py")]
    found = {name for file in files for name in named(file.read_text("utf-8"))}
    assert found == set(INVARIANTS)


def test_invariant_scanner_finds_names_in_violation_calls() -> None:
    source = 'raise Violation("a", text)\ncaller.fail("b", text)\nhost.fail(Violation(name, "c"))'
    assert list(named(source)) == ["a", "b"]
