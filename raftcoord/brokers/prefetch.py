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
from raftcoord.client.background import Refusals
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

AHEAD_MAX: Final = 100  # messages that are claimed and not yet taken
HELD_MAX: Final = 10_000  # messages that are not yet settled, whatever `prefetch` says
# Acknowledgements wait for so long, or until half of the prefetch is done. Then they and the next claim share
# one entry of the log: for short tasks, the syncs of three replicas would cost more than the work.
LINGER_S: Final = 0.005

Claim = aio.Claim[Any]
Ending = Callable[[Claim], Coroutine[Any, Any, object]]


async def acknowledge(claim: Claim) -> None:
    """End a claim whose message is done."""
    await claim.ack()


async def give_back(claim: Claim) -> None:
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
        self._arrived: deque[Claim] = deque()
        self._done: deque[Claim] = deque()  # whose acknowledgement lingers
        self._lingers = False
        self._prefetch = 0
        self._failure: RaftcoordError | None = None
        # All that follows belongs to the loop thread.
        self._held: set[Claim] = set()
        self._timer: asyncio.TimerHandle | None = None
        self._has_room = asyncio.Event()
        self._changing = asyncio.Lock()
        self._claiming: asyncio.Task[None] | None = None
        self._settling: set[asyncio.Task[Any]] = set()
        _intakes.add(self)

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
            claim = self._arrived.popleft()
        except IndexError:
            return None
        if len(self._arrived) == AHEAD_MAX // 2:
            _on_loop(self._has_room.set)
        return claim

    def take_now(self, queue: str) -> Claim | None:
        """Ask the cluster for the first message of a queue, whatever the prefetch says."""
        return self._client.run(self._claim_now(queue))

    def settle(self, claim: Claim, ending: Ending) -> None:
        """End a claim, and wait for the answer. If the cluster refuses that, `take` raises."""
        self._run(self._settle(claim, ending))

    def acknowledge_soon(self, claim: Claim) -> None:
        """Acknowledge a message within `LINGER_S`, and do not wait for the answer."""
        self._done.append(claim)
        if len(self._done) >= min(self._prefetch or AHEAD_MAX, AHEAD_MAX) // 2:
            _on_loop(self._acknowledge_done)
        elif not self._lingers:
            self._lingers = True
            _on_loop(self._linger)

    def flush(self) -> None:
        """Send the acknowledgements that linger, and wait for all answers."""
        if self._done or self._settling:
            self._run(self._flush())

    def close(self) -> None:
        """Claim nothing more, give back all that is not settled, and wait for all answers."""
        self.consume(())
        self._run(self._give_back_all())

    def _run(self, coroutine: Coroutine[Any, Any, None]) -> None:
        if (
            self._generation == forking.generation and not is_exiting()
        ):  # the end of the session gives all back
            self._client.run(coroutine)
        else:
            coroutine.close()

    async def _consume(self, queues: list[aio.Queue[Any]]) -> None:
        names = {queue.name for queue in queues}
        async with self._changing:
            if self._claiming is not None:
                self._claiming.cancel()
                await asyncio.wait({self._claiming})
            self._claiming = None
            for claim in self._arrived.copy():
                if claim.name not in names and self._withdraw(claim):
                    self._start(claim, give_back)
            if names:  # in a context of its own: the call that starts it ends long before it does
                self._claiming = _task_apart(self._claim_all(deque(queues)))

    def _withdraw(self, claim: Claim) -> bool:
        """Return whether a message has arrived and was not taken; then it never will be."""
        try:
            self._arrived.remove(claim)
        except ValueError:
            return False
        return True

    def _room(self) -> int:
        held_max = min(self._prefetch or HELD_MAX, HELD_MAX)
        return min(held_max - len(self._held), AHEAD_MAX - len(self._arrived))

    async def _claim_all(self, queues: deque[aio.Queue[Any]]) -> None:
        refusals = Refusals(f"queue {queues[0].name!r}", self._client.aio.rng)
        while True:
            while self._room() <= 0:
                self._has_room.clear()
                await self._has_room.wait()
            try:
                claims = await aio.QueueGroup(queues, client=self._client.aio).claim_many(self._room())
            except (QueueClosed, SessionLost):  # the next wait is for a new queue, or in a new session
                if not self._client.closed:
                    continue
                return
            except (LimitReached, Overloaded) as error:  # too many wait: ask now and then instead
                await asyncio.sleep(refusals.pause_s(error))
                continue
            except RaftcoordError as error:
                self._fail(error)
                return
            refusals.end()
            self._held.update(claims)
            self._arrived.extend(claims)
            self._wake()
            queues.rotate(-1 - [queue.name for queue in queues].index(claims[-1].name))

    async def _claim_now(self, name: str) -> Claim | None:
        async for claim in aio.Queue[Any](name, client=self._client.aio).claims(timeout=0):
            self._held.add(claim)
            return claim
        return None

    def _linger(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LINGER_S, self._acknowledge_done)

    def _acknowledge_done(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer, self._lingers = None, False  # first: what a thread adds from now on starts a new timer
        while self._done:
            self._start(self._done.popleft(), acknowledge)
        self._client.aio._send_together()

    async def _settle(self, claim: Claim, ending: Ending) -> None:
        if (task := self._start(claim, ending)) is not None:
            await task

    def _start(self, claim: Claim, ending: Ending) -> asyncio.Task[None] | None:
        if claim not in self._held:  # it was given back
            return None
        self._held.remove(claim)
        task = _task_apart(self._end(claim, ending))
        self._settling.add(task)
        task.add_done_callback(self._settling.discard)
        self._has_room.set()  # the next claim travels with this call
        return task

    async def _end(self, claim: Claim, ending: Ending) -> None:
        try:
            await ending(claim)
        except (LockLost, QueueClosed, ClientClosed, OutcomeUnknown) as error:
            # Another worker has the message, or nobody needs it, or the client repeats the call.
            logger.info("message_not_settled queue=%r error=%r", claim.name, error)
        except RaftcoordError as error:
            self._fail(error)

    async def _give_back_all(self) -> None:
        self._acknowledge_done()
        for claim in list(self._held):
            self._withdraw(claim)
            self._start(claim, give_back)
        await self._flush()

    async def _flush(self) -> None:
        self._acknowledge_done()
        if self._settling:
            await asyncio.wait(self._settling)

    def _fail(self, error: RaftcoordError) -> None:
        self._failure = error
        self._wake()


_intakes: Final[weakref.WeakSet[Prefetcher]] = weakref.WeakSet()


def _flush_all() -> None:
    for intake in list(_intakes):
        intake.flush()


call_at_exit(_flush_all)  # before the clients close


def _on_loop(function: Callable[[], object]) -> None:
    loop_thread().loop.call_soon_threadsafe(function)


def _task_apart(coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
    return asyncio.get_running_loop().create_task(coroutine, context=contextvars.Context())
