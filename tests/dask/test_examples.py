"""The Dask examples: each starts its own clusters, survives a leader failover, and prints its results."""

import ast
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
PROGRAMS = sorted(
    file.name for file in EXAMPLES.glob("*.py") if "from dask_setup import" in file.read_text("utf-8")
)


def run_here(program: str, monkeypatch: pytest.MonkeyPatch, *arguments: str) -> object:
    """Run an example in this process until it exits, and return its exit code."""
    monkeypatch.setattr(sys, "argv", [program, *arguments])
    with pytest.raises(SystemExit) as end:
        runpy.run_path(str(EXAMPLES / program), run_name="__main__")
    return end.value.code


@pytest.mark.parametrize("program", PROGRAMS)
def test_dask_example_help_shows_docstring_and_options(
    program: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_here(program, monkeypatch, "--help") == 0
    text = capsys.readouterr().out
    summary = ast.get_docstring(ast.parse((EXAMPLES / program).read_text("utf-8")))
    assert summary is not None
    assert summary in text
    assert "--kill-leader" in text


def test_dask_example_refuses_to_kill_leader_of_external_cluster(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run_here("dask_lock.py", monkeypatch, "--kill-leader", "--raftcoord", "127.0.0.1:1") == 2
    assert "only kills replicas that this example started" in capsys.readouterr().err


def test_dask_example_runs_as_script_with_leader_killed() -> None:
    command = [sys.executable, str(EXAMPLES / "dask_lock.py"), "--kill-leader", "--workers", "1"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
    assert "the leader)" in done.stdout
    assert f"under the lock: {[*range(2, 12)]} and the counter is 11" in done.stdout


@pytest.mark.text
def test_examples_readme_lists_every_dask_example() -> None:
    text = (EXAMPLES / "README.md").read_text("utf-8")
    assert [program for program in PROGRAMS if f"[`{program}`]({program})" not in text] == []
    assert len(PROGRAMS) == 6
