"""Variants whose clients misreport a correct cluster's results, which only the callers' checks can see."""

from collections.abc import Iterator
from typing import Any

from raftcoord import aio
from raftcoord.objects.client.names import NameListing
from raftcoord.objects.client.watch import Watch
from tests.simulation.broken.registry import patched, variant


def _repeating_last(method: Any) -> Any:
    async def broken(*args: Any) -> Any:
        page = await method(*args)
        return page and [*page, page[-1]]

    return broken


def _with_timeout_times(factor: float, method: Any) -> Any:
    async def broken(self: Any, timeout: Any = None, **options: Any) -> Any:
        return await method(self, timeout and timeout * factor, **options)

    return broken


@variant
def listing_repeats_last_name() -> Iterator[None]:
    """Each page of a listing ends with its last name twice."""
    with patched(NameListing, next_page=_repeating_last(NameListing.next_page)):
        yield


@variant
def watch_repeats_last_change() -> Iterator[None]:
    """A prefix watch reports the last change of each response twice."""
    with patched(Watch, next_changes=_repeating_last(Watch.next_changes)):
        yield


@variant
def transaction_sends_only_first_write() -> Iterator[None]:
    """A transaction drops every `set` after its first."""
    set_value = aio.Transaction.set

    def broken(self: Any, *args: Any, **options: Any) -> None:
        if not hasattr(self, "has_set"):
            set_value(self, *args, **options)
        self.has_set = True

    with patched(aio.Transaction, set=broken):
        yield


@variant
def get_waits_past_its_timeout() -> Iterator[None]:
    """`Queue.get` waits ten times as long as its timeout."""
    with patched(aio.Queue, get=_with_timeout_times(10, aio.Queue.get)):
        yield


@variant
def get_gives_up_before_its_timeout() -> Iterator[None]:
    """`Queue.get` waits for a tenth of its timeout."""
    with patched(aio.Queue, get=_with_timeout_times(0.1, aio.Queue.get)):
        yield


@variant
def claims_share_their_headers() -> Iterator[None]:
    """Every claim has the headers of the first."""
    headers, first = aio.Claim.headers, {}
    with patched(aio.Claim, headers=property(lambda self: first.setdefault(0, headers.fget(self)))):
        yield


@variant
def claim_inherits_earlier_failure() -> Iterator[None]:
    """A claim of an item that never failed reports the failure of an earlier item."""
    last_failure, seen = aio.Claim.last_failure, [None]

    def broken(self: Any) -> Any:
        seen[0] = last_failure.fget(self) or seen[0]
        return seen[0]

    with patched(aio.Claim, last_failure=property(broken)):
        yield


@variant
def cancel_reports_success_when_too_late() -> Iterator[None]:
    """`Queue.cancel` returns True although no item matched."""
    cancel = aio.Queue.cancel

    async def broken(self: Any, **options: Any) -> bool:
        await cancel(self, **options)
        return True

    with patched(aio.Queue, cancel=broken):
        yield


@variant
def barrier_wait_returns_at_once() -> Iterator[None]:
    """`Barrier.wait` returns without waiting for the other parties."""

    async def broken(self: Any, timeout: Any = None) -> int:
        return 0

    with patched(aio.Barrier, wait=broken):
        yield
