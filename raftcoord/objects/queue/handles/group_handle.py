"""The asyncio `QueueGroup`, which claims from several queues with one call."""

import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from typing import Any, ClassVar, Generic, NoReturn

from raftcoord.client.client import AsyncClientBase
from raftcoord.client.fencing.context import in_force
from raftcoord.client.handle import Handle, TimeoutMessages, reject_misplaced_client
from raftcoord.client.timeouts import Timeout
from raftcoord.client.values.typed_values import T
from raftcoord.objects.queue.handles.acks import LINGER_S
from raftcoord.objects.queue.handles.batch import ClaimBatch
from raftcoord.objects.queue.handles.claim_handle import (
    CLAIM_TIMEOUT_MESSAGES,
    Claim,
    Origin,
    amend_options,
    batch_origin,
    check_options_conflict,
    claim_many,
    describe_queues,
    loss_callback,
)
from raftcoord.objects.queue.handles.handle import Queue
from raftcoord.objects.queue.handles.work import WorkTasks
from raftcoord.objects.queue.handles.worker_loop import ClaimLoop, StopSwitch, stop_loops
from raftcoord.objects.queue.operations import GROUP_QUEUES_MAX
from raftcoord.protocol.public import public
from raftcoord.protocol.values import Name
lazy from raftcoord.objects.limit.handle import RateLimit


@public("raftcoord.aio")
class QueueGroup(Handle, Generic[T]):
    """A set of queues that a worker claims from with a single blocking call.

    The item with the highest priority is delivered first. Ties go to the queue listed first. `Claim.name`
    identifies the queue that an item came from. A QueueGroup exists only in the client.

    Args:
        queues: 1 to 256 queues or queue names. The options and `type` of a `Queue` apply here too.
        client: the client to use, which the queues must share; None uses the current client.
    """

    KIND: ClassVar[str] = "queue"
    TIMEOUT_MESSAGES: ClassVar[TimeoutMessages] = CLAIM_TIMEOUT_MESSAGES

    def __init__(self, queues: Iterable[Queue[T] | Name], client: AsyncClientBase | None = None) -> None:
        reject_misplaced_client(queues=queues)
        if isinstance(queues, str | bytes) or not isinstance(queues, Iterable):
            raise TypeError(
                f"queues must be a list or other iterable, not a single {type(queues).__qualname__}"
            )
        self._queue_arguments = list(queues)
        if not 1 <= len(self._queue_arguments) <= GROUP_QUEUES_MAX:
            raise ValueError(
                f"a QueueGroup must have 1 to {GROUP_QUEUES_MAX} queues, not {len(self._queue_arguments)}"
            )
        given: list[Any] = [getattr(one, "_aio", one) for one in self._queue_arguments]  # unwrap sync queues
        if None in given:
            raise TypeError("a QueueGroup takes queues or queue names, not None")
        super().__init__(given[0].name if isinstance(given[0], Queue) else given[0], client)
        handles = [one if isinstance(one, Queue) else Queue(one, client=self._client) for one in given]
        for queue in handles:
            if queue.client is not self._client:
                raise ValueError(
                    f"{queue._what} uses a different client than its QueueGroup; pass the same client="
                )
        self._stop = StopSwitch()
        self._sources = tuple(queue._sources[0] for queue in handles)
        if len({source.key for source in self._sources}) < len(handles):
            raise ValueError("a QueueGroup cannot contain the same queue twice")

    def __repr__(self) -> str:
        return f"<aio.QueueGroup {self.names!r:.200} {self._client!r}>"

    def _options(self) -> dict[str, Any]:
        return {"queues": self._queue_arguments}

    @property
    def _what(self) -> str:
        return describe_queues(self._sources)

    _amend = amend_options

    def _raise_for_code(self, code: int, payload: Any) -> NoReturn:
        check_options_conflict(self._sources, code, payload)
        super()._raise_for_code(code, payload)

    @property
    def names(self) -> list[Name]:
        """The queue names, in the order given."""
        return [source.name for source in self._sources]

    def claim(self, timeout: Timeout = None, *, on_lost: Callable[[], object] | None = None) -> Claim[T]:
        """Like `Queue.claim`, across all the queues. Raises `QueueClosed` if any of them is deleted."""
        return Origin(self._client, self._sources, self._what, timeout, loss_callback(on_lost)).request()

    async def claim_many(
        self, count: int, timeout: Timeout = None, *, on_lost: Callable[[], object] | None = None
    ) -> ClaimBatch[Claim[T]]:
        """Like `Queue.claim_many`: wait for an item, then claim up to `count` across all the queues."""
        return await claim_many(self, batch_origin(self, timeout, on_lost), count)

    async def claims(
        self,
        timeout: Timeout = None,
        *,
        on_lost: Callable[[], object] | None = None,
        ack_with_next: bool = False,
        prefetch: int | None = None,
    ) -> AsyncGenerator[Claim[T], None]:
        """Like `Queue.claims`, across all the queues. The loop ends when any of them is deleted."""
        async with contextlib.aclosing(ClaimLoop[T](self, timeout, on_lost, ack_with_next, prefetch)) as loop:
            while (claim := loop.take(LINGER_S) or await loop.next()) is not None:
                yield claim._received() if in_force else claim

    async def work(
        self,
        handler: Callable[[Claim[T]], Awaitable[object]],
        *,
        concurrency: int = 1,
        timeout: Timeout = None,
        rate: RateLimit | None = None,
    ) -> None:
        """Like `Queue.work`, across all the queues."""
        await WorkTasks(self, handler, concurrency, timeout, rate).run()

    def stop_claims(self) -> None:
        """Like `Queue.stop_claims`, for this QueueGroup's loops."""
        stop_loops(self)
