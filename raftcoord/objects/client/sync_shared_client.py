"""The asyncio client that objects share if the application creates none. It serves any number of event loops.

Invariants:
  1. Each event loop has its own session.
  2. A process's first loop runs its session itself if it is on the main thread: that is the only loop of a
     typical asyncio application. Every other loop borrows a session from a `RelayPool`.
  3. A listener that was added on an open loop hears only about that loop's session. Otherwise a `Service`
     would move its registration to the session of an unrelated request.
  4. Code outside any loop, such as a health check on another thread, sees the session of the oldest loop.
"""

from __future__ import annotations

import threading
from asyncio.events import _get_running_loop
from typing import Any, cast

from raftcoord.client import forking, green
from raftcoord.client.addresses import Addresses
from raftcoord.client.callbacks import Callback
from raftcoord.client.core import Core
from raftcoord.client.states import ClientState
from raftcoord.objects.client.handle import Client
from raftcoord.objects.client.sync_client import Client as SyncClient
from raftcoord.sync.relay_pool import RelayPool


def new_shared_client(addresses: Addresses, namespace: str | None, **options: Any) -> Client:
    """Create a client that serves any number of event loops."""
    client = Client(addresses, namespace=namespace or False, set_as_default=False, **options)
    client._loops = PooledLoops(client)
    return client


class PooledLoops:
    """The sessions that a client's event loops have borrowed. `OtherLoops` documents the methods.

    Attributes:
        always_borrows: whether the first loop borrows too, so that its session can be closed after the loop.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._pools: dict[int, RelayPool] = {}  # by fork generation; an inherited pool must never be freed
        self.always_borrows = False

    @property
    def _pool(self) -> RelayPool | None:
        return self._pools.get(forking.current_generation())

    @property
    def cluster_version(self) -> int | None:
        return None if (pool := self._pool) is None else pool.cluster_version

    def current_core(self, own: Core | None) -> Core | None:
        loop = _get_running_loop()
        if own is not None and own.loop is loop:
            return own
        if (pool := self._pool) is None:
            return own if loop is None else None
        if loop is not None:
            return cast("Core | None", pool.relay_of(loop))
        if own is not None and own.loop.is_running():
            return own
        return cast("Core | None", pool.oldest_relay()) or own

    def for_running_loop(self, notify: Callback) -> Callback:
        loop = _get_running_loop()

        def notify_on_own_loop(state: ClientState) -> None:
            if loop is None or loop is _get_running_loop() or loop.is_closed():
                notify(state)

        return notify_on_own_loop

    async def borrow_if_needed(self, own: Core | None) -> None:
        is_main_loop = own is None and green.current_thread() is threading.main_thread()
        if self.current_core(own) is None and (self.always_borrows or not is_main_loop):
            pool = self._pools.setdefault(forking.current_generation(), RelayPool(self._client, SyncClient))
            await pool.borrow()

    async def close(self, own: Core | None) -> None:
        core = self.current_core(own)
        try:
            if core is not None and core is not own:  # it reports its losses in the calling task
                await core.close()
        finally:
            if (pool := self._pool) is not None:
                await pool.close()
