"""`python -m jepsen_tests`: run tests, judge histories, write reports."""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from jepsen_tests.hosts.network import enter
from jepsen_tests.matrix import run_all
from jepsen_tests.nemesis import FAMILIES
from jepsen_tests.planted_bugs import planted_runs
from jepsen_tests.report.page import write_index
from jepsen_tests.run import analyze, run
from jepsen_tests.schedule import OWN_FAMILY
from jepsen_tests.settings import CLIENTS, RAFTCOORD, REPLICAS, Settings
from jepsen_tests.stores import STORES
from jepsen_tests.verdict import INVALID, VALID, Judgement
from jepsen_tests.workloads import WORKLOADS

STORE: Final = Path("jepsen_runs")
# Families that a matrix also has at once.
TOGETHER: Final = ("members+partition+kill", "power+pause", "tokens+kill")


def main(arguments: Sequence[str] | None = None) -> int:
    """Do what the arguments say; return 0 only if every verdict is VALID."""
    options = _parser().parse_args(arguments)
    if options.command == "analyze":
        return _tell_verdict(options.folder, analyze(options.folder))
    if options.command == "matrix":
        return _run_matrix(options)
    if options.command == "planted":
        return 0 if run_all(planted_runs(), options.folder or STORE, _tell, INVALID) else 1
    return _run(options)


def _run(options: argparse.Namespace) -> int:
    settings = Settings(
        workload=options.workload,
        nemesis=tuple(options.nemesis.split(",")) if options.nemesis else (),
        time_limit_s=options.time_limit,
        seed=options.seed,
        rate=options.rate,
        replicas=options.replicas,
        clients=options.clients,
        variant=options.variant,
        store=options.store,
    )
    unknown = set(settings.nemesis) - FAMILIES.keys()
    if unknown:
        print(f"no such family of faults: {', '.join(sorted(unknown))}", file=sys.stderr)
        return 2
    for story in filter(None, (FAMILIES[name].story for name in settings.nemesis)):
        time_limit_s = max(settings.time_limit_s, story.seconds)
        settings = replace(settings, replicas=story.replicas, time_limit_s=time_limit_s)
    with_network = not options.no_network and enter()
    folder = options.folder or STORE / f"{time.strftime('%Y%m%dT%H%M%S')}-{settings.name}"
    judgement = run(settings, folder, with_network=with_network, tell=_tell)
    write_index(folder.parent)
    return _tell_verdict(folder, judgement)


def _run_matrix(options: argparse.Namespace) -> int:
    workloads = options.workloads.split(",") if options.workloads else sorted(WORKLOADS)
    families = options.nemeses.split(",") if options.nemeses else [*_families(), *TOGETHER]
    pairs = [(workload, family) for workload in workloads for family in families]
    if options.diagonal:  # each workload and each family at least once
        count = max(len(workloads), len(families))
        pairs = [(workloads[n % len(workloads)], families[n % len(families)]) for n in range(count)]
    runs = [
        Settings(
            workload=workload,
            nemesis=tuple(family.split("+")),
            time_limit_s=options.time_limit,
            seed=options.seed + number,
            rate=options.rate,
        )
        for number, (workload, family) in enumerate(pairs)
    ]
    return 0 if run_all(runs, options.folder or STORE, _tell) else 1


def _tell(line: str) -> None:
    print(line, flush=True)


def _tell_verdict(folder: Path, judgement: Judgement) -> int:
    for problem in judgement.problems:
        _tell(f"{problem.what}: {problem.text}")
    for doubt in judgement.doubts:
        _tell(f"doubt: {doubt}")
    for name, said in judgement.judges.items():
        _tell(f"{name}: {said}")
    _tell(f"{judgement.verdict}: {len(judgement.calls)} calls, {len(judgement.faults)} faults: {folder}")
    return 0 if judgement.verdict == VALID else 1


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m jepsen_tests", description=main.__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    one = commands.add_parser("run", help="one workload under some families of faults")
    one.add_argument("--workload", choices=sorted(WORKLOADS), required=True)
    one.add_argument("--nemesis", default="", help=f"separated by commas: {', '.join(_families())}")
    one.add_argument("--time-limit", type=float, default=60.0, help="in seconds")
    one.add_argument("--seed", type=int, default=1, help="of the schedule")
    one.add_argument("--rate", type=float, default=300.0, help="calls per second")
    one.add_argument("--replicas", type=int, default=REPLICAS, help="of the cluster at first")
    one.add_argument("--clients", type=int, default=CLIENTS, help="client processes")
    one.add_argument("--variant", default="", help="a mistake to plant, of tests/simulation/broken")
    one.add_argument("--store", default=RAFTCOORD, choices=(RAFTCOORD, *STORES), help="what to test")
    one.add_argument("--no-network", action="store_true", help="only faults of processes, on loopback")
    one.add_argument("--folder", type=Path, help="where to put the results")
    matrix = commands.add_parser("matrix", help="each workload under each family of faults")
    matrix.add_argument("--workloads", default="", help="separated by commas; all if not given")
    matrix.add_argument("--nemeses", default="", help="likewise; kill+partition is a combination")
    matrix.add_argument("--diagonal", action="store_true", help="only so many pairs that each is in one")
    matrix.add_argument("--time-limit", type=float, default=60.0, help="of each run, in seconds")
    matrix.add_argument("--seed", type=int, default=1, help="of the first run; the others count on")
    matrix.add_argument("--rate", type=float, default=300.0, help="calls per second")
    matrix.add_argument("--folder", type=Path, help="where to put the results")
    planted = commands.add_parser("planted", help="replicas with planted mistakes, which must be caught")
    planted.add_argument("--folder", type=Path, help="where to put the results")
    again = commands.add_parser("analyze", help="judge the history of a run again")
    again.add_argument("folder", type=Path)
    return parser


def _families() -> list[str]:
    return [name for name in FAMILIES if name != OWN_FAMILY]


if __name__ == "__main__":
    sys.exit(main())
