"""The stored count of a redirected queue's handles: Dask's `close` removes a queue only with the last one.

The count is a raftcoord variable, so a scheduler restart does not reset it. Each handle adds a *share* of 1.
`queue_shares.py` decides when a share is given back.

Invariants:
  1. The count may be too high, which keeps the items, but it includes every counted handle that is alive.
  2. A queue is removed only under its lock. A new handle first counts itself, and then waits for that lock.
     Either the closing handle sees the new handle, or the new handle starts after the removal.
  3. Some handles are not counted: those of `raftcoord.dask.Queue`, and those that the store rejects.
     If the first counted handle finds items, it stays counted on behalf of such handles.
  4. The fraction `LEFT_OPEN` replaces the shares of an earlier scheduler's handles that were never closed.
     Only a program that owns its scheduler may discard it: by a reset, or if the queue is empty. For all
     others it counts as a handle, because 0.9.x also stored it when a long-lived scheduler restarted.
"""

import dataclasses
import hashlib
from typing import Final

from raftcoord import aio
from raftcoord.client.process.logs import get_logger
from raftcoord.dask.names import TAG, Record
from raftcoord.dask.queue import StoredQueue
from raftcoord.objects.variable.handle import read_for_update
from raftcoord.objects.variable.operations import Delete

logger = get_logger(__name__)

LEFT_OPEN: Final = 0.5
# Kept items may be a backlog whose consumers start later. In another namespace, the name is another queue.
KEPT_ADVICE: Final = (
    "If the items are still needed, do nothing. Otherwise, once no client uses the queue, delete them with "
    "raftcoord.dask.Queue(name).delete() in the same namespace"
)


@dataclasses.dataclass
class Retired:
    """The shares of one queue that end with a scheduler.

    Attributes:
        closed_revision: the count's revision after the latest `close` that kept the queue, or 0.
        is_left_open: whether a client has dropped a handle without closing it, since the latest reset.
    """

    shares: int = 0
    closed_revision: int = 0
    is_left_open: bool = False


class QueueCount:
    """The count of one queue. Use it on the event loop of the queue's client."""

    def __init__(self, queue: StoredQueue, namespace: str | None) -> None:
        digest = hashlib.sha256(queue._key).hexdigest()[:32]  # the queue's name may have the maximum length
        name = namespace or TAG, (TAG, "handles", digest)
        self.queue = queue
        self._count: aio.Variable[float] = aio.Variable(name, queue.client)
        self._lock = aio.Lock(name, queue.client, fenced=True)

    async def revision(self, timeout_s: float | None) -> int:
        return (await read_for_update(self._count, 0, timeout_s)).revision

    async def add(self) -> bool:
        """Add a share. Return whether the handle may give it back (invariant 3)."""
        is_first = await self._count.add(1) == 1
        if await self._lock.locked():
            async with self._lock:
                pass
        return not (is_first and await self.queue.qsize())

    async def release(self, *, is_owner: bool, is_reset: bool) -> tuple[float, list[Record]]:
        """Give back a share, and remove the queue if it was the last.

        Return the remaining count, and the records that the removed queue held.
        """
        async with self._lock:
            total, revision = await read_for_update(self._count, 0, None)
            is_last = total == 1
            if is_owner and total == 1 + LEFT_OPEN:
                is_last = is_reset or not await self.queue.qsize()
            if is_last and await self._delete(revision):
                return 0, await self.queue.remove()
            return await self._count.add(-1) if total >= 1 else total, []

    async def settle(self, retired: Retired) -> None:
        """Give back the shares of a scheduler that has shut down, and finish a `close` that they blocked."""
        async with self._lock:
            while True:
                total, revision = await read_for_update(self._count, 0, None)
                if not total or total < retired.shares:
                    return  # the count was deleted meanwhile, so the shares in it are not these
                # After any later change, the items may be new. The count's value cannot tell: the queue may
                # have been removed, and then filled again through as many handles.
                is_closed = not retired.is_left_open and revision == retired.closed_revision
                rest = total - retired.shares
                is_done = is_closed and (not rest or (rest == LEFT_OPEN and not await self.queue.qsize()))
                if is_done and await self._delete(revision):
                    await self.queue.remove()
                    return
                if retired.shares and not is_closed:
                    rest = int(rest) + LEFT_OPEN
                if not is_done and await self._count.compare_and_set(value=rest, revision=revision):
                    break
        if retired.closed_revision:
            await self.warn_if_kept()

    async def _delete(self, revision: int) -> bool:
        return await self._count._change(Delete(self._count._key, revision), None) is None

    async def warn_if_kept(self) -> bool:
        """Log the remedy if a queue that was closed still has items, and return whether it has."""
        if size := await self.queue.qsize():
            logger.warning(
                "dask_queue_kept queue=%r items=%d text=%r",
                self.queue.name,
                size,
                f"another handle was not closed, so the items stay for the next run. {KEPT_ADVICE}",
            )
        return size > 0
