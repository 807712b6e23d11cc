"""Broken variants of the read cache behind `Variable.get(max_age=…)`."""

from collections.abc import Iterator
from typing import Any

from raftcoord.client.session.read_cache import ReadCache
from raftcoord.objects.variable import cached_reads
from tests.simulation.broken.registry import patched, variant


@variant
def cache_age_counts_from_response() -> Iterator[None]:
    """A reading's age counts from its response, which may have been delayed for longer than `max_age`."""
    fill = cached_reads._fill

    async def broken(variable: Any, slot: Any, *arguments: Any, **options: Any) -> Any:
        reading = await fill(variable, slot, *arguments, **options)
        slot.reading = reading._replace(sent_at=variable._client.clock.now())
        return reading

    with patched(cached_reads, _fill=broken):
        yield


@variant
def cache_survives_own_write() -> Iterator[None]:
    """A client's write leaves the variable's reading in its cache."""
    with patched(ReadCache, on_send=lambda self, operation: None):
        yield


@variant
def cache_fills_during_own_write() -> Iterator[None]:
    """A client caches a read that it sends while its own write has no response yet."""
    with patched(ReadCache, _paths_being_written=lambda self: iter(())):
        yield
