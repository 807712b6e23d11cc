"""The record of a call: what was asked, and what its caller knows of the outcome.

Invariants:
  1. Every call is recorded before it is made, and its outcome only once, as its caller learned it.
  2. What a caller cannot know (killed, cancelled, indeterminate) is recorded as unknown, never as failed.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any, TypeAlias

from raftcoord.protocol.errors import Rejected
from raftcoord.testing.linearizability import UNKNOWN, Model, Operation

History: TypeAlias = "tuple[str, Model, list[Operation]]"  # of what, what it may do, what callers saw of it


class Outcome(Enum):
    """What a caller knows of its call."""

    OPEN = "open"
    OK = "ok"
    FAILED = "failed"  # it certainly had no effect
    UNKNOWN = "unknown"


@dataclass(slots=True, eq=False)
class Record:
    """One call as its caller saw it. Times are the world's, in seconds."""

    client: str
    incarnation: int
    thread: int
    kind: str
    name: str
    argument: Any
    call_at: float
    session: int | None = None
    return_at: float = float("inf")
    outcome: Outcome = Outcome.OPEN
    result: Any = None
    hit_store_full: bool = False  # the store was full

    def __repr__(self) -> str:
        return (
            f"<{self.client}#{self.incarnation}.{self.thread} {self.kind} {self.name} {self.argument!r} "
            f"{self.call_at:.4f}..{self.return_at:.4f} {self.outcome.value} {self.result!r:.60}>"
        )


def succeeded(record: Record) -> bool:
    """Whether a call succeeded, and was not refused."""
    return record.outcome is Outcome.OK and not isinstance(record.result, Rejected)


def group_by_name(records: list[Record], kinds: Container[str]) -> Iterator[tuple[str, list[Record]]]:
    """Yield each name with its calls of these kinds."""
    matching = [record for record in records if record.kind in kinds]
    for name in sorted({record.name for record in matching}):
        yield name, [record for record in matching if record.name == name]


def operation_of(record: Record, model_input: Any, output: Any) -> Operation:
    """Return a call as the search for an order takes it; one of unknown outcome may happen at any time."""
    is_known = record.outcome is Outcome.OK
    return Operation(
        client=record.client,
        call_at=record.call_at,
        return_at=record.return_at if is_known else float("inf"),
        input=model_input,
        output=output if is_known else UNKNOWN,
    )
