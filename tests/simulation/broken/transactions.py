"""Broken variants of what sees many things at one moment: transactions, and lists of items."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from broken.registry import patched, variant
from raftcoord.objects.queue import admission
from raftcoord.objects.queue.queue import Queue
from raftcoord.objects.queue.ready_items import ReadyItems
from raftcoord.objects.queue.state import Queues
from raftcoord.objects.store.transaction_handle import Transaction
from raftcoord.protocol.operation import SEQUENCE_MAX


@variant
def places_move_when_items_are_taken() -> Iterator[None]:
    """A list of items goes on so many items after the head, though some of those were taken meanwhile."""
    with patched(ReadyItems, head=lambda *_: 0):
        yield


@variant
def reads_of_different_moments() -> Iterator[None]:
    """A transaction that only reads takes whatever it finds, one variable after the other."""
    read = Transaction._read

    async def broken(self: Any, variable: Any) -> Any:
        self._since, self._until = 0, SEQUENCE_MAX
        return await read(self, variable)

    with patched(Transaction, _read=broken):
        yield


@variant
def changes_foreseen_alone() -> Iterator[None]:
    """A transaction checks each of its puts as if the others were not made before."""
    precheck = admission.precheck_puts
    with patched(admission, precheck_puts=lambda kind, puts: precheck(kind, puts[-1:])):
        yield


@variant
def waits_served_amid_a_transaction() -> Iterator[None]:
    """A worker gets the first of two items that a transaction puts, though the second one is more urgent."""
    serve = Queues._serve_and_drop

    def broken(self: Any, one: Queue) -> None:
        put_off, self.context.deferred_wakeups = self.context.deferred_wakeups, None
        serve(self, one)
        self.context.deferred_wakeups = put_off

    with patched(Queues, _serve_and_drop=broken):
        yield
