"""Operations, the interface of a model, and the real-time order of a history.

Invariants:
  1. Only this module compares timestamps. A call and a return with the same timestamp overlap, so a coarse
     clock never causes a false violation.
"""

import math
from bisect import bisect_left
from collections.abc import Hashable, Iterable
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from typing import Any, Final, Protocol

TEXT_ADVICE: Final = (
    "the timestamps are text, which sorts alphabetically ('10' before '9'). "
    "Convert them with float() or datetime.fromisoformat()"
)
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Unknown(Enum):
    """The output of an operation whose client never learned the outcome."""

    UNKNOWN = "unknown"

    def __repr__(self) -> str:
        return "UNKNOWN"


UNKNOWN: Final = Unknown.UNKNOWN


@dataclass(frozen=True, slots=True, kw_only=True)
class Operation:
    """One operation as its client observed it. Omit `output` if the outcome is unknown.

    Leave operations out of the history if they certainly had no effect and no response, such as a call that
    was never sent.

    Args:
        client: the calling client; used only in reports.
        call_at, return_at: numbers or `datetime` objects from a single clock. An operation with an unknown
            outcome never returns. An operation that is known to take effect, but not by when, has an output
            and returns at `math.inf`.
        input: the request, in the form that the model expects.

    Raises:
        ValueError: the operation returns before its call, or returns without an output.
    """

    client: int | str
    call_at: Any
    return_at: Any = math.inf
    input: Any
    output: Any = UNKNOWN

    def __post_init__(self) -> None:
        latest = self.call_at if self.return_at == math.inf else self.return_at
        if not _instant(self.call_at) <= _instant(latest):
            advice = f": {TEXT_ADVICE}" if isinstance(latest, str | bytes) else ""
            raise ValueError(
                f"return_at ({self.return_at}) must not be earlier than call_at ({self.call_at}){advice}"
            )
        if self.output is UNKNOWN and self.return_at != math.inf:
            # It may take effect long after its client gave up, so a return time would cause false violations.
            raise ValueError(
                "an operation with an unknown outcome must have return_at=math.inf: "
                "omit return_at, or pass output=None if the call succeeded and returned nothing"
            )

    def __str__(self) -> str:
        ends = "never" if self.return_at == math.inf else self.return_at
        return f"[{self.call_at}, {ends}] client {self.client}: {self.input!r} -> {self.output!r}"


class Model(Protocol):
    """The sequential specification of an object."""

    def initial(self) -> Hashable:
        """Return the initial state."""

    def step(self, state: Any, operation_input: Any, output: Any) -> Iterable[Hashable]:
        """Return the possible states after the operation; none if it cannot produce `output` in `state`.

        If `output` is UNKNOWN, return the states for every possible output. Outcomes without an effect may be
        omitted.
        """


class History:
    """The operations on one object, numbered so that integers give their real-time order.

    Attributes:
        operations: the completed operations in return order, then the unknown outcomes in call order.
        completed_count: the number of completed operations.
        after: for each operation, how many operations returned before its call. Operation `a` must
            therefore take effect before operation `b` if `a < after[b]`.
    """

    def __init__(self, operations: Iterable[Operation]) -> None:
        returned: list[Operation] = []
        unbounded: list[Operation] = []
        unknown: list[Operation] = []
        for operation in operations:
            if operation.output is UNKNOWN:
                unknown.append(operation)
            else:
                (unbounded if operation.return_at == math.inf else returned).append(operation)
        returned.sort(key=lambda operation: _instant(operation.return_at))
        for group in (unbounded, unknown):
            group.sort(key=lambda operation: _instant(operation.call_at))
        returns = [_instant(operation.return_at) for operation in returned]
        self.operations = [*returned, *unbounded, *unknown]
        self.completed_count = len(returned) + len(unbounded)
        self.after = [bisect_left(returns, _instant(operation.call_at)) for operation in self.operations]

    def overlap_max(self, end: int) -> int:
        """Return the most completed operations that are in flight at any of the first `end` returns."""
        calls = sorted(after for after in self.after[: self.completed_count] if after < end)
        return max((count - after for count, after in enumerate(calls, start=1)), default=0)


def _instant(timestamp: Any) -> Any:
    # Python compares datetimes of one zone by their local time, which repeats when daylight saving time ends.
    if isinstance(timestamp, datetime) and timestamp.utcoffset() is not None:
        return timestamp - _EPOCH
    return timestamp
