"""Measures the CPU time of each feature and interface, against the nearest plain form.

Times are medians, in microseconds per call or job: of the client, and of three replicas together.
`entries` counts log entries, and `x` is the ratio to the first row of the family, or to --against.
"""

import argparse
import json
import logging
import os
import re
import signal
import statistics
import subprocess
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

from benchmarks.compare import make_tree
from benchmarks.harness import report
from benchmarks.harness.clusters import RaftcoordCluster, raftcoord_cluster
from benchmarks.harness.figures import Figure, Series
from benchmarks.width import calls, interfaces, jobs
from benchmarks.width.turn import Cost, Family, Turn

SECTION: Final = "width"
BASELINE: Final = "baseline"
FAMILIES: Final = (*jobs.FAMILIES, *calls.FAMILIES, *interfaces.FAMILIES)
_ELECTION_TIMEOUT_MS: Final = 3000  # keeps the leader on a busy machine
_HEADING: Final = (
    f"{'':58}{'client':>10}{'replicas':>10}{'entries':>9}{'x client':>10}{'x replicas':>11}{'x':>7}"
)

Costs = dict[str, list[Cost]]


def select(patterns: Sequence[str]) -> Iterator[Family]:
    """Yield the families with the rows that match, and their baselines. Rows get their full names."""
    for family in FAMILIES:
        rows = {f"{family.name}: {name}": row for name, row in family.rows.items()}
        if names := [name for name in rows if any(re.search(pattern, name) for pattern in patterns)]:
            yield replace(family, rows={name: rows[name] for name in (next(iter(rows)), *names)})


def _show_progress(text: str) -> None:
    if sys.stderr.isatty():
        print(f"\x1b[K{text}", end="\r", file=sys.stderr, flush=True)


def _measure(family: Family, cluster: RaftcoordCluster, options: argparse.Namespace) -> Costs:
    """Run the rows in turns, in alternating order. A row that fails is reported and omitted."""
    costs: Costs = {name: [] for name in family.rows}
    for number in range(options.rounds):
        for name in list(costs)[:: -1 if number % 2 else 1]:
            _show_progress(f"{name}, round {number + 1}/{options.rounds}")
            with tempfile.TemporaryDirectory(dir=options.data_dir) as folder:
                turn = Turn(cluster, Path(folder), family.count, options.scale)
                try:
                    family.rows[name](turn)
                    costs[name].append(turn.cost)
                except Exception as error:  # such as a call that an older package lacks
                    print(f"{name}: failed with {error!r}", flush=True)
                    del costs[name]
    return costs


def _report(name: str, costs: Sequence[Cost], baseline: Sequence[Cost]) -> Figure:
    """Print a row, and return its figure."""

    def median(part: str) -> float:
        return float(statistics.median(getattr(cost, part) for cost in costs))

    def ratio(part: str) -> float:
        pairs = zip(costs, baseline, strict=True)
        return float(statistics.median(getattr(own, part) / getattr(other, part) for own, other in pairs))

    _show_progress("")
    print(
        f"{name:58}{median('client_us'):10,.1f}{median('replicas_us'):10,.1f}{median('entries'):9.2f}"
        f"{ratio('client_us'):10.2f}{ratio('replicas_us'):11.2f}{ratio('total_us'):7.2f}",
        flush=True,
    )
    return Figure(
        name=name,
        unit="µs",
        section=SECTION,
        values=tuple(cost.total_us for cost in costs),
        others={BASELINE: Series(values=tuple(cost.total_us for cost in baseline))},
        details={"costs": [asdict(cost) for cost in costs]},
    )


def _against_plain(families: Sequence[Family], options: argparse.Namespace) -> Iterator[Figure]:
    with raftcoord_cluster(options.data_dir, election_timeout_ms=_ELECTION_TIMEOUT_MS) as cluster:
        for family in families:
            costs = _measure(family, cluster, options)
            if baseline := costs.get(next(iter(family.rows))):
                yield from (_report(name, each, baseline) for name, each in costs.items())
            print()


def _run_tree(tree: Path, options: argparse.Namespace) -> Iterator[tuple[str, Cost]]:
    """Run one round with the package of a tree from `make_tree`."""
    result = tree / "result.json"
    flags = "--rounds=1", f"--scale={options.scale}", f"--data-dir={options.data_dir}", f"--json={result}"
    command = [sys.executable, "-m", "benchmarks.width", *flags, "--", *options.patterns]
    result.unlink(missing_ok=True)
    environment = os.environ | {"PYTHONPATH": str(tree)}
    with subprocess.Popen(command, cwd=tree, env=environment, stdout=subprocess.DEVNULL) as process:
        try:
            process.wait()
        finally:
            process.terminate()  # unlike SIGKILL, this lets an interrupted benchmark clean up
    for figure in json.loads(result.read_text("utf-8"))["figures"]:
        yield figure["name"], Cost(**figure["details"]["costs"][0])


def _against_revision(families: Sequence[Family], options: argparse.Namespace) -> Iterator[Figure]:
    with tempfile.TemporaryDirectory(prefix="width-") as folder:
        old, new = make_tree(Path(folder, "old"), options.against), make_tree(Path(folder, "new"), None)
        costs: dict[Path, Costs] = {old: defaultdict(list), new: defaultdict(list)}
        for number in range(options.rounds):
            for tree in reversed(costs) if number % 2 else costs:
                for name, cost in _run_tree(tree, options):
                    costs[tree][name].append(cost)
    for name in (name for family in families for name in family.rows):
        if len(costs[old][name]) == len(costs[new][name]) == options.rounds:
            yield _report(name, costs[new][name], costs[old][name])
        else:
            side = "old" if len(costs[new][name]) == options.rounds else "new"
            print(f"{name}: failed with the {side} package")


def _parse(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.width", description=__doc__)
    parser.add_argument(
        "patterns", nargs="*", default=[""], metavar="PATTERN", help="regular expressions for row names"
    )
    parser.add_argument("--list", action="store_true", help="print the rows' names, and measure nothing")
    parser.add_argument("--rounds", type=int, default=3, help="turns per row (default %(default)s)")
    parser.add_argument("--scale", type=float, default=1, help="multiplies each row's number of calls")
    parser.add_argument("--against", metavar="REVISION", help="compare each row with a tag or commit")
    parser.add_argument("--data-dir", type=Path, default=report.RESULTS, help="for the replicas' data")
    parser.add_argument("--json", type=Path, help="result file (default: benchmarks/results/width-TIME.json)")
    options = parser.parse_args(arguments)
    if options.rounds < 1 or options.scale <= 0:
        parser.error("--rounds and --scale must be positive")
    for pattern in options.patterns:
        try:
            if not any(select([pattern])):
                parser.error(f"no row matches {pattern!r}; --list prints their names")
        except re.error as error:
            parser.error(f"{pattern!r} is not a regular expression: {error}")
    options.data_dir = options.data_dir.resolve()  # the replicas have another working directory
    return options


def main(arguments: Sequence[str] | None = None) -> int:
    """Return the exit code, which is 1 if a row has failed."""
    options = _parse(arguments)
    families = list(select(options.patterns))
    names = [name for family in families for name in family.rows]
    if options.list:
        print(*names, sep="\n")
        return 0
    options.data_dir.mkdir(parents=True, exist_ok=True)
    print(_HEADING, flush=True)
    figures = list((_against_revision if options.against else _against_plain)(families, options))
    report.save_and_announce(figures, SECTION, options.data_dir, options.json)
    return int(len(figures) < len(names))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # unwind, and stop the replicas
    logging.basicConfig(filename=os.devnull)  # failed jobs are logged, and formatting is part of their cost
    sys.exit(main())
