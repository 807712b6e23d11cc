"""The asyncio client that objects share if the application creates none. It serves any number of event loops.

Invariants:
  1. Each event loop has its own session.
  2. A process's first loop runs its session itself if it is on the main thread: that is the only loop of a
     typical asyncio application. Every other loop borrows a session from a `RelayPool`.
  3. A listener that was added on an open loop hears only about that loop's session. Otherwise a `Service`
     would move its registration to the session of an unrelated request.
  4. Code outside any loop, such as a health check on another thread, sees the session of the oldest loop.
"""

import threading
from asyncio.events import _get_running_loop
from typing import Any

from raftcoord.client.addresses import Addresses
from raftcoord.client.callbacks import Callback
from raftcoord.client.core import Core
from raftcoord.client.current.cores import Cores
from raftcoord.client.process import forking, green
from raftcoord.client.session.interface import LoopCore
from raftcoord.client.states import ClientState
from raftcoord.objects.client.handle import Client
from raftcoord.objects.client.sync_client import Client as SyncClient
from raftcoord.sync.relay_pool import RelayPool


def new_shared_client(addresses: Addresses, namespace: str | None, **options: Any) -> Client:
    """Create a client that serves any number of event loops."""
    client = Client(addresses, namespace=namespace or False, set_as_default=False, **options)
    client._cores = PooledCores(client)
    return client


class PooledCores(Cores[Core]):
    """The client's own core, and the cores that its other event loops have borrowed.

    Attributes:
        always_borrows: whether the first loop borrows too, so that its session can be closed after the loop.
    """

    def __init__(self, client: Client) -> None:
        super().__init__()
        self._client = client
        self._pools: dict[int, RelayPool] = {}  # by fork generation; an inherited pool must never be freed
        self.always_borrows = False

    @property
    def _pool(self) -> RelayPool | None:
        return self._pools.get(forking.current_generation())

    @property
    def cluster_version(self) -> int | None:
        # `release_on_close` asks on the loop thread, which has borrowed no core.
        source = self.current() or self._pool
        return None if source is None else source.cluster_version

    def current(self) -> LoopCore | None:
        own, loop = self.own, _get_running_loop()
        if own is not None and own.loop is loop:
            return own
        if (pool := self._pool) is None:
            return own if loop is None else None
        if loop is not None:
            return pool.relay_of(loop)
        if own is not None and own.loop.is_running():
            return own
        return pool.oldest_relay() or own

    def for_running_loop(self, notify: Callback) -> Callback:
        loop = _get_running_loop()

        def notify_on_own_loop(state: ClientState) -> None:
            if loop is None or loop is _get_running_loop() or loop.is_closed():
                notify(state)

        return notify_on_own_loop

    async def _borrow_if_needed(self) -> None:
        is_main_loop = self.own is None and green.current_thread() is threading.main_thread()
        if self.current() is None and (self.always_borrows or not is_main_loop):
            pool = self._pools.setdefault(forking.current_generation(), RelayPool(self._client, SyncClient))
            await pool.borrow()

    async def _close_borrowed(self) -> None:
        core = self.current()
        try:
            if core is not None and core is not self.own:  # it reports its losses in the calling task
                await core.close()
        finally:
            if (pool := self._pool) is not None:
                await pool.close()
