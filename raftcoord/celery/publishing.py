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
from raftcoord.brokers.clients import outages_as
from raftcoord.celery.messages import Payload, item_of, options_of
from raftcoord.celery.routing import Binding, Target, bindings_of, queue_of
from raftcoord.client import forking
from raftcoord.client.timeouts import Timeout
from raftcoord.objects.queue.options_handle import ItemOptions


class Letter(NamedTuple):
    """A message for one queue."""

    payload: Payload
    queue: Queue[Any]
    item: list[Any]
    options: ItemOptions


class Outlet:
    """Puts messages at once."""

    def bindings(self, client: Client, exchange: str) -> list[Binding]:
        """Return the bindings of an exchange."""
        return [binding for _, binding in bindings_of(client, exchange)]

    def send(self, client: Client, letters: list[Letter], timeout: Timeout) -> None:
        """Put a message into its queues."""
        if len(letters) == 1:
            letters[0].queue.put(letters[0].item, timeout, **letters[0].options)
        elif letters:
            with client.pipeline(timeout) as writes:
                _put(writes, letters)


def _put(writes: Pipeline, letters: list[Letter]) -> None:
    for letter in letters:
        writes.put(letter.queue, letter.item, **letter.options)


class _Pipelines(Outlet):
    """Puts messages without waiting for the answers. It reads bindings again only if this process binds."""

    binds: ClassVar[int] = 0  # of all threads: they share connections, each of which declares a queue once

    def __init__(self, ends: contextlib.ExitStack) -> None:
        self._ends = ends
        self._pipelines: dict[Client, Pipeline] = {}
        self._bindings: dict[tuple[Client, str], tuple[int, list[Binding]]] = {}

    def bindings(self, client: Client, exchange: str) -> list[Binding]:
        known = self._bindings.get((client, exchange))
        if known is None or known[0] != self.binds:
            known = self._bindings[client, exchange] = self.binds, super().bindings(client, exchange)
        return known[1]

    def send(self, client: Client, letters: list[Letter], timeout: Timeout) -> None:
        if client not in self._pipelines:
            self._ends.enter_context(outages_as(OperationalError))
            self._pipelines[client] = self._ends.enter_context(client.pipeline(timeout))
        _put(self._pipelines[client], letters)


class _Collector(Outlet):
    def __init__(self) -> None:
        self.letters: list[Letter] = []

    def send(self, client: Client, letters: list[Letter], timeout: Timeout) -> None:
        self.letters += letters


_AT_ONCE: Final = Outlet()


class _OfThread(threading.local):
    outlet: Outlet = _AT_ONCE


_here: Final = _OfThread()
forking.call_in_child(lambda: setattr(_here, "outlet", _AT_ONCE))  # a child may never end its parent's block


@contextlib.contextmanager
def _through(outlet: Outlet) -> Iterator[None]:
    before, _here.outlet = _here.outlet, outlet
    try:
        yield
    finally:
        _here.outlet = before


@contextlib.contextmanager
def pipeline() -> Iterator[None]:
    """Publish without waiting for each answer: `with pipeline(): for order in orders: ship.delay(order)`.

    It counts for the tasks that this thread publishes in the block. They arrive in their order. When the
    block has ended, a majority of the replicas has all of them. Groups and chords do this by themselves.

    Raises:
        kombu.exceptions.OperationalError: no replica answered in time. Some first tasks may have arrived.
        RaftcoordError: the cluster has refused a task, and none after it was published.
    """
    if _here.outlet is not _AT_ONCE:
        yield
        return
    with contextlib.ExitStack() as ends, _through(_Pipelines(ends)):
        yield


@contextlib.contextmanager
def collected() -> Iterator[list[Letter]]:
    """Put nothing that this thread publishes in the block, but list it."""
    collector = _Collector()
    with _through(collector):
        yield collector.letters


def note_binding() -> None:
    """A binding was stored. A pipeline that went by what it had read would drop the messages for it."""
    _Pipelines.binds += 1


def targets_of(client: Client, exchange: str, routing_key: str) -> list[Target]:
    """Return the queues that get a message of an exchange, each of them once."""
    bindings = _here.outlet.bindings(client, exchange)
    return list({one.target.name: one.target for one in bindings if one.matches(routing_key)}.values())


def publish(client: Client, payload: Payload, targets: list[Target], timeout: Timeout) -> None:
    """Put a message into queues."""
    item = item_of(payload)
    letters = [
        Letter(payload, queue_of(client, target), item, options_of(payload, target.message_ttl_ms))
        for target in targets
    ]
    _here.outlet.send(client, letters, timeout)
