"""Runs a list of tests sequentially, and adds a row to a summary table after each."""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict
from pathlib import Path
from statistics import median
from typing import Any, Final, TypeAlias

from benchmarks.harness.host import describe_host
from jepsen_tests.report.page import write_index
from jepsen_tests.run import RESULTS
from jepsen_tests.settings import Settings
from jepsen_tests.verdict import VALID
from raftcoord import __version__

TABLE: Final = "matrix.md"
SUMMARY: Final = "matrix.json"  # describes the directory's last matrix, once that has finished
_HEAD: Final = (
    "| Workload | Nemeses | Verdict | Operations | Faults | Median outage | Worst outage |\n"
    "|---|---|---|---:|---:|---:|---:|"
)

Results: TypeAlias = dict[str, Any]


def run_matrix(
    runs: Sequence[Settings], runs_dir: Path, report_progress: Callable[[str], None], command: str
) -> bool:
    """Like `run_all`, and also write the summary from which `report/manual.py` publishes the results.

    Args:
        command: the command that repeats this matrix.
    """
    (runs_dir / SUMMARY).unlink(missing_ok=True)  # an interrupted matrix must not publish its predecessor
    date, started_at = time.strftime("%Y-%m-%d"), time.monotonic()
    directories, is_valid = run_all(runs, runs_dir, report_progress)
    summary = {
        "command": command,
        "date": date,
        "duration_s": round(time.monotonic() - started_at),
        "version": __version__,
        "host": describe_host(Path(tempfile.gettempdir())),  # where the data directories were
        "runs": [
            {"name": directory.name, "settings": asdict(settings)}
            for directory, settings in zip(directories, runs, strict=True)
        ],
    }
    (runs_dir / SUMMARY).write_text(json.dumps(summary, indent=1) + "\n", encoding="utf-8")
    return is_valid


def run_all(
    runs: Sequence[Settings], runs_dir: Path, report_progress: Callable[[str], None], expected: str = VALID
) -> tuple[list[Path], bool]:
    """Run each test in its own process. Return the directories, and whether all verdicts are `expected`.

    The table is also written to `matrix.md`, and `index.html` links to the reports.
    """
    runs_dir.mkdir(parents=True, exist_ok=True)
    report_progress(_HEAD)
    directories: list[Path] = []
    finished: list[tuple[Settings, Results]] = []
    for settings in runs:
        directories.append(runs_dir / f"{time.strftime('%Y%m%dT%H%M%S')}-{settings.name}")
        arguments = settings.command.split()[1:]
        with (runs_dir / "output.log").open("ab") as log:
            subprocess.run(
                [sys.executable, *arguments, "--folder", str(directories[-1])],
                stdout=log,
                stderr=log,
                env=os.environ,
            )
        finished.append((settings, read_results(directories[-1])))
        report_progress(_row(*finished[-1]))
        (runs_dir / TABLE).write_text(table(finished) + "\n", encoding="utf-8")
        write_index(runs_dir)
    calls = sum(results.get("operations", 0) for _, results in finished)
    matching = [results["verdict"] for _, results in finished].count(expected)
    report_progress(
        f"{matching} of {len(runs)} runs are {expected}; "
        f"{calls:,} calls were checked: {runs_dir / 'index.html'}"
    )
    return directories, matching == len(runs)


def read_results(directory: Path) -> Results:
    """Return a run's results. The verdict of a run that did not finish is "no result"."""
    path = directory / RESULTS
    return {"verdict": "no result", **(json.loads(path.read_text(encoding="utf-8")) if path.exists() else {})}


def table(runs: Iterable[tuple[Settings, Results]]) -> str:
    """Return a Markdown table with one row per run."""
    return "\n".join([_HEAD, *(_row(settings, results) for settings, results in runs)])


def _row(settings: Settings, results: Results) -> str:
    outages = _outages(results.get("faults", ()))
    cells = [
        f"`{settings.workload}`",
        ", ".join(f"`{name}`" for name in settings.nemesis)
        + f" ({settings.variant})" * bool(settings.variant),
        results["verdict"],
    ]
    cells += [f"{results.get('operations', 0):,}", str(len(outages))]
    cells += [f"{median(outages):.2f} s", f"{max(outages):.2f} s"] if outages else ["", ""]
    return f"| {' | '.join(cells)} |"


def _outages(faults: Iterable[dict[str, Any]]) -> list[float]:
    """Return the outage in seconds after each fault, except client faults."""
    return [fault["outage_s"] for fault in faults if not fault["name"].startswith("clients")]
