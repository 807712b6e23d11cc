"""The replacement for `distributed.Event`."""

from typing import Any, ClassVar

from raftcoord import aio
from raftcoord.client.timeouts import Timeout
from raftcoord.dask.client_end import until_closed
from raftcoord.dask.handle import DaskHandle
from raftcoord.dask.names import seconds
from raftcoord.protocol.errors import NoAnswer, NotConnected
from raftcoord.protocol.public import public
from raftcoord.sync.client import SyncClientBase


@public("raftcoord.dask")
class Event(DaskHandle[aio.Event]):
    """A distributed event: a flag that starts out clear, and that any number of clients can wait for.

    Args:
        name: the event name. None generates a random name.
        client: the Dask client. Defaults to the current task's or process's client.
        address: the replica addresses. Defaults to those from the plugin or the Dask configuration.
    """

    KIND: ClassVar[str] = "event"

    def _make(self, client: SyncClientBase) -> aio.Event:
        return aio.Event(self._store_name, client.aio)

    def wait(self, timeout: Timeout = None) -> Any:
        """Wait until the event is set. Return True, or False on timeout.

        Args:
            timeout: seconds, a string such as "200ms", or a timedelta. None waits indefinitely.

        Raises:
            TimeoutError: no replica responded within `raftcoord.timeout`, after any timeout of this call.
        """
        timeout_s = seconds(timeout)
        wait = _is_set_in_time(self._object, timeout_s)
        return self._run(until_closed(self._ending_client(), timeout_s, wait, is_test=True))

    def set(self) -> Any:
        """Set the event, waking all waiters.

        Raises:
            TimeoutError: no replica responded within `raftcoord.timeout`.
        """
        return self._run(_without_result(self._object.set()))

    def clear(self) -> Any:
        """Clear the event.

        Raises:
            TimeoutError: no replica responded within `raftcoord.timeout`.
        """
        return self._run(_without_result(self._object.clear()))

    def is_set(self) -> Any:
        """Return whether the event is set.

        Raises:
            TimeoutError: no replica responded within `raftcoord.timeout`.
        """
        return self._run(self._object.is_set())


async def _is_set_in_time(event: aio.Event, timeout_s: float | None) -> bool:
    try:
        return await event.wait(timeout_s)
    except NotConnected as error:
        if not timeout_s or isinstance(error, NoAnswer):  # `raftcoord.timeout` has passed already
            raise
    return await event.is_set()  # the first session may take longer to open than a short wait


async def _without_result(call: Any) -> None:
    await call
