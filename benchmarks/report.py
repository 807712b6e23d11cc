"""The figures as a table for the terminal, and as JSON. `page.py` writes those of the manual.

Formatting only; nothing is measured or computed here.
"""

from __future__ import annotations

import datetime
import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.figures import OWN, Figure
from benchmarks.host import describe_host
from raftcoord.version import __version__

RESULTS: Final = Path(__file__).resolve().parent / "results"


def number(value: float, unit: str) -> str:
    """Return a figure as people read it."""
    text = f"{value:,.0f}" if abs(value) >= 100 else f"{round(value, 3) + 0.0:.3g}"
    return f"{text}/s" if unit == "/s" else f"{text} {unit}".rstrip()


def text(figures: Sequence[Figure], title: str) -> str:
    """Return a table for the terminal: a line for each figure, and below it one for each system."""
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
    """Save figures with a description of the machine; say where, and return that.

    Args:
        name: how the name of the file begins, unless there is a `path`.
        folder: where the data of the replicas was; None for the temporary one.
    """
    now = datetime.datetime.now(datetime.UTC)
    about = describe_host(folder or Path(tempfile.gettempdir())) | {OWN: __version__} | more
    path = path or RESULTS / f"{name}-{now:%Y%m%dT%H%M%S}.json"
    save(figures, about | {"measured_at": now.isoformat(timespec="seconds")}, path)
    print(f"all numbers are in {path}")
    return path


def save(figures: Sequence[Figure], about: dict[str, Any], path: Path) -> None:
    """Write everything, also the numbers of each round, as JSON."""
    path.parent.mkdir(parents=True, exist_ok=True)
    document = {"about": about, "figures": [figure.as_map() for figure in figures]}
    path.write_text(json.dumps(document, indent=2) + "\n", encoding="utf-8")
