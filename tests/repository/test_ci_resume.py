"""`.ci/run --resume` skips a stage only if it has passed on the same inputs."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux runs .ci/run")

# Stands in for the stages' work. It runs the commands in $DURING, whose status is the stage's result.
MAKE = '#!/bin/sh\neval "${DURING:-true}"\n'


@pytest.fixture
def ci(tmp_path, monkeypatch):
    """Return a function that runs `.ci/run` in a small repository, and returns its seed and results."""
    monkeypatch.chdir(tmp_path)
    for name in ".ci", "bin", "raftcoord":
        Path(name).mkdir()
    shutil.copy(ROOT / ".ci/run", ".ci")
    Path(".ci/programs.sh").write_text("declare -A PACKAGES=()\nneed() { :; }\n")
    Path(".gitignore").write_text("build\n")
    Path("raftcoord/code.py").write_text("")
    Path("bin/make").write_text(MAKE)
    Path("bin/make").chmod(0o755)
    subprocess.run(["git", "init", "--quiet"], check=True)
    commit()

    def run(*options, during="", stages=("docs", "go", "compatible"), **variables):
        path = f"{tmp_path / 'bin'}:{os.environ['PATH']}"
        environment = {**os.environ, "PATH": path, "PYTHON": sys.executable, "DURING": during, **variables}
        command = ["bash", ".ci/run", *options, *stages]
        done = subprocess.run(command, env=environment, capture_output=True, text=True)
        seed, *lines, _ = done.stdout.splitlines()
        results = [line.split()[1] for line in lines[-len(stages) :]]
        assert done.returncode == ("FAILED" in results)
        return seed, results

    return run


def commit():
    subprocess.run(["git", "add", "--all"], check=True)
    author = "-c", "user.name=test", "-c", "user.email=test@example.org", "-c", "commit.gpgsign=false"
    subprocess.run(["git", *author, "commit", "--quiet", "--message", "change"], check=True)


def test_resume_repeats_the_stages_that_read_a_changed_file(ci):
    seed, _ = ci()
    assert ci("--resume") == (seed, ["skipped", "skipped", "ok"])
    Path("page.md").write_text("new")
    commit()
    assert ci("--resume") == (seed, ["ok", "skipped", "ok"])
    Path("raftcoord/code.py").write_text("uncommitted")
    assert ci("--resume") == (seed, ["ok", "ok", "ok"])
    commit()
    assert ci("--resume")[0] != seed


@pytest.mark.parametrize("variable", ["PYTEST_ADDOPTS", "TEST_ARGS", "SAMPLE_SEED", "MAKEFLAGS", "GOFLAGS"])
def test_resume_does_not_count_a_narrowed_run_as_a_full_pass(ci, variable):
    assert ci(stages=["test"], **{variable: "narrowed"})[1] == ["ok"]
    assert ci("--resume", stages=["test"], during="false")[1] == ["FAILED"]


def test_resume_repeats_typescript_for_its_own_readme_but_not_for_the_manual(ci):
    ci(stages=["typescript"])
    for directory, result in (".", "skipped"), ("docs/guide", "skipped"), ("clients/typescript", "ok"):
        Path(directory).mkdir(parents=True, exist_ok=True)
        Path(directory, "README.md").write_text("new")
        assert ci("--resume", stages=["typescript"])[1] == [result]


def test_resume_trusts_neither_a_pass_before_a_failure_nor_a_pass_during_an_edit(ci):
    ci()
    assert ci(during="false")[1] == ["FAILED"] * 3
    assert ci("--resume", during="echo edit >> raftcoord/code.py")[1] == ["ok"] * 3
    Path("raftcoord/code.py").write_text("")
    assert ci("--resume")[1] == ["ok"] * 3
