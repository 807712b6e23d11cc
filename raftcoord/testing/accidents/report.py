"""What happened in one run, in plain words."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

LINES_MAX: Final = 40
AROUND: Final = 3  # lines before and after each accident that are told
LAST_LINES: Final = 10


class Line(NamedTuple):
    """One thing that happened.

    Attributes:
        is_special: an accident, or its end: all of them are told.
    """

    at_s: float
    who: str
    text: str
    is_special: bool

    def __str__(self) -> str:
        return f"{self.at_s:9.3f} s  {self.who:<10}  {self.text}"


class Story:
    """Takes down what happens."""

    def __init__(self) -> None:
        self.lines: list[Line] = []

    def tell(self, at_s: float, who: str, text: str, *, is_special: bool = False) -> None:
        """Add a line."""
        self.lines.append(Line(at_s, who, text, is_special))

    def as_data(self) -> list[tuple[float, str, str, bool]]:
        """Return all lines as plain values."""
        return [(line.at_s, line.who, line.text, line.is_special) for line in self.lines]


def shortened(lines: list[Line]) -> Iterator[str]:
    """Yield the lines that a reader needs: accidents, what was around them, and the end."""
    special = [number for number, line in enumerate(lines) if line.is_special]
    chosen = set(special)
    for distance in range(1, AROUND + 1):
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
