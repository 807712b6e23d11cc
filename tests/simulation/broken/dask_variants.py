"""Planted bugs in `raftcoord.dask`."""

from collections.abc import Iterator
from typing import Any

from raftcoord.dask import bridge
from raftcoord.dask.pub import StoredSub
from tests.simulation.broken.registry import patched, variant


@variant
def grant_of_cancelled_task_stays() -> Iterator[None]:
    """A lock granted to a Dask task after its cancellation stays held."""

    async def broken(function: Any, undo: Any) -> Any:
        return await bridge.call_async(function())

    with patched(bridge, call_undoable=broken):
        yield


@variant
def last_message_read_twice() -> Iterator[None]:
    """A subscription fetches its last message a second time."""
    fill = StoredSub.fill

    async def broken(sub: Any, timeout_s: float | None) -> None:
        await fill(sub, timeout_s)
        sub._offset -= 1

    with patched(StoredSub, fill=broken):
        yield
