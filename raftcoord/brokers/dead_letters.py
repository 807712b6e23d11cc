"""Moves a message that a worker has given up on to a dead-letter queue.

Invariants:
  1. One transaction acknowledges the message and adds its dead letter, so the message is always in exactly
     one of the two queues.
"""

from typing import Any, Unpack

from raftcoord import RaftcoordError, ValueTooLarge, aio
from raftcoord.brokers.quota import using_reserve
from raftcoord.client.process.logs import get_logger
from raftcoord.objects.queue.handles.declarations import ItemOptions

logger = get_logger(__name__)


async def move_to_dead_letters(
    claim: aio.Claim[Any], queue: aio.Queue[Any], item: Any, timeout_s: float, **options: Unpack[ItemOptions]
) -> None:
    """Replace a claim's message with `item` in `queue`, or with the message itself if `item` is too large."""

    def move(transaction: aio.Transaction) -> None:
        transaction.ack(claim)
        try:
            transaction.put(queue, item, **options)
        except ValueTooLarge:
            transaction.put(queue, claim.value, **options)

    with using_reserve():
        await claim.client.transact(move, timeout_s)


async def redeliver_later(claim: aio.Claim[Any], error: RaftcoordError) -> None:
    """Requeue a message whose dead letter was not stored, for example because the reserve is exhausted."""
    logger.warning("dead_letter_not_stored queue=%r error=%r", claim.name, error)
    await claim.nack(reason=error)
