"""Runs a list of tests sequentially, and adds a row to a summary table after each."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from statistics import median
from typing import Any, Final

from jepsen_tests.report.page import write_index
from jepsen_tests.settings import Settings
from jepsen_tests.verdict import VALID

TABLE: Final = "matrix.md"
_HEAD: Final = (
    "| workload | nemeses | verdict | calls | faults injected | median outage | worst outage |",
    "|---|---|---|---:|---:|---:|---:|",
)


def run_all(
    runs: Sequence[Settings], runs_dir: Path, report_progress: Callable[[str], None], expected: str = VALID
) -> bool:
    """Run each test in its own process, and return whether all have the `expected` verdict.

    The table is also written to `matrix.md`, and `index.html` links to the reports.
    """
    runs_dir.mkdir(parents=True, exist_ok=True)
    lines = [*_HEAD]
    for line in _HEAD:
        report_progress(line)
    results: list[dict[str, Any]] = []
    for settings in runs:
        directory = runs_dir / f"{time.strftime('%Y%m%dT%H%M%S')}-{settings.name}"
        arguments = settings.command.split()[1:]
        with (runs_dir / "output.log").open("ab") as log:
            subprocess.run(
                [sys.executable, *arguments, "--folder", str(directory)],
                stdout=log,
                stderr=log,
                env=os.environ,
            )
        path = directory / "results.json"
        result: dict[str, Any] = {}
        if path.exists():
            result = json.loads(path.read_text(encoding="utf-8"))
        result.setdefault("verdict", "no result")
        results.append(result)
        lines.append(_row(settings, result))
        report_progress(lines[-1])
        (runs_dir / TABLE).write_text("\n".join(lines) + "\n", encoding="utf-8")
        write_index(runs_dir)
    calls = sum(result.get("operations", 0) for result in results)
    matching = [result["verdict"] for result in results].count(expected)
    report_progress(
        f"{matching} of {len(results)} runs are {expected}; "
        f"{calls:,} calls were checked: {runs_dir / 'index.html'}"
    )
    return matching == len(results)


def _row(settings: Settings, result: dict[str, Any]) -> str:
    outages = _outages(result.get("faults", ()))
    cells = [
        settings.workload,
        ", ".join(settings.nemesis) + f" ({settings.variant})" * bool(settings.variant),
        result["verdict"],
    ]
    cells += [f"{result.get('operations', 0):,}", str(len(outages))]
    cells += [f"{median(outages):.2f} s", f"{max(outages):.2f} s"] if outages else ["", ""]
    return f"| {' | '.join(cells)} |"


def _outages(faults: Iterable[dict[str, Any]]) -> list[float]:
    """Return the outage in seconds after each fault, except client faults."""
    return [fault["outage_s"] for fault in faults if not fault["name"].startswith("clients")]
