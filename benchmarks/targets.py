"""What is wanted of the sets in section `zones`, and whether a run has met it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from benchmarks.cases import REAL_ROUND_TRIP, SYNC, distance_title, sets_from
from benchmarks.figures import Figure

# By round trip in ms and connections: how many times the sets of etcd.
TIMES_ETCD: Final = {(0, 100): 5, (1, 10): 2, (1, 30): 3, (1, 100): 6, (5, 100): 3}
# By the same: how many round trips the median may take, besides a sync.
ROUND_TRIPS_MAX: Final = {(5, 10): 1.3}


def verdicts(figures: Sequence[Figure]) -> list[str]:
    """Return a line for each aim whose figures are there."""
    named, lines = {figure.name: figure for figure in figures}, []
    for (distance, connections), wanted in TIMES_ETCD.items():
        figure = named.get(distance_title(distance, sets_from(connections)))
        if figure is not None and "etcd" in figure.others:
            ratio = figure.ratio("etcd")
            lines.append(_line(ratio >= wanted, f"{figure.name}: {ratio:.2f} times etcd; wanted: {wanted}"))
    for (distance, connections), trips in ROUND_TRIPS_MAX.items():
        if figure := named.get(distance_title(distance, sets_from(connections)) + ", median"):
            trip_ms, sync_ms = named[distance_title(distance, REAL_ROUND_TRIP)].value, named[SYNC].value
            wanted_ms = trips * trip_ms + sync_ms
            wish = f"{wanted_ms:.2f} ms ({trips} round trips of {trip_ms:.2f}, and a sync of {sync_ms:.2f})"
            lines.append(
                _line(figure.value <= wanted_ms, f"{figure.name}: {figure.value:.2f} ms; wanted: {wish}")
            )
    return lines


def _line(is_met: bool, text: str) -> str:
    return f"{'met' if is_met else 'MISSED':7}{text}"
