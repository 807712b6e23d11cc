"""The human-readable trace of one run."""

from collections.abc import Iterator
from typing import Final, NamedTuple

LINES_MAX: Final = 40
CONTEXT_LINES: Final = 3  # shown before and after each fault
FIRST_LINES: Final = 10
LAST_LINES: Final = 10


class TimelineEvent(NamedTuple):
    """One line of the trace.

    Attributes:
        is_fault: whether the event is a fault or the end of one. An abridged trace keeps all such events.
    """

    at_s: float
    actor: str
    text: str
    is_fault: bool

    def __str__(self) -> str:
        return f"{self.at_s:9.3f} s  {self.actor:<10}  {self.text}"


class Timeline:
    """The events of one run, in order."""

    def __init__(self) -> None:
        self.lines: list[TimelineEvent] = []

    def add(self, at_s: float, actor: str, text: str, *, is_fault: bool = False) -> None:
        """Append an event."""
        self.lines.append(TimelineEvent(at_s, actor, text, is_fault))

    def as_data(self) -> list[tuple[float, str, str, bool]]:
        """Return the events as plain tuples, for serialization."""
        return [(line.at_s, line.actor, line.text, line.is_fault) for line in self.lines]


def abridge(lines: list[TimelineEvent]) -> Iterator[str]:
    """Yield an abridged trace: the first and last events, the faults, and the events around them."""
    special = [number for number, line in enumerate(lines) if line.is_fault]
    chosen = set(special)
    for distance in range(1, CONTEXT_LINES + 1):
        for number in special:
            if len(chosen) < LINES_MAX - LAST_LINES:
                chosen |= {number - distance, number + distance} & set(range(len(lines)))
    count = LAST_LINES if special else LINES_MAX - FIRST_LINES
    chosen.update(range(min(FIRST_LINES, len(lines))))
    chosen.update(range(max(len(lines) - count, 0), len(lines)))
    before = -1
    for number in sorted(chosen):
        if number > before + 1:
            yield f"{'…':>9}"
        yield str(lines[number])
        before = number
