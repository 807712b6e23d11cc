"""Comparison of this checkout with another git revision (`--same-as`), or with itself (`--twice`).

A refactoring must leave every run unchanged. The hash of a run covers the content and timing of the replicas'
messages, disk writes and responses. It does not cover module names or log text.

Invariants:
  1. The checkout is never modified, and the other revision's code runs only in subprocesses.
"""

import io
import os
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Generator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

CHECKOUT: Final = Path(__file__).parents[1]

# This script runs with another revision, so it depends on as little of the code as possible. Revisions up to
# 0.16.0 have the simulator inside the package.
_PROGRAM: Final = """
import os, sys
directory, jobs, *seeds = sys.argv[1:]
sys.path.insert(0, directory)
if os.path.isfile(os.path.join(directory, "simulator", "batch.py")):
    from simulator.batch import run_batch
else:
    from raftcoord.simulator.batch import run_batch
for result in run_batch(map(int, seeds), jobs=int(jobs) or None):
    print(result.seed, result.hash, flush=True)
"""


def _git(*arguments: str) -> bytes:
    """Run git in the checkout and return its output. Raises ValueError with git's error message."""
    completed = subprocess.run(("git", "-C", str(CHECKOUT), *arguments), capture_output=True)
    if completed.returncode:
        raise ValueError(completed.stderr.decode(errors="replace").strip())
    return completed.stdout


def commit_of(revision: str) -> str:
    """Resolve a revision to a commit hash. Raises ValueError if it does not exist."""
    try:
        return _git("rev-parse", "--verify", "--end-of-options", f"{revision}^{{commit}}").decode().strip()
    except ValueError as error:
        raise ValueError(f"{revision!r} is not a revision of {CHECKOUT}: {error}") from error


def _hashes(directory: str, seeds: Sequence[int], jobs: int | None) -> Generator[tuple[int, int], None, None]:
    """Run seeds with the code in `directory`, and yield (seed, hash) in any order."""
    command = [sys.executable, "-c", _PROGRAM, directory, str(jobs or 0), *map(str, seeds)]
    salted = {**os.environ, "PYTHONHASHSEED": "random"}  # no run may depend on the order of a set
    with subprocess.Popen(command, cwd=directory, env=salted, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            for line in process.stdout:
                seed, run_hash = map(int, line.split())
                yield seed, run_hash
        except BaseException:
            process.terminate()
            raise
    if process.returncode:
        raise ValueError(f"the simulation in {directory} failed")


def find_unrepeatable(hashes: Mapping[int, int], jobs: int | None = None) -> list[int]:
    """Run seeds again in a new interpreter, in reverse order, and return the seeds whose hash changes."""
    with closing(_hashes(str(CHECKOUT), [*reversed([*hashes])], jobs)) as runs:
        return sorted(seed for seed, run_hash in runs if run_hash != hashes[seed])


def compare(
    commit: str, seeds: Sequence[int], jobs: int | None = None
) -> Generator[tuple[int, bool] | None, None, None]:
    """Run seeds at `commit`, then in the working tree.

    Yields None for each run at the commit, to report progress. Then yields (seed, whether the hashes match)
    for each run in the working tree.

    Raises:
        ValueError: the commit has no simulation, or its simulation fails to run.
    """
    with tempfile.TemporaryDirectory(prefix="raftcoord-") as directory:
        sources = _git("ls-tree", "--name-only", commit, "raftcoord", "simulator").decode().split()
        archive = _git("archive", "--format=zip", commit, *sources)
        with zipfile.ZipFile(io.BytesIO(archive)) as files:
            files.extractall(directory)
        before: dict[int, int] = {}
        with closing(_hashes(directory, seeds, jobs)) as runs:
            for seed, run_hash in runs:
                before[seed] = run_hash
                yield None
        with closing(_hashes(str(CHECKOUT), seeds, jobs)) as runs:
            for seed, run_hash in runs:
                yield seed, run_hash == before[seed]
