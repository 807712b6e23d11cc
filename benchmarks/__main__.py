"""`python -m benchmarks [SECTION…]`: choose what to measure, run it, print and save the figures."""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from benchmarks import big_state, failover, page, pauses, plot, report, round_trips, side_by_side, targets
from benchmarks.figures import OWN, Figure
from benchmarks.host import describe_host
from benchmarks.systems.all_systems import SYSTEMS
from benchmarks.systems.system import System

SECTIONS: Final = {
    "sets": "throughput of sets of 256 B from 100 connections",
    "latency": "latency of sets of 256 B from one connection",
    "reads": "throughput of linearizable gets from 100 connections",
    "locks": "latency of lock acquire and release by one client",
    "connections": "throughput of sets from 10 and from 1,000 connections",
    "contention": "throughput of one lock, and of one number, that 10 clients change",
    "queues": "throughput of items that are put and taken, or put and claimed",
    "news": "time until a watcher, or 1, 10 and 100 subscribers, know something",
    "zones": "sets, gets, locks and the failover with 0, 1 and 5 ms for a round trip between the servers",
    "trips": "round trips of each call, to the leader and to the followers",
    "failover": "pause of a writing client when the leader is killed",
    "handover": "pause of a writing client when the leader is asked to stop",
    "restart": "time until three killed replicas with a store of 400 MB serve again",
    "memory": "memory of a small variable",
    "verify": "pause of a writing client while the replicas compare 200,000 variables",
    "backup": "pause of a writing client while 200,000 variables are backed up",
    "members": "pause of a writing client while a replica joins 200,000 variables, and is replaced",
}


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks",
        description="Measure three replicas with fsync on, side by side with what else is installed.",
        epilog="sections: " + "; ".join(f"{name}: {text}" for name, text in SECTIONS.items()),
    )
    parser.add_argument(
        "sections", nargs="*", metavar="SECTION", help="what to measure (default: everything)"
    )
    parser.add_argument("--rounds", type=int, default=5, help="turns of each system (default %(default)s)")
    parser.add_argument("--seconds", type=float, default=1.5, help="measured window (default %(default)s)")
    parser.add_argument(
        "--repetitions",
        type=int,
        help=f"changes of the leader (default {failover.REPETITIONS}), or of what operators do "
        f"(default {pauses.REPETITIONS})",
    )
    parser.add_argument(
        "--variables",
        type=int,
        default=big_state.VARIABLES,
        help="in the stores of backup, verify and members (default %(default)s)",
    )
    parser.add_argument(
        "--against",
        default=",".join(name for name in SYSTEMS if name != OWN),
        help="systems to compare with, with commas (default %(default)s)",
    )
    parser.add_argument(
        "--alone", "--without-etcd", action="store_true", help="measure raftcoord without other systems"
    )
    parser.add_argument("--data-dir", type=Path, default=report.RESULTS, help="folder for the replicas' data")
    parser.add_argument(
        "--json", type=Path, help="file to write (default: benchmarks/results/bench-TIME.json)"
    )
    parser.add_argument("--page", action="store_true", help="write the figures and the plot into the manual")
    options = parser.parse_args()
    if unknown := sorted(set(options.sections) - set(SECTIONS)):
        parser.error(f"unknown section {', '.join(unknown)}; there are {', '.join(SECTIONS)}")
    if unknown := sorted(set(options.against.split(",")) - set(SYSTEMS)):
        parser.error(f"unknown system {', '.join(unknown)}; there are {', '.join(SYSTEMS)}")
    if min(options.rounds, options.repetitions or 1, options.variables) < 1 or options.seconds <= 0:
        parser.error("--rounds, --repetitions, --variables and --seconds must be positive")
    return options


def _systems(options: argparse.Namespace) -> dict[str, System]:
    """Return what is installed of what is to be compared, and raftcoord, by name with the version."""
    chosen = {OWN} if options.alone else {OWN, *options.against.split(",")}
    found = {}
    for name in SYSTEMS:
        version = SYSTEMS[name].version() if name in chosen else None
        if version is not None:
            found[f"{name} {version}".strip()] = SYSTEMS[name]
        elif name in chosen:
            print(f"{name} is left out, because it is not installed: {SYSTEMS[name].package}")
    return found


def _measure(options: argparse.Namespace, systems: Iterable[System], folder: Path) -> list[Figure]:
    sections = set(options.sections or SECTIONS)
    started = time.monotonic()

    def say(text: str) -> None:
        print(f"[{time.monotonic() - started:4.0f} s] {text}", flush=True)

    figures = side_by_side.measure(
        sections, systems=systems, rounds=options.rounds, seconds=options.seconds, folder=folder, say=say
    )
    figures += failover.measure(
        sections, repetitions=options.repetitions or failover.REPETITIONS, folder=folder, say=say
    )
    figures += round_trips.measure(sections, folder=folder, say=say)
    figures += big_state.measure(sections, folder=folder, say=say)
    return figures + pauses.measure(
        sections,
        variables=options.variables,
        repetitions=options.repetitions or pauses.REPETITIONS,
        folder=folder,
        say=say,
    )


def main() -> int:
    # Without this a SIGTERM would leave the clusters' processes behind.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    options = _arguments()
    options.data_dir.mkdir(parents=True, exist_ok=True)
    about = describe_host(options.data_dir)
    if about["file_system"] == "tmpfs":
        print(f"{options.data_dir} is in memory, where fsync costs nothing: choose a disk with --data-dir")
        return 2
    systems = _systems(options)
    with tempfile.TemporaryDirectory(prefix="data-", dir=options.data_dir) as folder:
        figures = _measure(options, systems.values(), Path(folder).resolve())  # servers run elsewhere
    title = (
        f"Fsync on ({about['file_system']}), {about['cores']} cores shared with the load generators, "
        f"Python {about['python']}; {', '.join(systems)}"
    )
    print(report.text(figures, title), "", *targets.verdicts(figures), sep="\n")
    path = report.save_and_announce(figures, "bench", options.data_dir, options.json, systems=list(systems))
    if any(figure.section == "zones" for figure in figures):
        plot.draw(figures, path.with_suffix(".svg"))
        print(f"the plot is in {path.with_suffix('.svg')}")
    if options.page:
        page.write([path])
        print(f"the figures are in {page.PAGE}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
