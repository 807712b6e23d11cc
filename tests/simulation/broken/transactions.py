"""Planted bugs in operations that need a consistent view: transactions and queue listings."""

from collections.abc import Iterator
from typing import Any

from raftcoord.objects.client.transaction import Transaction
from raftcoord.objects.queue.replica import admission
from raftcoord.objects.queue.replica.queue import Queue
from raftcoord.objects.queue.replica.ready_items import ReadyItems
from raftcoord.objects.queue.replica.state import Queues
from raftcoord.protocol.operation import SEQUENCE_MAX
from tests.simulation.broken.registry import patched, variant


@variant
def queue_listing_cursor_shifts() -> Iterator[None]:
    """A queue listing resumes at a distance from the head, although items were taken in the meantime."""
    with patched(ReadyItems, head=lambda *_: 0):
        yield


@variant
def transaction_reads_without_snapshot() -> Iterator[None]:
    """A read-only transaction reads its variables one by one, without a consistent snapshot."""
    read = Transaction._read

    async def broken(self: Any, variable: Any) -> Any:
        self._since, self._until = 0, SEQUENCE_MAX
        return await read(self, variable)

    with patched(Transaction, _read=broken):
        yield


@variant
def transaction_prechecks_puts_in_isolation() -> Iterator[None]:
    """A transaction prechecks each put in isolation, ignoring its earlier puts."""
    admit = admission.PendingPuts.admit

    def broken(self: Any, put: Any) -> Any:
        return admit(admission.PendingPuts(self._kind, put.name), put)

    with patched(admission.PendingPuts, admit=broken):
        yield


@variant
def waits_served_during_transaction() -> Iterator[None]:
    """A waiter gets the first of a transaction's two items, although the second has a higher priority."""
    serve = Queues._serve_and_drop

    def broken(self: Any, one: Queue) -> None:
        put_off, self.context.deferred_wakeups = self.context.deferred_wakeups, None
        serve(self, one)
        self.context.deferred_wakeups = put_off

    with patched(Queues, _serve_and_drop=broken):
        yield
