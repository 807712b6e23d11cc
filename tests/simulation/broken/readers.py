"""Planted bugs in listings, watches, and a client whose tasks are cancelled."""

from collections.abc import Iterator
from typing import Any

from raftcoord.client.core import Core
from raftcoord.client.reads.stale_reads import StaleRead
from raftcoord.objects.client import names
from raftcoord.objects.client.names import NameListing
from raftcoord.objects.client.watch import Watch
from raftcoord.server.api.deferred_watches import DeferredWatches
from tests.simulation.broken.registry import patched, variant


@variant
def unknown_age_is_new() -> Iterator[None]:
    """A stale read of unknown age is reported as current."""
    stale_read = names.stale_read

    async def broken(*arguments: Any) -> StaleRead:
        result = await stale_read(*arguments)
        return result._replace(age_s=result.age_s or 0.0)

    with patched(names, stale_read=broken):
        yield


@variant
def watch_starts_at_last_listing_page() -> Iterator[None]:
    """A watch asks for changes since the last page of its listing, and misses changes to earlier pages."""
    next_page = NameListing.next_page

    async def broken(names: Any) -> Any:
        page = await next_page(names)
        names.number = names.last_number
        return page

    with patched(NameListing, next_page=broken):
        yield


@variant
def late_listing_result_discarded() -> Iterator[None]:
    """A listing that completes after its caller has given up is discarded."""
    next_changes = Watch._next_changes

    async def broken(watch: Any, *arguments: Any) -> Any:
        if watch._last_number is not None:
            watch._pending_resync.value = None
        return await next_changes(watch, *arguments)

    with patched(Watch, _next_changes=broken):
        yield


@variant
def deferred_watch_misses_change() -> Iterator[None]:
    """A deferred watch stays deferred until its deadline, although its variable has changed."""
    with patched(DeferredWatches, on_changed=lambda self, names: None):
        yield


@variant
def deferred_watches_survive_step_down() -> Iterator[None]:
    """A former leader keeps its deferred watches, and requests a read barrier for them as a follower."""
    with patched(DeferredWatches, demote=lambda self: None):
        yield


@variant
def cancelled_client_never_reconnects() -> Iterator[None]:
    """The client never reconnects after the application has cancelled all tasks of its loop."""
    with patched(Core, _on_connection_task_done=lambda core, link: None):
        yield
