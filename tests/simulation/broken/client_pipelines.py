"""Broken variants of `client.pipeline()`."""

from collections.abc import Iterator
from typing import Any

from raftcoord.objects.client import pipeline_sender
from raftcoord.objects.client.pipeline_sender import Backlog
from raftcoord.protocol.errors import CallTimeout, OutcomeUnknown
from tests.simulation.broken.registry import patched, variant


@variant
def pipeline_continues_after_timeout() -> Iterator[None]:
    """A pipeline continues with its later writes after a put has timed out on a full queue."""
    send = Backlog._send

    async def broken(self: Any, operation: Any, first: Any, *, is_alone: bool) -> bool:
        try:
            return await send(self, operation, first, is_alone=is_alone)
        except CallTimeout:
            return True

    with patched(Backlog, _send=broken):
        yield


@variant
def pipeline_resends_after_unknown_outcome() -> Iterator[None]:
    """A pipeline sends a batch again as new requests, although the batch may have taken effect."""
    send = Backlog._send

    async def broken(self: Any, operation: Any, first: Any, *, is_alone: bool) -> bool:
        try:
            return await send(self, operation, first, is_alone=is_alone)
        except OutcomeUnknown:
            if is_alone:
                raise
            return False

    with patched(Backlog, _send=broken):
        yield


@variant
def pipeline_merges_in_reverse() -> Iterator[None]:
    """A pipeline merges consecutive writes to one object in reverse order."""
    merge = pipeline_sender._merge
    with patched(pipeline_sender, _merge=lambda run: merge(run[::-1])):
        yield
