"""The command-line options that the queue and PostgreSQL benchmarks share."""

import argparse
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any

from benchmarks import page
from benchmarks.harness import report
from benchmarks.harness.figures import Figure
from benchmarks.harness.host import file_system


def make_parser(module: str, description: str, *, has_table: bool = True) -> argparse.ArgumentParser:
    """Return a parser with the options for a run's data and results."""
    parser = argparse.ArgumentParser(
        prog=f"python -m {module}",
        description=description,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    parser.add_argument("--data-dir", type=Path, default=report.RESULTS, help="for the servers' data")
    parser.add_argument("--json", type=Path, help="result file")
    parser.set_defaults(page=False)
    if has_table:
        parser.add_argument("--page", action="store_true", help="update the table in the manual")
    return parser


def add_workloads(
    parser: argparse.ArgumentParser, names: Collection[str], *, seconds: float, jobs: int
) -> None:
    """Add the options that select workloads and their size."""
    parser.add_argument("--only", nargs="+", choices=names, default=list(names), help="workloads")
    parser.add_argument("--rounds", type=int, default=5, help="rounds per contender")
    parser.add_argument("--seconds", type=float, default=seconds, help="measurement window")
    parser.add_argument("--jobs", type=int, default=jobs, help="the backlog, and the most jobs per round")


def parse(parser: argparse.ArgumentParser, arguments: Sequence[str] | None) -> argparse.Namespace:
    """Parse and check the options, and create the data directory."""
    options = parser.parse_args(arguments)
    for name in ("rounds", "seconds", "jobs"):
        if getattr(options, name, 1) <= 0:
            parser.error(f"--{name} must be positive")
    if options.page and options.only != parser.get_default("only"):
        parser.error("--page replaces the whole table, so it cannot be combined with --only")
    options.data_dir = options.data_dir.resolve()  # the servers have another working directory
    options.data_dir.mkdir(parents=True, exist_ok=True)
    if options.page and file_system(options.data_dir) == "tmpfs":
        parser.error(f"{options.data_dir} is on tmpfs, where fsync is free. Choose a disk with --data-dir")
    return options


def publish(figures: Sequence[Figure], section: str, options: argparse.Namespace, **about: Any) -> None:
    """Save the figures, and update the manual if --page was given."""
    path = report.save_and_announce(figures, section, options.data_dir, options.json, **about)
    if options.page:
        page.write([path])
