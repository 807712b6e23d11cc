"""What happened in one run, in plain words."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

LINES_MAX: Final = 40
CONTEXT_LINES: Final = 3  # lines before and after each accident that are told
LAST_LINES: Final = 10


class TimelineEvent(NamedTuple):
    """One thing that happened.

    Attributes:
        is_special: an accident, or its end: all of them are told.
    """

    at_s: float
    actor: str
    text: str
    is_fault: bool

    def __str__(self) -> str:
        return f"{self.at_s:9.3f} s  {self.actor:<10}  {self.text}"


class Timeline:
    """Takes down what happens."""

    def __init__(self) -> None:
        self.lines: list[TimelineEvent] = []

    def add(self, at_s: float, actor: str, text: str, *, is_fault: bool = False) -> None:
        """Add a line."""
        self.lines.append(TimelineEvent(at_s, actor, text, is_fault))

    def as_data(self) -> list[tuple[float, str, str, bool]]:
        """Return all lines as plain values."""
        return [(line.at_s, line.actor, line.text, line.is_fault) for line in self.lines]


def abridge(lines: list[TimelineEvent]) -> Iterator[str]:
    """Yield the lines that a reader needs: accidents, what was around them, and the end."""
    special = [number for number, line in enumerate(lines) if line.is_fault]
    chosen = set(special)
    for distance in range(1, CONTEXT_LINES + 1):
        for number in special:
            if len(chosen) < LINES_MAX - LAST_LINES:
                chosen |= {number - distance, number + distance} & set(range(len(lines)))
    count = LAST_LINES if special else LINES_MAX
    chosen.update(range(max(len(lines) - count, 0), len(lines)))
    before = -1
    for number in sorted(chosen):
        if number > before + 1:
            yield f"{'…':>9}"
        yield str(lines[number])
        before = number
