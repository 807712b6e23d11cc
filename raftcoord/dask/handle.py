"""The base class of the Dask primitives: naming, the Dask client, pickling and the underlying handle.

Invariants:
  1. Creating, pickling or unpickling a handle sends no request to the Dask scheduler or to a replica.
  2. A handle wraps exactly one raftcoord handle, which tracks its grants.
"""

from __future__ import annotations

from collections.abc import Coroutine, Generator, Iterable
from typing import Any, ClassVar, Generic, TypeVar

from distributed import Client

from raftcoord.client import green
from raftcoord.client.addresses import Addresses, parse_addresses
from raftcoord.client.handle import Handle, without_defaults
from raftcoord.dask import bridge
from raftcoord.dask.names import store_name
from raftcoord.dask.shared_clients import Carried, shared_clients
from raftcoord.sync.client import SyncClientBase

_H = TypeVar("_H", bound=Handle)
_S = TypeVar("_S", bound="DaskHandle[Any]")
_T = TypeVar("_T")

_open_lock = green.native_lock()


class DaskHandle(Generic[_H]):
    """A handle for a named object. As in Dask, methods block, or return awaitables in asynchronous contexts.

    Args:
        name: a str, number or bytes, or a tuple or list of these. None generates a random name.
        client: the Dask client. Defaults to the current task's or process's client.
        address: the replica addresses, as "host:port,host:port,…". Defaults to those from the plugin or the
            Dask configuration.
    """

    KIND: ClassVar[str] = "object"

    def __init__(
        self, name: Any = None, client: Client | None = None, address: str | Iterable[str] | None = None
    ) -> None:
        self.name, self._store_name = store_name(name, self.KIND)
        self._init_state(client, address)

    def _init_state(self, client: Client | None, address: str | Iterable[str] | None) -> None:
        self._dask_client = client
        self._address = None if address is None else parse_addresses(address)
        self._carried: Carried | None = None
        self._store: tuple[SyncClientBase, _H] | None = None

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    @property
    def client(self) -> Client | None:
        """The Dask client of this handle, or None if there is none."""
        try:
            self._dask_client = bridge.dask_client(self._dask_client)
        except ValueError:
            return None
        return self._dask_client

    def __await__(self: _S) -> Generator[Any, None, _S]:
        async def itself() -> _S:
            return self

        return itself().__await__()

    # Pickling

    def __reduce__(self) -> tuple[Any, ...]:
        return _wake, (type(self), self._options(), self._address, self._cluster_hint())

    def _options(self) -> dict[str, Any]:
        """Return the constructor arguments that recreate this handle, except `client` and `address`."""
        return {"name": self.name}

    def _cluster_hint(self) -> Carried | None:
        return shared_clients.carry(self._address, self._carried)

    # The underlying handle

    def _make(self, client: SyncClientBase) -> _H:
        """Create the underlying raftcoord handle."""
        raise NotImplementedError

    @property
    def _object(self) -> _H:
        """The underlying raftcoord handle, created on first use. Use it only on the loop thread.

        Raises:
            RuntimeError: no replica address is known.
        """
        store = self._store
        if store is None or store[0].closed:
            with green.when_free(_open_lock):
                store = self._store
                if store is None or store[0].closed:
                    outside = bridge.current_worker() is None
                    client = shared_clients.client(self._address, self._carried, outside=outside)
                    store = self._store = client, self._make(client)
        return store[1]

    @property
    def _asynchronous(self) -> bool:
        return bridge.is_asynchronous(self._dask_client)

    def _run(self, coroutine: Coroutine[Any, Any, _T], asynchronous: bool | None = None) -> Any:
        """Run a coroutine on the loop thread.

        Return its result, or an awaitable for an asynchronous caller.
        """
        if self._asynchronous if asynchronous is None else asynchronous:
            return bridge.call_async(coroutine)
        return bridge.call(coroutine)

    def _reject_sync_with(self) -> None:
        if self._asynchronous:
            raise RuntimeError(f"{self!r} cannot block an event loop: use `async with`")


def _wake(
    kind: type[DaskHandle[Any]],
    options: dict[str, Any],
    address: Addresses | None,
    carried: Carried | None,
) -> DaskHandle[Any]:
    handle = kind(**without_defaults(kind, {**options, "address": address}))
    handle._carried = carried
    return handle
