"""Dequeues and prints items for `raftcoord queue get`, without losing any that are not read.

Each item is held as a loan (an unacknowledged delivery) until the reader of stdout has consumed it.

Invariants:
  1. An item is removed permanently only after it was printed and read. If the command fails earlier (a closed
     pipe, a full disk, a signal), the item is requeued.
  2. Requeued items return to the head in their original order, and their delivery count is unchanged.
  3. A pipe or a terminal gets one item at a time, because its reader can stop at any item. A file gets
     batches.
"""

import asyncio
import contextlib
import sys
from collections.abc import Sequence
from typing import Any, Final

from raftcoord import CallTimeout, Client, WrongType
from raftcoord.cli.output import echo_best_effort
from raftcoord.cli.pipe_reader import PipeReader, is_file_output
from raftcoord.cli.values import print_value, print_values
from raftcoord.client.session.pending_grants import GrantCheck, accepted_by, set_receipt
from raftcoord.client.values.typed_values import unpack_all
from raftcoord.objects.queue.handles.handle import Queue as AsyncQueue
from raftcoord.objects.queue.operations import ALL, Get
from raftcoord.protocol.values import unpack_value

_LOANS_INITIAL: Final = 8
_LOANS_MAX: Final = 256
_LOANS_BYTES: Final = 8 * 1024 * 1024  # approximate: estimated from the largest item so far


class _NotRead(Exception):
    """Raised in the accept hook to requeue the items of a loan."""


class _Loan:
    """The items of one `get` call, which are requeued unless `ack` is called. Bound to one event loop."""

    def __init__(self, queue: AsyncQueue[Any], timeout: float | None, count: int) -> None:
        loop = asyncio.get_running_loop()
        self.blobs: asyncio.Future[list[bytes]] = loop.create_future()
        self._was_read: asyncio.Future[bool] = loop.create_future()
        self._call = loop.create_task(self._take(queue, timeout, count))

    async def _take(self, queue: AsyncQueue[Any], timeout: float | None, count: int) -> None:
        set_receipt(None)  # the thread that starts this call does not wait for its result
        with accepted_by(self._accept):
            if count == ALL:  # one request; `get` would take every item before the first is written
                await queue._call(Get(queue._key, ALL, wait=False), None)
            else:
                await queue.get(timeout, count)
        if not self.blobs.done():
            self.blobs.set_result([])

    async def _accept(self, blobs: list[bytes], is_there: GrantCheck) -> None:
        self.blobs.set_result(blobs)
        if not await self._was_read:
            raise _NotRead

    async def wait_for_items(self) -> _Loan:
        """Wait for the items and return this loan. Errors of `Queue.get` propagate."""
        try:
            await asyncio.wait((self._call, self.blobs), return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            self._call.cancel()
            raise
        if not self.blobs.done():
            await self._call
        return self

    def ack(self) -> None:
        """Remove the items permanently. Thread-safe."""
        self._was_read.get_loop().call_soon_threadsafe(self._was_read.set_result, True)

    def requeue(self) -> None:
        """Requeue the items, unless they were acknowledged."""
        if not self._was_read.done():
            self._was_read.set_result(False)

    async def wait_settled(self) -> None:
        """Wait until the items are acknowledged or requeued.

        Raise SessionLost if the cluster requeued them first.
        """
        with contextlib.suppress(_NotRead, WrongType):  # `_Printer` has reported WrongType
            await self._call


async def _borrow(queue: AsyncQueue[Any], timeout: float | None, count: int) -> _Loan:
    return await _Loan(queue, timeout, count).wait_for_items()


async def _borrow_each(queue: AsyncQueue[Any], count: int) -> list[_Loan]:
    """Take up to `count` items without waiting, each as a separate loan."""
    pending = asyncio.gather(*(_borrow(queue, 0, 1) for _ in range(count)), return_exceptions=True)
    try:
        results = await asyncio.shield(pending)
    except asyncio.CancelledError:
        await _settle([result for result in await pending if isinstance(result, _Loan)])
        raise
    loans = [result for result in results if isinstance(result, _Loan)]
    for result in results:
        if isinstance(result, BaseException) and not isinstance(result, CallTimeout):
            await _settle(loans)
            raise result
    return loans


async def _settle(loans: Sequence[_Loan]) -> None:
    """Requeue all unacknowledged loans. Raise SessionLost if an item was requeued although it was read."""
    for loan in reversed(loans):  # newest first, because each returns to the head
        loan.requeue()
    await asyncio.gather(*(loan.wait_settled() for loan in loans))


def print_items(client: Client, name: str, count: int, timeout: float | None, *, raw: bool) -> None:
    """Dequeue and print exactly `count` items. All of them are requeued unless all are read.

    Raises:
        CallTimeout: too few items were available.
    """
    printer, queue = _Printer(client, raw=raw), AsyncQueue[Any](name, client=client.aio)
    printer.print_loans([client.run(printer.reader.run_while_open(_borrow(queue, timeout, count)))])


def print_all_items(client: Client, name: str, *, raw: bool) -> None:
    """Dequeue and print as many items as the queue holds now. Unread items are requeued."""
    printer, queue = _Printer(client, raw=raw, is_patient=True), AsyncQueue[Any](name, client=client.aio)
    remaining = client.run(queue.qsize())
    if is_file_output():
        while remaining > 0 and (count := printer.write_loan(client.run(_borrow(queue, 0, ALL)))):
            remaining -= count
        return
    batch_size = _LOANS_INITIAL
    largest_bytes = 1
    while remaining > 0:
        loans = client.run(_borrow_each(queue, min(remaining, batch_size)))
        if not loans:
            client.run(queue.qsize())  # raises if the cause is an unreachable cluster
            return
        remaining -= len(loans)
        largest_bytes = max(largest_bytes, *(len(blob) for loan in loans for blob in loan.blobs.result()))
        batch_size = max(1, min(_LOANS_MAX, _LOANS_BYTES // largest_bytes))
        printer.print_loans(loans)


class _Printer:
    """Prints loaned items to stdout, keeping pace with the reader."""

    def __init__(self, client: Client, *, raw: bool, is_patient: bool = False) -> None:
        self.reader = PipeReader(is_patient=is_patient)
        self._client = client
        self._raw = raw
        self._has_warned = False

    def print_loans(self, loans: Sequence[_Loan]) -> None:
        """Print the items one at a time, acknowledge the loans that were read, and requeue the rest."""
        try:
            for loan in loans:
                with self.reader.interrupted_if_unread():
                    for item in self._unpack_items(loan):
                        print_value(item, raw=self._raw)
                        self.reader.wait_until_read()
                    loan.ack()
        finally:
            self._client.run(_settle(loans))

    def write_loan(self, loan: _Loan) -> int:
        """Write all items of a loan at once, and return their number. If that fails, requeue them."""
        try:
            print_values(items := self._unpack_items(loan), raw=self._raw)
            loan.ack()
        finally:
            self._client.run(_settle([loan]))
        return len(items)

    def _unpack_items(self, loan: _Loan) -> list[Any]:
        try:
            return unpack_all(unpack_value, loan.blobs.result())
        except WrongType as error:
            if not self._has_warned:
                echo_best_effort(
                    f"raftcoord: {error}. Items that cannot be decoded are printed in serialized form",
                    sys.stderr,
                )
            self._has_warned = True
            items: list[Any] = error.value
            return items
