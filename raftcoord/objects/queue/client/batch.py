"""Batch claims: the list that `claim_many` returns, and the requeueing of unprocessed items.

The cluster counts a delivery for every item of a batch, because it cannot know which item crashed a worker. A
worker that is still alive knows which items it has not processed, and takes their deliveries back.

Invariants:
  1. An untouched item is requeued when its batch's block ends, when its claim is garbage-collected, or when
     the client closes. Since cluster version 4, that does not count as a delivery.
  2. An item that may have caused a failure keeps its delivery. Otherwise a poison item would never reach
     `deliveries_max`.
  3. A batch never ends a claim whose own block was entered: another thread or task may be inside that block.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from types import TracebackType
from typing import Self, TypeVar

from raftcoord.client.releases import releases
from raftcoord.objects.queue.client.last_failure import reason_of
from raftcoord.objects.queue.client.validity import ClaimState, requeue

_C = TypeVar("_C")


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
        if tasks := requeue(self._states, None if error is None else reason_of(error)):
            await asyncio.wait(tasks)  # unlike `gather`, this leaves them running if the caller is cancelled
