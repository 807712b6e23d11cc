"""Dask's Event."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, ClassVar

from raftcoord import aio
from raftcoord.client.timeouts import Timeout
from raftcoord.dask.handle import DaskHandle
from raftcoord.dask.names import seconds
from raftcoord.protocol.errors import NotConnected
from raftcoord.protocol.public import public
from raftcoord.sync.client import Client as StoreClient


@public("raftcoord.dask")
class Event(DaskHandle[aio.Event]):
    """A flag that is clear until a client sets it, and that any number of clients wait for.

    Args:
        name: None makes a random one.
        client: a Dask client; None takes that of the task or process.
        address: of the replicas; None takes it from the plugin or from Dask's configuration.
    """

    KIND: ClassVar[str] = "event"

    def _make(self, client: StoreClient) -> aio.Event:
        return aio.Event(self._store_name, client.aio)

    def wait(self, timeout: Timeout = None) -> Any:
        """Wait until the event is set; return True, or False if that times out.

        Args:
            timeout: seconds, "200ms" or a timedelta; None waits for ever.

        Raises:
            TimeoutError: the call has no timeout or does not wait, and no replica answered within
                `raftcoord.timeout`.
        """
        timeout_s = seconds(timeout)
        return self._run(_is_set_in_time(self._object.wait(timeout_s), timeout_s))

    def set(self) -> Any:
        """Set the event; this ends all waits for it.

        Raises:
            TimeoutError: no replica answered within `raftcoord.timeout`.
        """
        return self._run(_without_result(self._object.set()))

    def clear(self) -> Any:
        """Clear the event. Raises: as `set`."""
        return self._run(_without_result(self._object.clear()))

    def is_set(self) -> Any:
        """Return whether the event is set. Raises: as `set`."""
        return self._run(self._object.is_set())


async def _is_set_in_time(wait: Coroutine[Any, Any, bool], timeout_s: float | None) -> bool:
    try:
        return await wait
    except NotConnected:
        if not timeout_s:
            raise  # else a program that called `wait()` would go on
        return False


async def _without_result(call: Any) -> None:
    await call
