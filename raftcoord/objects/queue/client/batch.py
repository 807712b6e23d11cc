"""Batch claims: the list that `claim_many` returns, the requeueing of unprocessed items, and isolation.

The cluster counts a delivery for every item of a batch, because it cannot know which item crashed a worker. A
worker that is still alive knows which items it has not processed, and takes their deliveries back.

Invariants:
  1. An untouched item is requeued when its batch's block ends, when its claim is garbage-collected, or when
     the client closes. Since cluster version 4, that does not count as a delivery.
  2. An item that may have caused a failure keeps its delivery. Otherwise a poison item would never reach
     `deliveries_max`.
  3. A batch never ends a claim whose own block was entered: another thread or task may be inside that block.
  4. On a queue with a delivery limit, a redelivered item is a *suspect*, unless its worker nacked it for a
     fault of its own. A suspect shares no batch, so a poison item costs each other item at most one delivery.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from types import TracebackType
from typing import Final, Self, TypeVar

from raftcoord.client.deadline import Deadline
from raftcoord.client.lease_handle import SESSION_BOUND_TIMEOUT_S
from raftcoord.client.releases import releases
from raftcoord.objects.queue.client.backlog import Backlog
from raftcoord.objects.queue.client.declarations import Source
from raftcoord.objects.queue.client.last_failure import bounded_reason, decode_failure, reason_of
from raftcoord.objects.queue.client.validity import ClaimState, requeue
from raftcoord.objects.queue.operations import CLAIMED_MAX, Claimed

_C = TypeVar("_C")

REQUEUED: Final = "requeued by the worker"  # the nack reason of a broker's worker that may be crashing
_WHOLE_BATCH: Final = "The exception failed several items of a batch."  # ends their `details`


class ClaimBatch(list[_C]):
    """A list of claims, and an async context manager that requeues the unprocessed items on exit."""

    def __init__(self, claims: Iterable[_C], states: Sequence[ClaimState]) -> None:
        super().__init__(claims)
        self._states = states

    async def __aenter__(self) -> Self:
        return self

    @releases(skip_at_exit=True)
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        reason = None if error is None else reason_of(error)
        if reason and sum(state.is_held and not state.is_untouched for state in self._states) > 1:
            details = f"{reason.details.decode()}\n{_WHOLE_BATCH}"
            reason = bounded_reason(reason.message.decode(), details, error_type=reason.error_type.decode())
        if tasks := requeue(self._states, reason):
            await asyncio.wait(tasks)  # unlike `gather`, this leaves them running if the caller is cancelled


def _is_suspect(fields: Claimed) -> bool:
    """Whether a redelivered item may have crashed a worker, or have failed because of another item."""
    if (failure := decode_failure(*fields[5:])) is None or failure.cause != "nack":
        return True
    is_cancelled = failure.error_type.endswith("CancelledError")  # as in a task group
    return is_cancelled or failure.message == REQUEUED or failure.details.endswith(_WHOLE_BATCH)


class Isolation:
    """Separates one consumer's suspects from its other items (invariant 4).

    Attributes:
        is_limited: whether the consumer has given all its queues a delivery limit.
        count_max: how many items to claim next. Suspects come in runs, so this drops to 1 after a split. It
            doubles with each batch that has no suspect.
        suspect: the claim of the latest batch, if it is a suspect.
    """

    def __init__(self, *, is_limited: bool = False) -> None:
        self.is_limited, self.count_max = is_limited, CLAIMED_MAX
        self.suspect: ClaimState | None = None

    async def split(
        self,
        granted: list[Claimed],
        states: list[ClaimState],
        sources: Sequence[Source],
        backlog: Backlog,
        deadline: Deadline,
    ) -> int:
        """Keep the claims before the first suspect, or that suspect alone. Return how many are kept."""
        limits: dict[bytes, float | None] = {self.suspect.hold.key: True} if self.suspect else {}
        for position in [index for index, one in enumerate(granted) if one[3] > 1 and _is_suspect(one)]:
            key, declared = states[position].hold.key, sources[granted[position][0]].options
            if not (self.is_limited or key in limits):
                limits[key] = await deadline.bound(backlog.read_deliveries_max(states[position], declared))
            if self.is_limited or limits[key]:
                break
        else:
            self.suspect, self.count_max = None, min(2 * self.count_max, CLAIMED_MAX)
            return len(states)
        self.suspect = None if position else states[0]
        if tasks := requeue(states[position or 1 :], None, SESSION_BOUND_TIMEOUT_S):
            self.count_max = 1
            await deadline.bound(asyncio.wait(tasks))  # an earlier crash would count the deliveries
        return position or 1
