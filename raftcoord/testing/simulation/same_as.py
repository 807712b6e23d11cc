"""Compares the runs of seeds in this checkout with those of another revision.

A change that should not be noticed outside must leave every run the same. The hash of a run covers what
replicas send, write to their disks and answer, and when; but no names of modules, and no texts of logs.

Invariants:
  1. The checkout is not changed, and code of the revision runs only in processes of its own.
"""

from __future__ import annotations

import io
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Generator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Final

import raftcoord

CHECKOUT: Final = Path(raftcoord.__file__).parents[1]

# It must run with the code of any revision, so it uses as little of that as possible.
_PROGRAM: Final = """
import sys
folder, jobs, *seeds = sys.argv[1:]
sys.path.insert(0, folder)
from raftcoord.testing.simulation.batch import run_batch
for result in run_batch(map(int, seeds), jobs=int(jobs) or None):
    print(result.seed, result.hash, flush=True)
"""


def _git(*arguments: str) -> bytes:
    """Return what git prints. Raises ValueError with its complaint."""
    completed = subprocess.run(("git", "-C", str(CHECKOUT), *arguments), capture_output=True)
    if completed.returncode:
        raise ValueError(completed.stderr.decode(errors="replace").strip())
    return completed.stdout


def commit_of(revision: str) -> str:
    """Return the commit that a revision names. Raises ValueError if there is none."""
    try:
        return _git("rev-parse", "--verify", "--end-of-options", f"{revision}^{{commit}}").decode().strip()
    except ValueError as error:
        raise ValueError(f"{revision!r} is no revision of {CHECKOUT}: {error}") from error


def _hashes(directory: str, seeds: Sequence[int], jobs: int | None) -> Generator[tuple[int, int], None, None]:
    """Run seeds with the code in a folder; yield each with the hash of its run, in any order."""
    command = [sys.executable, "-c", _PROGRAM, directory, str(jobs or 0), *map(str, seeds)]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            for line in process.stdout:
                seed, run_hash = map(int, line.split())
                yield seed, run_hash
        except BaseException:
            process.terminate()
            raise
    if process.returncode:
        raise ValueError(f"the simulation in {directory} has failed")


def compare(
    commit: str, seeds: Sequence[int], jobs: int | None = None
) -> Generator[tuple[int, bool] | None, None, None]:
    """Run seeds at a commit, then in the checkout as it is now.

    Yields None for each run at the commit; then each seed, and whether both of its runs were the same.

    Raises:
        ValueError: the commit has no simulation, or it cannot run.
    """
    with tempfile.TemporaryDirectory(prefix="raftcoord-") as directory:
        archive = _git("archive", "--format=zip", commit, "raftcoord")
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
