"""Formats benchmark figures as a terminal table and as JSON. `page.py` writes the manual's tables."""

import datetime
import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.figures import OWN, Figure
from benchmarks.harness.host import describe_host
from raftcoord.version import __version__

RESULTS: Final = Path(__file__).resolve().parents[1] / "results"


def number(value: float, unit: str) -> str:
    """Format a value with its unit."""
    text = f"{value:,.0f}" if abs(value) >= 100 else f"{round(value, 3) + 0.0:.3g}"
    return f"{text}/s" if unit == "/s" else f"{text} {unit}".rstrip()


def text(figures: Sequence[Figure], title: str) -> str:
    """Return a terminal table with a heading per figure, and one line per system below it."""
    lines = [title]
    for figure in figures:
        lines += ["", f"{figure.name} ({figure.section})"]
        lines.append(f"  {OWN:10} {number(figure.value, figure.unit):>11} {'':6}  {figure.bound_by}".rstrip())
        for name, series in figure.others.items():
            value, ratio = number(series.value, figure.unit), figure.ratio(name)
            rounds = " ".join(f"{each:.2f}" for each in figure.ratios(name))
            lines.append(f"  {name:10} {value:>11} {ratio:6.2f}  {series.bound_by:24} {rounds}")
    return "\n".join(lines)


def save_and_announce(
    figures: Sequence[Figure], name: str, folder: Path | None = None, path: Path | None = None, **more: Any
) -> Path:
    """Save the figures with a description of the machine, then print and return the path.

    Args:
        name: the prefix of the file name, used if `path` is None.
        folder: the directory that held the replicas' data; None for the temporary directory.
    """
    now = datetime.datetime.now(datetime.UTC)
    about = describe_host(folder or Path(tempfile.gettempdir())) | {OWN: __version__} | more
    path = path or RESULTS / f"{name}-{now:%Y%m%dT%H%M%S}.json"
    save(figures, about | {"measured_at": now.isoformat(timespec="seconds")}, path)
    print(f"Saved the results to {path}")
    return path


def save(figures: Sequence[Figure], about: dict[str, Any], path: Path) -> None:
    """Write the figures as JSON, including the values of each round."""
    path.parent.mkdir(parents=True, exist_ok=True)
    document = {"about": about, "figures": [figure.as_map() for figure in figures]}
    path.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")
