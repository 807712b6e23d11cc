"""Plots the writes of the `zones` section: throughput above latency, with one column per round-trip time.

Invariants:
  1. The same figures produce the same file, byte for byte.
  2. All columns share their axes, so that they can be compared. The y axes start at 0.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final

from benchmarks.harness.cases import ROUND_TRIPS_MS, ZONES_CONNECTIONS, distance_title, sets_from
from benchmarks.harness.figures import OWN, Figure

ROWS: Final = {"": "writes/s", ", median": "median latency (ms)"}
# Markers and line styles differ too, for color-blind readers.
LINES: Final[dict[str, dict[str, Any]]] = {
    OWN: {"color": "#0b62c4", "marker": "o", "linewidth": 2},
    "etcd": {"color": "#c8500a", "marker": "s", "linestyle": "--"},
}
STYLE: Final[dict[Any, Any]] = {
    "svg.fonttype": "none",  # keep text as text instead of converting it to paths
    "svg.hashsalt": OWN,
    "font.size": 10,
    "font.sans-serif": ["DejaVu Sans", "Verdana", "Arial"],
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlesize": 10,
    "lines.markersize": 4.5,
}


def draw(figures: Sequence[Figure], path: Path) -> None:
    """Write the plot to `path`, in the format of its extension."""
    import matplotlib  # imported late, because only plotting needs it
    import matplotlib.figure

    named = {figure.name: figure for figure in figures}
    with matplotlib.rc_context(STYLE):
        picture = matplotlib.figure.Figure(figsize=(8, 4.6), layout="constrained")
        grid = picture.subplots(len(ROWS), len(ROUND_TRIPS_MS), sharex=True, sharey="row")
        for row, (reading, label) in zip(grid, ROWS.items(), strict=True):
            for axes, round_trip_ms in zip(row, ROUND_TRIPS_MS, strict=True):
                names = (
                    distance_title(round_trip_ms, sets_from(count)) + reading for count in ZONES_CONNECTIONS
                )
                _lines(axes, [named[name] for name in names])
            row[0].set_ylim(bottom=0)
            row[0].set_ylabel(label)
        for axes, round_trip_ms in zip(grid[0], ROUND_TRIPS_MS, strict=True):
            axes.set_title(f"{round_trip_ms} ms round trip" if round_trip_ms else "no added delay")
        for axes in grid[-1]:
            axes.set_xlabel("connections")
        grid[0][0].yaxis.set_major_formatter("{x:,.0f}")
        grid[1][0].legend(frameon=False, loc="upper left")
        picture.align_ylabels()
        picture.savefig(path, metadata={"Date": None, "Creator": None})


def _lines(axes: Any, figures: Sequence[Figure]) -> None:
    """Draw one line per system, with a band from its worst to its best round."""
    for system, style in LINES.items():
        if system in figures[0].systems:
            series = [figure.systems[system] for figure in figures]
            axes.plot(ZONES_CONNECTIONS, [each.value for each in series], label=system, **style)
            low, high = ([extreme(each.values) for each in series] for extreme in (min, max))
            axes.fill_between(ZONES_CONNECTIONS, low, high, color=style["color"], alpha=0.12, linewidth=0)
    axes.set_xscale("log")
    axes.set_xticks(ZONES_CONNECTIONS, map(str, ZONES_CONNECTIONS))
    axes.minorticks_off()
    axes.grid(axis="y", color="#e4e4e4")
