"""Claims messages ahead for a worker, on the loop thread, while the worker's own threads do other things.

Invariants:
  1. There is one wait in the cluster, however many queues there are. Among equal priorities they take turns.
  2. A message that was claimed is in `held` until it is settled. So `close` can give all of them back.
  3. No more are claimed than `prefetch` permits. If that falls, the wait that has begun still counts.
  4. An acknowledgement that lingers is sent before the process ends in an orderly way.
  5. A forked child never touches what its parent has claimed.
"""

from __future__ import annotations

import asyncio
import contextvars
import weakref
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final

from raftcoord import Client, aio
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

BUFFERED_MAX: Final = 100  # messages that are claimed and not yet taken
HELD_MAX: Final = 10_000  # messages that are not yet settled, whatever `prefetch` says
# Acknowledgements wait for so long, or until half of the prefetch is done. Then they and the next claim share
# one entry of the log: for short tasks, the syncs of three replicas would cost more than the work.
LINGER_S: Final = 0.005

Claim = aio.Claim[Any]
SettleAction = Callable[[Claim], Coroutine[Any, Any, object]]


async def acknowledge(claim: Claim) -> None:
    """End a claim whose message is done."""
    await claim.ack()


async def requeue_claim(claim: Claim) -> None:
    """End a claim whose message is for another worker."""
    await claim.nack(delay=0)


class Prefetcher:
    """The messages that one consumer has claimed. Any thread may call its methods, but not the loop thread.

    Args:
        wake: is called on the loop thread when `take` has something new.
    """

    def __init__(self, client: Client, wake: Callable[[], object]) -> None:
        self._client, self._wake = client, wake
        self._generation = forking.generation
        self._buffered: deque[Claim] = deque()
        self._pending_acks: deque[Claim] = deque()  # whose acknowledgement lingers
        self._is_ack_scheduled = False
        self._prefetch = 0
        self._failure: RaftcoordError | None = None
        # All that follows belongs to the loop thread.
        self._held: set[Claim] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._has_room = asyncio.Event()
        self._consume_lock = asyncio.Lock()
        self._claim_task: asyncio.Task[None] | None = None
        self._settle_tasks: set[asyncio.Task[Any]] = set()
        _prefetchers.add(self)

    def consume(self, queues: Iterable[str]) -> None:
        """Claim from these queues from now on. Give back what has arrived from others, and was not taken.

        Raises:
            ValueError: they are more than one wait takes, or a name is too long.
        """
        handles = [aio.Queue[Any](name, client=self._client.aio) for name in queues]
        if len(handles) > GROUP_QUEUES_MAX:
            raise ValueError(f"a worker consumes at most {GROUP_QUEUES_MAX} queues: share them among workers")
        self._run(self._consume(handles))

    def set_prefetch(self, count: int) -> None:
        """Hold at most so many messages that are not settled; 0 for no bound."""
        self._prefetch = count
        _on_loop(self._has_room.set)

    def take(self) -> Claim | None:
        """Return the next message that has arrived; None if there is none.

        Raises:
            RaftcoordError: the cluster has refused something, once for each time.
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
        """Ask the cluster for the first message of a queue, whatever the prefetch says."""
        return self._client.run(self._claim_now(queue))

    def settle(self, claim: Claim, action: SettleAction) -> None:
        """End a claim, and wait for the answer. If the cluster refuses that, `take` raises."""
        self._run(self._settle(claim, action))

    def acknowledge_soon(self, claim: Claim) -> None:
        """Acknowledge a message within `LINGER_S`, and do not wait for the answer."""
        self._pending_acks.append(claim)
        if len(self._pending_acks) >= min(self._prefetch or BUFFERED_MAX, BUFFERED_MAX) // 2:
            _on_loop(self._send_pending_acks)
        elif not self._is_ack_scheduled:
            self._is_ack_scheduled = True
            _on_loop(self._schedule_acks)

    def flush(self) -> None:
        """Send the acknowledgements that linger, and wait for all answers."""
        if self._pending_acks or self._settle_tasks:
            self._run(self._flush())

    def close(self) -> None:
        """Claim nothing more, give back all that is not settled, and wait for all answers."""
        self.consume(())
        self._run(self._requeue_all())

    def _run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        if (
            self._generation == forking.generation and not is_exiting()
        ):  # the end of the session gives all back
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
            if names:  # in a context of its own: the call that starts it ends long before it does
                self._claim_task = _create_detached_task(self._claim_loop(deque(queues)))

    def _remove_buffered(self, claim: Claim) -> bool:
        """Return whether a message has arrived and was not taken; then it never will be."""
        try:
            self._buffered.remove(claim)
        except ValueError:
            return False
        return True

    def _free_slots(self) -> int:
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
            except (QueueClosed, SessionLost):  # the next wait is for a new queue, or in a new session
                if not self._client.closed:
                    continue
                return
            except (LimitReached, Overloaded) as error:  # too many wait: ask now and then instead
                await asyncio.sleep(retry.next_delay_s(error))
                continue
            except RaftcoordError as error:
                self._fail(error)
                return
            retry.reset()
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
        self._timer, self._is_ack_scheduled = (
            None,
            False,
        )  # first: what a thread adds from now on starts a new timer
        while self._pending_acks:
            self._start_settling(self._pending_acks.popleft(), acknowledge)
        self._client.aio._cork_writes()

    async def _settle(self, claim: Claim, action: SettleAction) -> None:
        if (task := self._start_settling(claim, action)) is not None:
            await task

    def _start_settling(self, claim: Claim, action: SettleAction) -> asyncio.Task[None] | None:
        if claim not in self._held:  # it was given back
            return None
        self._held.remove(claim)
        task = _create_detached_task(self._run_settle_action(claim, action))
        self._settle_tasks.add(task)
        task.add_done_callback(self._settle_tasks.discard)
        self._has_room.set()  # the next claim travels with this call
        return task

    async def _run_settle_action(self, claim: Claim, action: SettleAction) -> None:
        try:
            await action(claim)
        except (LockLost, QueueClosed, ClientClosed, OutcomeUnknown) as error:
            # Another worker has the message, or nobody needs it, or the client repeats the call.
            logger.info("message_not_settled queue=%r error=%r", claim.name, error)
        except RaftcoordError as error:
            self._fail(error)

    async def _requeue_all(self) -> None:
        self._send_pending_acks()
        for claim in list(self._held):
            self._remove_buffered(claim)
            self._start_settling(claim, requeue_claim)
        await self._flush()

    async def _flush(self) -> None:
        self._send_pending_acks()
        if self._settle_tasks:
            await asyncio.wait(self._settle_tasks)

    def _fail(self, error: RaftcoordError) -> None:
        self._failure = error
        self._wake()


_prefetchers: Final[weakref.WeakSet[Prefetcher]] = weakref.WeakSet()


def _flush_all() -> None:
    for prefetcher in list(_prefetchers):
        prefetcher.flush()


call_at_exit(_flush_all)  # before the clients close


def _on_loop(function: Callable[[], object]) -> None:
    loop_thread().loop.call_soon_threadsafe(function)


def _create_detached_task(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    return asyncio.get_running_loop().create_task(coroutine, context=contextvars.Context())
