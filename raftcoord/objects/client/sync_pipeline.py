"""The synchronous `Pipeline`. The caller's thread packs values and does not wait for the event loop."""

from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, Unpack

from raftcoord.client.timeouts import Timeout, parse_timeout
from raftcoord.client.values.typed_values import T
from raftcoord.objects.client.pipeline import add_write, end_block, publish_write, put_write
from raftcoord.objects.client.pipeline_sender import Backlog, Write
from raftcoord.objects.client.sync_transaction import aio_of
from raftcoord.objects.queue.handles.declarations import ItemOptions
from raftcoord.objects.variable.handle import checked_number, set_operation
from raftcoord.objects.variable.operations import Delete
from raftcoord.protocol.public import public
from raftcoord.sync.loop_thread import loop_thread

if TYPE_CHECKING:
    from raftcoord.objects.queue.handles.sync import Queue
    from raftcoord.objects.topic.sync import Pub
    from raftcoord.objects.variable.sync import Variable
    from raftcoord.sync.client import SyncClientBase


@public("raftcoord")
class Pipeline:
    """Batches writes without waiting for each response; see `Client.pipeline`. Threads can share a pipeline.

    Writes take effect once and in call order. After the first error, no later write takes effect, and further
    calls, `flush` and the end of the block raise that error. A call waits while 10,000 calls or 16 MiB are
    unacknowledged.
    """

    def __init__(self, client: "SyncClientBase", timeout: Timeout = None) -> None:
        self._client = client
        self._backlog = Backlog(client.aio, parse_timeout(timeout), _on_loop_thread)

    def __repr__(self) -> str:
        return f"<Pipeline {self._backlog!r}>"

    @property
    def done(self) -> int:
        """The number of calls, counted from the first, that are known to have taken effect."""
        return self._backlog.for_this_process().done

    def put(self, queue: "Queue[T]", value: T, **item: Unpack[ItemOptions]) -> None:
        """Append an item, like `Queue.put`. While the queue is full, later writes wait behind it."""
        self._add(put_write(aio_of(queue, "put", "pipeline"), queue._stored(value), item))

    def publish(self, topic: "Pub[T]", message: T) -> None:
        """Publish a message to a topic."""
        self._add(publish_write(aio_of(topic, "publish", "pipeline"), topic._stored(message)))

    def set(self, variable: "Variable[T]", value: T, *, ttl: Timeout = None, ephemeral: bool = False) -> None:
        """Set a variable, like `Variable.set`."""
        aio = aio_of(variable, "set", "pipeline")
        self._add(Write(set_operation(aio, variable._stored(value), ttl, ephemeral), aio))

    def add(self, variable: "Variable[Any]", n: float = 1, *, ttl: Timeout = None) -> None:
        """Add a number to a variable, like `Variable.add`."""
        aio = aio_of(variable, "add", "pipeline")
        self._add(add_write(aio, variable._stored(checked_number(n)), ttl))

    def delete(self, variable: "Variable[Any]") -> None:
        """Delete a variable."""
        aio = aio_of(variable, "delete", "pipeline")
        self._add(Write(Delete(aio._key), aio))

    def flush(self) -> None:
        """Wait until all earlier calls have taken effect. Interrupting the wait does not stop the pipeline.

        Raises:
            RaftcoordError: the error that the first failed call would have raised outside a pipeline.
        """
        self._client.run(self._backlog.for_this_process().flush())

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._client.run(end_block(self._backlog.for_this_process(), error))

    def _add(self, write: Write) -> None:
        while not self._backlog.for_this_process().add(write):
            self._client.run(self._backlog.for_this_process().wait_for_room())


def _on_loop_thread(function: Callable[[], None]) -> None:
    loop_thread().loop.call_soon_threadsafe(function)
