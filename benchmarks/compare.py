"""`python -m benchmarks.compare REVISION [GROUP…]`: compares the working tree's package with a revision's.

Nothing is measured here: each turn runs one round of an ordinary benchmark command, with `--alone`.

Invariants:
  1. Only the package differs. Both sides run from a temporary copy, with the working tree's benchmarks, and
     this interpreter and its dependencies. A side's clients, workers and replicas all use its package.
  2. The two turns of a round are adjacent, and the side that goes first alternates.
"""

import argparse
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from benchmarks.harness import report
from benchmarks.harness.figures import OWN, Figure, Series

ROOT: Final = Path(__file__).resolve().parents[1]
GROUPS: Final = {
    "production": "benchmarks production --seconds 1 --no-calibration",
    "pubsub": "benchmarks pubsub --seconds 1",
    "fanout": "benchmarks fanout --seconds 1",
    "jobs": "benchmarks.tasks.queues",
    "slow-sync": "benchmarks slow-sync --seconds 1",
    "dask": "benchmarks.dask topics",
    "celery": "benchmarks.tasks.speed --tasks 400",
    "failover": "benchmarks failover --session-ttls 10s",
}
SPEED_MIN: Final = 0.97  # relative to the revision; timings cannot resolve a smaller loss


def make_tree(tree: Path, revision: str | None) -> Path:
    """Fill `tree` with the benchmarks and the package of `revision`, or of the working tree if it is None."""
    shutil.copytree(ROOT / "benchmarks", tree / "benchmarks", ignore=shutil.ignore_patterns("results"))
    if revision is None:
        shutil.copytree(ROOT / OWN, tree / OWN, ignore=shutil.ignore_patterns("__pycache__"))
    else:
        archive = subprocess.run(["git", "-C", ROOT, "archive", revision, OWN], stdout=subprocess.PIPE)
        if archive.returncode:
            sys.exit(f"Cannot read the package at {revision!r}. Name a tag or commit of this repository.")
        subprocess.run(["tar", "-x", "-C", tree], input=archive.stdout, check=True)
    return tree


def run_turn(tree: Path, command: str, data_dir: Path) -> list[Figure]:
    """Run one round of a benchmark command in a tree from `make_tree`, and return its figures."""
    result = tree / "result.json"
    options = "--alone", "--rounds=1", f"--data-dir={data_dir}", f"--json={result}"
    with subprocess.Popen(
        [sys.executable, "-m", *command.split(), *options],
        cwd=tree,
        env=os.environ | {"PYTHONPATH": str(tree)},
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        try:
            output, _ = process.communicate()
        finally:
            process.terminate()  # unlike SIGKILL, this lets an interrupted benchmark clean up
    if process.returncode:
        sys.exit(f"{output}`python -m {command}` failed with the {tree.name} package; see its output above.")
    return [Figure.from_map(saved) for saved in json.loads(result.read_text("utf-8"))["figures"]]


def _compare(group: str, new: Path, old: Path, options: argparse.Namespace) -> list[Figure]:
    turns: dict[Path, list[list[Figure]]] = {old: [], new: []}
    for number in range(options.rounds):
        for tree in reversed(turns) if number % 2 else turns:
            began = time.monotonic()
            turns[tree].append(run_turn(tree, GROUPS[group], options.data_dir.resolve()))
            elapsed_s = time.monotonic() - began
            print(f"{group}, round {number + 1}/{options.rounds}, {tree.name}: {elapsed_s:.0f} s", flush=True)
    return [
        replace(
            figure,
            section=f"compare-{group}",  # keeps these figures out of the manual's tables
            values=tuple(turn[index].value for turn in turns[new]),
            others={options.revision: Series(values=tuple(turn[index].value for turn in turns[old]))},
            details={},
        )
        for index, figure in enumerate(turns[new][0])
    ]


def verdict(figure: Figure) -> str:
    """Return a line with the working tree's relative speed. Above 1 is better, for rates and for times."""
    [(revision, old)] = figure.others.items()
    speeds = [ratio if figure.unit == "/s" else 1 / ratio for ratio in figure.ratios(revision)]
    speed = statistics.median(speeds)
    mark = "" if speed >= SPEED_MIN else "SLOWER" if max(speeds) < 1 else "unclear"
    change = " -> ".join(report.number(value, figure.unit) for value in (old.value, figure.value))
    return f"{mark:8}{speed:5.2f} ({min(speeds):.2f}–{max(speeds):.2f})  {figure.name}: {change}"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.compare",
        description="Compare the working tree's speed with a revision's, in alternating turns.",
    )
    parser.add_argument("revision", metavar="REVISION", help="a tag or commit, such as the previous release")
    parser.add_argument("groups", nargs="*", metavar="GROUP", help=f"{', '.join(GROUPS)} (default: all)")
    parser.add_argument("--rounds", type=int, default=3, help="rounds per group (default %(default)s)")
    parser.add_argument("--data-dir", type=Path, default=report.RESULTS, help="for the replicas' data")
    parser.add_argument(
        "--json", type=Path, help="result file (default: benchmarks/results/compare-TIME.json)"
    )
    options = parser.parse_args(arguments)
    if unknown := sorted(set(options.groups) - set(GROUPS)):
        parser.error(f"unknown group {', '.join(unknown)}; choose from {', '.join(GROUPS)}")
    if options.rounds < 1:
        parser.error("--rounds must be positive")
    figures = []
    with tempfile.TemporaryDirectory(prefix="compare-") as folder:
        old, new = make_tree(Path(folder, "old"), options.revision), make_tree(Path(folder, "new"), None)
        print(f"Speed relative to {options.revision}: median (range) of the rounds. Above 1 is better.")
        for group in options.groups or GROUPS:
            compared = _compare(group, new, old, options)
            print(*map(verdict, compared), "", sep="\n", flush=True)
            figures += compared
    report.save_and_announce(figures, "compare", options.data_dir, options.json)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # unwind, and stop the turn
    main()
