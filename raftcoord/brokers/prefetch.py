"""Message prefetching: claims messages on the loop thread while the worker's threads process tasks.

To settle a message is to end its claim, by acknowledging, requeueing or dead-lettering it.

Invariants:
  1. A prefetcher has one waiter in the cluster, however many queues it consumes. Queues are served
     round-robin among equal priorities.
  2. A claimed message stays in `_held` until it is settled, so `close` can requeue all of them.
  3. No more messages are claimed than the prefetch limit allows. Lowering it does not affect a request in
     flight.
  4. Lingering acknowledgements are sent before a clean exit.
  5. A forked child never touches its parent's claims.
  6. While a message that may have crashed a worker is on its last delivery, nothing else is claimed. Messages
     that were prefetched together would otherwise crash together, and all become dead letters.
"""

from __future__ import annotations

import asyncio
import contextvars
import weakref
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final

from raftcoord import Client, Queue, aio
from raftcoord.client import forking
from raftcoord.client.background import BackgroundRetry
from raftcoord.client.logs import get_logger
from raftcoord.objects.queue.operations import GROUP_QUEUES_MAX
from raftcoord.protocol.errors import (
    ClientClosed,
    LimitReached,
    LockLost,
    OutcomeUnknown,
    Overloaded,
    QueueClosed,
    RaftcoordError,
    SessionLost,
)
from raftcoord.sync.exits import call_at_exit
from raftcoord.sync.loop_thread import is_exiting, loop_thread

logger = get_logger(__name__)

BUFFERED_MAX: Final = 100  # claimed but not yet taken by the worker
HELD_MAX: Final = 10_000  # hard limit on unsettled messages, whatever the prefetch limit
# Acknowledgements linger this long, or until half of the prefetch limit is reached. They then share one log
# entry with the next claim: for short tasks, an fsync on three replicas would cost more than the work.
LINGER_S: Final = 0.005
FLUSH_TIMEOUT_S: Final = 5.0  # an outage must not delay a shutdown; the calls continue in the background
DEAD_LETTERS: Final = "dead/"  # the prefix of the dead-letter queues
_REJECTED: Final = "rejected by the worker"
_RETURNED: Final = "returned unfinished by the worker"

Claim = aio.Claim[Any]
SettleAction = Callable[[Claim], Coroutine[Any, Any, object]]


async def acknowledge(claim: Claim) -> None:
    """Settle a claim by acknowledging its message."""
    await claim.ack()


async def requeue_claim(claim: Claim) -> None:
    """Settle a claim by requeueing its message for immediate redelivery.

    A message that never left the buffer does not count a delivery, so it is not marked as redelivered.
    """
    await claim._requeue()


async def reject_claim(claim: Claim) -> None:
    """Requeue a message that the worker could not process, with the queue's backoff if it failed before.

    It returns to the head of the queue, so without a backoff a few such messages would starve all others.
    """
    await claim.nack(None if claim.deliveries > 1 else 0, reason=_REJECTED)


async def return_claim(claim: Claim) -> None:
    """Requeue a message that is not at fault, as at shutdown, without moving it toward its delivery limit.

    Only a first delivery counts, which marks the message as redelivered.
    """
    item = claim._batch_item
    if item is not None and (claim.deliveries > 1 or item.is_untouched):
        await claim._end(lambda fence: item.uncounted_requeue(), None)
    else:
        await claim.nack(0, reason=_RETURNED)


def check_deliveries_max(count: int | None) -> int | None:
    """Return a broker's `deliveries_max` option. Raise ValueError if it is invalid."""
    if count is not None and (type(count) is not int or count < 0 or count == 1):
        raise ValueError(
            f"deliveries_max must be 0 (unlimited) or an integer of at least 2, not {count!r}: a message "
            "needs a second delivery if a worker stops while the message is prefetched"
        )
    return count


def limit_deliveries(queue: Queue[Any], name: str, deliveries_max: int) -> None:
    """Store the delivery limit of the broker's queue `name`. 0 removes the limit."""
    queue.configure(
        deliveries_max=deliveries_max, dead_letter=DEAD_LETTERS + name if deliveries_max else None
    )


def is_lost(claim: Claim) -> bool:
    """Return whether a claim's session has ended, so that another worker may have its message."""
    return claim._hold is not None and not claim._hold.is_alive()


class Prefetcher:
    """Claims and buffers messages for one consumer. Call its methods from any thread except the loop thread.

    Args:
        wake: called on the loop thread when `take` has a new message or an error.
        deliveries_max: the delivery limit of the queues, if they have one.
    """

    def __init__(self, client: Client, wake: Callable[[], object], deliveries_max: int | None = None) -> None:
        self._client, self._wake, self._deliveries_max = client, wake, deliveries_max
        self._generation = forking.current_generation()
        self._buffered: deque[Claim] = deque()
        self._pending_acks: deque[Claim] = deque()  # lingering acknowledgements
        self._is_ack_scheduled = False
        self._prefetch = 0
        self._failure: RaftcoordError | None = None
        # The remaining attributes are used only on the loop thread.
        self._held: set[Claim] = set()
        self._suspect: Claim | None = None  # invariant 6
        self._timer: asyncio.TimerHandle | None = None
        self._has_room = asyncio.Event()
        self._consume_lock = asyncio.Lock()
        self._claim_task: asyncio.Task[None] | None = None
        self._settle_tasks: set[asyncio.Task[Any]] = set()
        _prefetchers.add(self)

    def consume(self, queues: Iterable[str]) -> None:
        """Set the queues to claim from, and requeue buffered messages from any other queue.

        Raises:
            ValueError: there are more than `GROUP_QUEUES_MAX` queues, or a name is too long.
        """
        handles = [aio.Queue[Any](name, client=self._client.aio) for name in queues]
        if len(handles) > GROUP_QUEUES_MAX:
            raise ValueError(
                f"a worker can consume at most {GROUP_QUEUES_MAX} queues, not {len(handles)}: split them "
                "among several workers"
            )
        self._run(self._consume(handles))

    def set_prefetch(self, count: int) -> None:
        """Limit the number of unsettled messages. 0 leaves only the hard limit, `HELD_MAX`."""
        self._prefetch = count
        _on_loop(self._has_room.set)

    def take(self) -> Claim | None:
        """Return the next buffered message, or None if the buffer is empty.

        Raises:
            RaftcoordError: the cluster rejected a background call. Each failure is raised once.
        """
        if self._failure is not None:
            failure, self._failure = self._failure, None
            raise failure
        try:
            claim = self._buffered.popleft()
        except IndexError:
            return None
        if len(self._buffered) == BUFFERED_MAX // 2:
            _on_loop(self._has_room.set)
        return claim

    def take_now(self, queue: str) -> Claim | None:
        """Claim a queue's next message, bypassing the buffer and the prefetch limit.

        Return None if it is empty.
        """
        return self._client.run(self._claim_now(queue))

    def settle(self, claim: Claim, action: SettleAction) -> None:
        """Settle a claim and wait for the response. A rejection is raised by the next `take`."""
        self._run(self._settle(claim, action))

    def settle_soon(self, claim: Claim, action: SettleAction) -> None:
        """Like `settle`, without waiting for the response."""
        _on_loop(lambda: self._start_settling(claim, action))

    def acknowledge_soon(self, claim: Claim) -> None:
        """Acknowledge a message within `LINGER_S`, without waiting for the response."""
        self._pending_acks.append(claim)
        if len(self._pending_acks) >= min(self._prefetch or BUFFERED_MAX, BUFFERED_MAX) // 2:
            _on_loop(self._send_pending_acks)
        elif not self._is_ack_scheduled:
            self._is_ack_scheduled = True
            _on_loop(self._schedule_acks)

    def flush(self) -> None:
        """Send lingering acknowledgements, and wait up to `FLUSH_TIMEOUT_S` for all responses."""
        if self._pending_acks or self._settle_tasks:
            self._run(self._flush())

    def close(self, requeue: SettleAction = requeue_claim) -> None:
        """Stop claiming, requeue all unsettled messages, and wait as `flush` does."""
        self.consume(())
        self._run(self._requeue_all(requeue))

    def _run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        # At exit, closing the client requeues everything.
        if self._generation == forking.current_generation() and not is_exiting():
            self._client.run(coroutine)
        else:
            coroutine.close()

    async def _consume(self, queues: list[aio.Queue[Any]]) -> None:
        names = {queue.name for queue in queues}
        async with self._consume_lock:
            if self._claim_task is not None:
                self._claim_task.cancel()
                await asyncio.wait({self._claim_task})
            self._claim_task = None
            for claim in self._buffered.copy():
                if claim.name not in names and self._remove_buffered(claim):
                    self._start_settling(claim, requeue_claim)
            if names:  # detached, because the task outlives the call that starts it
                self._claim_task = _create_detached_task(self._claim_loop(deque(queues)))

    def _remove_buffered(self, claim: Claim) -> bool:
        """Remove a claim from the buffer, and return whether it was still there."""
        try:
            self._buffered.remove(claim)
        except ValueError:
            return False
        return True

    def _is_suspect(self, claim: Claim) -> bool:
        """Return whether this is a message's last delivery, and the previous worker may have crashed."""
        if not self._deliveries_max or claim.deliveries < self._deliveries_max:
            return False
        return claim.last_failure is None or claim.last_failure.message not in (_REJECTED, _RETURNED)

    def _free_slots(self) -> int:
        if self._suspect in self._held:
            return 0
        held_max = min(self._prefetch or HELD_MAX, HELD_MAX)
        return min(held_max - len(self._held), BUFFERED_MAX - len(self._buffered))

    async def _claim_loop(self, queues: deque[aio.Queue[Any]]) -> None:
        retry = BackgroundRetry(f"queue {queues[0].name!r}", self._client.aio.rng)
        while True:
            while self._free_slots() <= 0:
                self._has_room.clear()
                await self._has_room.wait()
            try:
                claims = await aio.QueueGroup(queues, client=self._client.aio).claim_many(self._free_slots())
            except (QueueClosed, SessionLost):  # retry on the recreated queue, or in a new session
                if not self._client.closed:
                    continue
                return
            except (LimitReached, Overloaded) as error:  # too many waiters: poll with backoff
                await asyncio.sleep(retry.next_delay_s(error))
                continue
            except RaftcoordError as error:
                self._fail(error)
                return
            retry.reset()
            self._suspect = claims[0] if self._is_suspect(claims[0]) else None  # the cluster sends it alone
            self._held.update(claims)
            self._buffered.extend(claims)
            self._wake()
            queues.rotate(-1 - [queue.name for queue in queues].index(claims[-1].name))

    async def _claim_now(self, name: str) -> Claim | None:
        async for claim in aio.Queue[Any](name, client=self._client.aio).claims(timeout=0):
            self._held.add(claim)
            return claim
        return None

    def _schedule_acks(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LINGER_S, self._send_pending_acks)

    def _send_pending_acks(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        # Reset before draining, so that a concurrent ack starts a new timer.
        self._timer = None
        self._is_ack_scheduled = False
        while self._pending_acks:
            self._start_settling(self._pending_acks.popleft(), acknowledge)
        self._client.aio._cork_writes()

    async def _settle(self, claim: Claim, action: SettleAction) -> None:
        if (task := self._start_settling(claim, action)) is not None:
            await task

    def _start_settling(self, claim: Claim, action: SettleAction) -> asyncio.Task[None] | None:
        if claim not in self._held:  # already settled
            return None
        self._held.remove(claim)
        task = _create_detached_task(self._run_settle_action(claim, action))
        self._settle_tasks.add(task)
        task.add_done_callback(self._settle_tasks.discard)
        self._has_room.set()  # the next claim is batched with this request
        return task

    async def _run_settle_action(self, claim: Claim, action: SettleAction) -> None:
        try:
            await action(claim)
        except (LockLost, QueueClosed, ClientClosed, OutcomeUnknown) as error:
            # The message was redelivered or deleted, or the client is still retrying the call.
            logger.info("message_not_settled queue=%r error=%r", claim.name, error)
        except RaftcoordError as error:
            self._fail(error)

    async def _requeue_all(self, requeue: SettleAction) -> None:
        self._send_pending_acks()
        for claim in list(self._held):
            self._remove_buffered(claim)
            self._start_settling(claim, requeue)
        await self._flush()

    async def _flush(self) -> None:
        self._send_pending_acks()
        if self._settle_tasks:
            await asyncio.wait(self._settle_tasks, timeout=FLUSH_TIMEOUT_S)

    def _fail(self, error: RaftcoordError) -> None:
        self._failure = error
        self._wake()


_prefetchers: Final[weakref.WeakSet[Prefetcher]] = weakref.WeakSet()


def _flush_all() -> None:
    for prefetcher in list(_prefetchers):
        prefetcher.flush()


call_at_exit(_flush_all)  # runs before the clients close


def _on_loop(function: Callable[[], object]) -> None:
    loop_thread().loop.call_soon_threadsafe(function)


def _create_detached_task(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    return asyncio.get_running_loop().create_task(coroutine, context=contextvars.Context())
