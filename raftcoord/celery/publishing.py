"""Where the messages go that a thread publishes: into their queues at once, into a pipeline, or into a list.

Invariants:
  1. Outside of a block of this file, `publish` returns after a majority of the replicas has the message.
  2. The outermost block decides. So a group within `pipeline` waits at the end of that block only.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from typing import Any, ClassVar, Final, NamedTuple

from kombu.exceptions import OperationalError

from raftcoord import Client, Pipeline, Queue
from raftcoord.brokers.clients import raise_outages_as
from raftcoord.celery.messages import Payload, encode_message, put_options
from raftcoord.celery.routing import Binding, Target, iter_bindings, queue_handle
from raftcoord.client import forking
from raftcoord.client.timeouts import Timeout
from raftcoord.objects.queue.options_handle import ItemOptions


class OutgoingMessage(NamedTuple):
    """A message for one queue."""

    payload: Payload
    queue: Queue[Any]
    item: list[Any]
    options: ItemOptions


class Publisher:
    """Puts messages at once."""

    def bindings(self, client: Client, exchange: str) -> list[Binding]:
        """Return the bindings of an exchange."""
        return [binding for _, binding in iter_bindings(client, exchange)]

    def send(self, client: Client, messages: list[OutgoingMessage], timeout: Timeout) -> None:
        """Put a message into its queues."""
        if len(messages) == 1:
            messages[0].queue.put(messages[0].item, timeout, **messages[0].options)
        elif messages:
            with client.pipeline(timeout) as writes:
                _put(writes, messages)


def _put(writes: Pipeline, messages: list[OutgoingMessage]) -> None:
    for message in messages:
        writes.put(message.queue, message.item, **message.options)


class _PipelinePublisher(Publisher):
    """Puts messages without waiting for the answers. It reads bindings again only if this process binds."""

    bindings_version: ClassVar[int] = (
        0  # of all threads: they share connections, each of which declares a queue once
    )

    def __init__(self, exit_stack: contextlib.ExitStack) -> None:
        self._exit_stack = exit_stack
        self._pipelines: dict[Client, Pipeline] = {}
        self._bindings: dict[tuple[Client, str], tuple[int, list[Binding]]] = {}

    def bindings(self, client: Client, exchange: str) -> list[Binding]:
        cached = self._bindings.get((client, exchange))
        if cached is None or cached[0] != self.bindings_version:
            cached = self._bindings[client, exchange] = (
                self.bindings_version,
                super().bindings(client, exchange),
            )
        return cached[1]

    def send(self, client: Client, messages: list[OutgoingMessage], timeout: Timeout) -> None:
        if client not in self._pipelines:
            self._exit_stack.enter_context(raise_outages_as(OperationalError))
            self._pipelines[client] = self._exit_stack.enter_context(client.pipeline(timeout))
        _put(self._pipelines[client], messages)


class _Collector(Publisher):
    def __init__(self) -> None:
        self.messages: list[OutgoingMessage] = []

    def send(self, client: Client, messages: list[OutgoingMessage], timeout: Timeout) -> None:
        self.messages += messages


_DIRECT_PUBLISHER: Final = Publisher()


class _ThreadState(threading.local):
    publisher: Publisher = _DIRECT_PUBLISHER


_thread_state: Final = _ThreadState()
forking.call_in_child(
    lambda: setattr(_thread_state, "publisher", _DIRECT_PUBLISHER)
)  # a child may never end its parent's block


@contextlib.contextmanager
def _use_publisher(publisher: Publisher) -> Iterator[None]:
    previous, _thread_state.publisher = _thread_state.publisher, publisher
    try:
        yield
    finally:
        _thread_state.publisher = previous


@contextlib.contextmanager
def pipeline() -> Iterator[None]:
    """Publish without waiting for each answer: `with pipeline(): for order in orders: ship.delay(order)`.

    It counts for the tasks that this thread publishes in the block. They arrive in their order. When the
    block has ended, a majority of the replicas has all of them. Groups and chords do this by themselves.

    Raises:
        kombu.exceptions.OperationalError: no replica answered in time. Some first tasks may have arrived.
        RaftcoordError: the cluster has refused a task, and none after it was published.
    """
    if _thread_state.publisher is not _DIRECT_PUBLISHER:
        yield
        return
    with contextlib.ExitStack() as exit_stack, _use_publisher(_PipelinePublisher(exit_stack)):
        yield


@contextlib.contextmanager
def collect_messages() -> Iterator[list[OutgoingMessage]]:
    """Put nothing that this thread publishes in the block, but list it."""
    collector = _Collector()
    with _use_publisher(collector):
        yield collector.messages


def invalidate_bindings() -> None:
    """A binding was stored. A pipeline that went by what it had read would drop the messages for it."""
    _PipelinePublisher.bindings_version += 1


def matching_targets(client: Client, exchange: str, routing_key: str) -> list[Target]:
    """Return the queues that get a message of an exchange, each of them once."""
    bindings = _thread_state.publisher.bindings(client, exchange)
    return list(
        {binding.target.name: binding.target for binding in bindings if binding.matches(routing_key)}.values()
    )


def publish(client: Client, payload: Payload, targets: list[Target], timeout: Timeout) -> None:
    """Put a message into queues."""
    item = encode_message(payload)
    messages = [
        OutgoingMessage(
            payload, queue_handle(client, target), item, put_options(payload, target.message_ttl_ms)
        )
        for target in targets
    ]
    _thread_state.publisher.send(client, messages, timeout)
