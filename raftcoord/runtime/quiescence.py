"""Rest: all work is done, and every part that keeps state is back where it began.

Each such part says beside its state what that means, as `is_at_rest`. The owner of several parts collects
those that are not. The simulation asks at the end of each run, and so may any test: what is left then would
stay for ever, be it a leak, a call without an answer, or a timer for nothing.
"""

from __future__ import annotations

from typing import Protocol


class Part(Protocol):
    """Something with state. Its `repr` shows that state."""

    @property
    def is_at_rest(self) -> bool: ...


def busy_parts(*parts: Part) -> list[object]:
    """Return the parts that are not at rest."""
    return [part for part in parts if not part.is_at_rest]
