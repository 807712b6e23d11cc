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
import contextlib
import contextvars
from collections.abc import Iterable, Sequence
from types import TracebackType
from typing import Any, Self, TypeVar

from raftcoord.client.client import AsyncClientBase
from raftcoord.client.holdings import Hold, Holdings
from raftcoord.client.logs import get_logger
from raftcoord.client.releases import releases
from raftcoord.objects.queue.client.last_failure import nack_operation, reason_of
from raftcoord.objects.queue.operations import Nack, Reason, Unclaim
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.protocol.operation import Operation

logger = get_logger(__name__)

_C = TypeVar("_C")


class BatchItem:
    """Tracks what the application has done with one claim of a batch. It outlives the `Claim`.

    Attributes:
        is_read: the application has read the item's value or headers.
        is_entered: the claim's own block has started.
    """

    __slots__ = ("_client", "_hold", "_holdings", "_key", "is_entered", "is_read")

    def __init__(self, client: AsyncClientBase, key: bytes, holdings: Holdings, hold: Hold) -> None:
        self._client, self._key, self._holdings, self._hold = client, key, holdings, hold
        self.is_read = self.is_entered = False
        hold.core.release_on_close(hold, self._operation_on_close)

    def __repr__(self) -> str:
        return f"<BatchItem fence={self._hold.fence} is_read={self.is_read} is_entered={self.is_entered}>"

    @property
    def is_untouched(self) -> bool:
        """Whether the application has neither read the item nor entered its claim."""
        return not (self.is_read or self.is_entered)

    @property
    def is_pending(self) -> bool:
        """Whether the claim is held, and has no block of its own that ends it (invariant 3)."""
        return not self.is_entered and self._hold in self._holdings and self._hold.is_alive()

    def uncounted_requeue(self) -> Operation[None]:
        """Return the operation that requeues the item at once. An older cluster counts the delivery."""
        if self._client._is_unsupported(Unclaim):
            return Nack(self._key, self._hold.fence, 0)
        return Unclaim(self._key, self._hold.fence)

    def start_requeue(self, failure: Reason | None = None) -> asyncio.Task[None]:
        """Requeue a pending item in the background. After a failure, a read item is nacked (invariant 2)."""
        return self._hold.core.background.start(self._requeue(failure))

    async def _requeue(self, failure: Reason | None) -> None:
        hold = self._hold
        if not self.is_pending or hold.core.is_closing:  # closing requeues the item
            return
        operation = self.uncounted_requeue()
        if failure is not None and self.is_read:
            operation = nack_operation(self._client, self._key, hold.fence, None, failure)
        self._holdings.forget(hold)
        try:
            await self._client.request(operation, None, session=hold.session)
        except RaftcoordError as error:  # the client keeps retrying until the session ends
            logger.warning("release_failed object=%s error=%r", self._holdings._what, error)

    def on_claim_collected(self) -> None:
        """Requeue an untouched item, since nothing can process it any more. Runs on any thread."""
        if self.is_untouched and self.is_pending:
            with contextlib.suppress(RuntimeError):  # the loop is closed, so the session will expire
                self._hold.core.loop.call_soon_threadsafe(self.start_requeue, context=contextvars.Context())

    def _operation_on_close(self) -> Operation[Any] | None:
        if not self.is_untouched or self._client._is_unsupported(Unclaim):
            return None  # the end of the session requeues the item
        return self.uncounted_requeue()


class ClaimBatch(list[_C]):
    """A list of claims, and an async context manager that requeues the unprocessed items on exit."""

    def __init__(self, claims: Iterable[_C], items: Sequence[BatchItem]) -> None:
        super().__init__(claims)
        self._items = items

    async def __aenter__(self) -> Self:
        return self

    @releases(skip_at_exit=True)
    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        failure = None if error is None else reason_of(error)
        tasks = [item.start_requeue(failure) for item in self._items if item.is_pending]
        if tasks:
            await asyncio.wait(tasks)  # unlike `gather`, this leaves them running if the caller is cancelled
