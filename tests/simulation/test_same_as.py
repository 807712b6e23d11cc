"""`--same-as` accepts a change with no observable effect, and reports the seeds that others alter."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import raftcoord
import simulator

pytestmark = pytest.mark.slow

SEED = 87  # one of the fastest


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Return a repository whose only commit is the current code."""
    for package in raftcoord, simulator:  # including the bytecode caches
        shutil.copytree(Path(package.__file__).parent, tmp_path / package.__name__)
    author = ("-c", "user.name=a test", "-c", "user.email=test@localhost")
    for command in (("init", "-q"), ("add", "*.py"), (*author, "commit", "-qm", "The code")):
        subprocess.run(("git", "-C", str(tmp_path), *command), check=True)
    return tmp_path


def _compare(checkout: Path, revision: str = "HEAD") -> tuple[int, str]:
    command = [
        sys.executable,
        "-m",
        "simulator",
        "--seeds",
        "1",
        "--first-seed",
        str(SEED),
    ]
    environment = {**os.environ, "PYTHONPATH": str(checkout)}
    done = subprocess.run(
        [*command, "--jobs", "1", "--same-as", revision],
        cwd=checkout,
        env=environment,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    return done.returncode, done.stdout


def _replace(checkout: Path, old: str, new: str) -> None:
    """Replace a string in the one file that contains it."""
    (file,) = (file for file in checkout.glob("raftcoord/**/*.py") if old in file.read_text())
    file.write_text(file.read_text().replace(old, new))


def test_same_as_ignores_log_text_but_detects_disk_format_change(checkout: Path) -> None:
    _replace(checkout, "leader_ready term=", "ready_to_lead term=")
    status, text = _compare(checkout)
    assert "every run is the same as at " in text
    assert status == 0
    _replace(checkout, "xb7RcB", "xb7RcC")  # changes the disk format
    status, text = _compare(checkout)
    assert "1 of 1 seeds differ from " in text
    assert f": [{SEED}]" in text
    assert status == 1


def test_same_as_rejects_unknown_git_revision(checkout: Path) -> None:
    status, text = _compare(checkout, "nonsense")
    assert "'nonsense' is not a revision of " in text
    assert status == 2
