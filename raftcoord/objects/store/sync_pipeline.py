"""Pipelines for threads: the caller's thread packs the values, and does not wait for the loop thread."""

from __future__ import annotations

from collections.abc import Callable
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, Unpack

from raftcoord.client.timeouts import Timeout, parse_timeout
from raftcoord.client.typed_values import T
from raftcoord.objects.queue.options_handle import ItemOptions
from raftcoord.objects.store.pipeline_handle import add_write, end_block, publish_write, put_write
from raftcoord.objects.store.pipeline_sender_handle import Backlog, Write
from raftcoord.objects.store.sync_transaction import aio_of
from raftcoord.objects.variable.handle import checked_number, set_operation
from raftcoord.objects.variable.operations import Delete
from raftcoord.protocol.public import public
from raftcoord.sync.loop_thread import loop_thread

if TYPE_CHECKING:
    from raftcoord.objects.queue.sync import Queue
    from raftcoord.objects.topic.sync import Pub
    from raftcoord.objects.variable.sync import Variable
    from raftcoord.sync.client import Client


@public("raftcoord")
class Pipeline:
    """Writes that do not wait for their answers; see `Client.pipeline`. Threads may share it.

    They take effect once, and in the order of the calls. After the first error no later one does: each call,
    `flush` and the end of the block then raise that error. A call waits while 10 000 calls or 16 MiB are
    unanswered.
    """

    def __init__(self, client: Client, timeout: Timeout = None) -> None:
        self._client = client
        self._backlog = Backlog(client.aio, parse_timeout(timeout), _on_loop_thread)

    def __repr__(self) -> str:
        return f"<Pipeline {self._backlog!r}>"

    @property
    def done(self) -> int:
        """How many calls are known to have taken effect; they are the first ones."""
        return self._backlog.for_this_process().done

    def put(self, queue: Queue[T], value: T, **item: Unpack[ItemOptions]) -> None:
        """Append an item, as `Queue.put` does. While the queue is full, later calls stay behind this one."""
        self._add(put_write(aio_of(queue, "put", "pipeline"), queue._stored(value), item))

    def publish(self, topic: Pub[T], message: T) -> None:
        """Publish a message."""
        self._add(publish_write(aio_of(topic, "publish", "pipeline"), topic._stored(message)))

    def set(self, variable: Variable[T], value: T, *, ttl: Timeout = None, ephemeral: bool = False) -> None:
        """Set a variable, as `Variable.set` does."""
        aio = aio_of(variable, "set", "pipeline")
        self._add(Write(set_operation(aio, variable._stored(value), ttl, ephemeral), aio))

    def add(self, variable: Variable[Any], n: float = 1, *, ttl: Timeout = None) -> None:
        """Add a number to a variable, as `Variable.add` does."""
        aio = aio_of(variable, "add", "pipeline")
        self._add(add_write(aio, variable._stored(checked_number(n)), ttl))

    def delete(self, variable: Variable[Any]) -> None:
        """Make a variable unset."""
        aio = aio_of(variable, "delete", "pipeline")
        self._add(Write(Delete(aio._key), aio))

    def flush(self) -> None:
        """Wait until all calls so far have taken effect. If this is interrupted, the pipeline goes on.

        Raises:
            RaftcoordError: what the first call that failed would have raised alone.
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
