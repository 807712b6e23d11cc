"""Quiescence checks: all work is finished, and every stateful component is back in its idle state.

Each component defines its idle state as `is_at_rest`, and its owner collects the components that are still
busy. The simulation checks this at the end of each run, and any test may too. Whatever is left at that point
would stay forever: a leak, an unanswered call or a stray timer.
"""

from typing import Protocol


class Part(Protocol):
    """A stateful component whose `repr` shows its state."""

    @property
    def is_at_rest(self) -> bool: ...


def busy_parts(*parts: Part) -> list[object]:
    """Return the components that are not quiescent."""
    return [part for part in parts if not part.is_at_rest]
