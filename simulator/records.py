"""Call records: the history of a run as its clients observed it.

Invariants:
  1. Every call is recorded before it is made. Its outcome is recorded once, as the caller observed it.
  2. If the caller cannot know the outcome (it was killed or cancelled, or the error is indeterminate), the
     outcome is unknown, never failed.
"""

from collections.abc import Container, Iterator
from dataclasses import dataclass
from enum import Enum
from typing import Any, TypeAlias

from raftcoord.protocol.errors import Rejected
from raftcoord.testing.linearizability import UNKNOWN, Model, Operation

History: TypeAlias = "tuple[str, Model, list[Operation]]"  # object description, model, operations


class Outcome(Enum):
    """The outcome of a call, as far as its caller knows."""

    OPEN = "open"
    OK = "ok"
    FAILED = "failed"  # definitely had no effect
    UNKNOWN = "unknown"


@dataclass(slots=True, eq=False)
class Record:
    """One call as its caller observed it. Times are in seconds of global simulated time."""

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
    hit_store_full: bool = False  # failed with `StoreFull`
    was_not_ready: bool = False  # failed with a timeout that reports the state of the object

    def __repr__(self) -> str:
        return (
            f"<{self.client}#{self.incarnation}.{self.thread} {self.kind} {self.name} {self.argument!r} "
            f"{self.call_at:.4f}..{self.return_at:.4f} {self.outcome.value} {self.result!r:.60}>"
        )


def succeeded(record: Record) -> bool:
    """Whether a call returned normally. A `Rejected` error has the outcome OK, but is not a success."""
    return record.outcome is Outcome.OK and not isinstance(record.result, Rejected)


def group_by_name(records: list[Record], kinds: Container[str]) -> Iterator[tuple[str, list[Record]]]:
    """Yield each object name with its records of the given kinds, sorted by name."""
    matching = [record for record in records if record.kind in kinds]
    for name in sorted({record.name for record in matching}):
        yield name, [record for record in matching if record.name == name]


def operation_of(record: Record, model_input: Any, output: Any) -> Operation:
    """Convert a record for the linearizability checker. A call with an unknown outcome never returns."""
    is_known = record.outcome is Outcome.OK
    return Operation(
        client=record.client,
        call_at=record.call_at,
        return_at=record.return_at if is_known else float("inf"),
        input=model_input,
        output=output if is_known else UNKNOWN,
    )
