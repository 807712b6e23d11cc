"""The asyncio `Pipeline`. `pipeline_sender.py` batches and sends its writes."""

import asyncio
from types import TracebackType
from typing import Any, Final, Self, Unpack, cast

from raftcoord.client.client import AsyncClientBase
from raftcoord.client.timeouts import Timeout, parse_timeout
from raftcoord.client.values.typed_values import T
from raftcoord.objects.client.pipeline_sender import Backlog, Write
from raftcoord.objects.client.transaction import check_handle_type
from raftcoord.objects.queue.handles.declarations import ItemOptions, put_operation
from raftcoord.objects.queue.handles.handle import Queue
from raftcoord.objects.topic.handle import Pub
from raftcoord.objects.variable.handle import Variable, checked_number, parse_ttl_ms, set_operation
from raftcoord.objects.variable.operations import Add, Delete
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.protocol.public import public

_YIELD_INTERVAL_S: Final = 0.001
_YIELDS_MAX: Final = 16  # enough iterations of the event loop to process a response and send a request


@public("raftcoord.aio")
class Pipeline:
    """Batches writes without waiting for each response; see `Client.pipeline`.

    Writes take effect once and in call order. After the first error, no later write takes effect, and further
    calls, `flush` and the end of the block raise that error. A call waits while 10,000 calls or 16 MiB are
    unacknowledged.
    """

    def __init__(self, client: AsyncClientBase, timeout: Timeout = None) -> None:
        self._backlog = Backlog(client, parse_timeout(timeout), lambda function: function())
        self._now = client.clock.now
        self._yielded_at = self._now()

    def __repr__(self) -> str:
        return f"<aio.Pipeline {self._backlog!r}>"

    @property
    def done(self) -> int:
        """The number of calls, counted from the first, that are known to have taken effect."""
        return self._backlog.for_this_process().done

    async def put(self, queue: Queue[T], value: T, **item: Unpack[ItemOptions]) -> None:
        """Append an item, like `Queue.put`. While the queue is full, later writes wait behind it."""
        check_handle_type(queue, "put", of="pipeline")
        await self._add(put_write(queue, value, item))

    async def publish(self, topic: Pub[T], message: T) -> None:
        """Publish a message to a topic."""
        check_handle_type(topic, "publish", of="pipeline")
        await self._add(publish_write(topic, message))

    async def set(
        self, variable: Variable[T], value: T, *, ttl: Timeout = None, ephemeral: bool = False
    ) -> None:
        """Set a variable, like `Variable.set`."""
        check_handle_type(variable, "set", of="pipeline")
        await self._add(Write(set_operation(variable, value, ttl, ephemeral), variable))

    async def add(self, variable: Variable[Any], n: float = 1, *, ttl: Timeout = None) -> None:
        """Add a number to a variable, like `Variable.add`."""
        check_handle_type(variable, "add", of="pipeline")
        await self._add(add_write(variable, checked_number(n), ttl))

    async def delete(self, variable: Variable[Any]) -> None:
        """Delete a variable."""
        check_handle_type(variable, "delete", of="pipeline")
        await self._add(Write(Delete(variable._key), variable))

    async def flush(self) -> None:
        """Wait until all earlier calls have taken effect. Cancelling the wait does not stop the pipeline.

        Raises:
            RaftcoordError: the error that the first failed call would have raised outside a pipeline.
        """
        await self._backlog.for_this_process().flush()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await end_block(self._backlog.for_this_process(), error)

    async def _add(self, write: Write) -> None:
        while not self._backlog.for_this_process().add(write):
            await self._backlog.for_this_process().wait_for_room()
        # A caller that awaits nothing else would starve the sender and the keepalives. Yield once per
        # interval that has passed, so that a slow caller does not slow them down. Yield only after `add`, or
        # a concurrent call could overtake this one.
        if (intervals := (self._now() - self._yielded_at) / _YIELD_INTERVAL_S) >= 1:
            for _ in range(min(int(intervals), _YIELDS_MAX)):
                await asyncio.tasks.sleep(0)
            self._yielded_at = self._now()


def put_write(queue: Queue[T], value: T, item: ItemOptions) -> Write:
    options = queue._declared_options.__enter__()  # `Backlog` calls `__exit__` once the put succeeds
    return Write(put_operation(queue._key, [queue._pack(value)], options, **item, wait=False), queue)


def publish_write(topic: Pub[T], message: T) -> Write:
    return Write(topic._operation([topic._pack(message)]), topic)


def add_write(variable: Variable[T], n: float, ttl: Timeout) -> Write:
    return Write(Add(variable._key, variable._pack(cast(T, n)), parse_ttl_ms(ttl)), variable)


async def end_block(backlog: Backlog, error: BaseException | None) -> None:
    """Flush at the end of a block that raised `error`, if any. After an interrupt, drop the writes."""
    if isinstance(error, GeneratorExit):  # the generator's caller left its loop; a note would go unseen
        error = None
    if isinstance(error, SystemExit) and error.code in (None, 0):  # the process is about to report success
        error = None
    if error is not None and not isinstance(error, Exception):
        backlog.drop()
        return
    try:
        await backlog.flush()
    except asyncio.CancelledError:
        backlog.drop()
        raise
    except RaftcoordError as failure:
        if error is None:
            raise
        if error.args != failure.args:
            error.add_note(f"The pipeline also failed, after {backlog.done} calls: {failure!r}")
