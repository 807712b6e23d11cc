"""The asyncio client that objects share if the application creates none. It serves any number of event loops.

Invariants:
  1. Each event loop has its own session.
  2. A process's first loop runs its session itself if it is on the main thread: that is the only loop of a
     typical asyncio application. Every other loop borrows a session from a `RelayPool`.
  3. A listener that was added on an open loop hears only about that loop's session. Otherwise a `Service`
     would move its registration to the session of an unrelated request.
"""

from __future__ import annotations

import asyncio
import threading
from asyncio.events import _get_running_loop
from typing import cast

from raftcoord.client import forking, green
from raftcoord.client.addresses import Addresses
from raftcoord.client.callbacks import wrap_callback
from raftcoord.client.client import Listener
from raftcoord.client.core import Core
from raftcoord.client.states import ClientState
from raftcoord.objects.store.client_handle import Client
from raftcoord.objects.store.sync_client import Client as SyncClient
from raftcoord.sync.relay_pool import RelayPool


class SharedClient(Client):
    """An asyncio client whose `Core` depends on the running event loop.

    Attributes:
        always_borrows: whether the first loop borrows too, so that its session can be closed after the loop.
    """

    always_borrows = False

    def __init__(self, addresses: Addresses, namespace: str | None) -> None:
        self._main_core: Core | None = None
        self._pools: dict[int, RelayPool] = {}  # by fork generation; an inherited pool must never be freed
        super().__init__(addresses, namespace=namespace or False, set_as_default=False)

    @property
    def _core(self) -> Core | None:
        loop, main = _get_running_loop(), self._main_core
        if loop is None or (main is not None and main.loop is loop):
            return main
        pool = self._pools.get(forking.current_generation())
        return None if pool is None else cast("Core | None", pool.relays.get(loop))

    @_core.setter
    def _core(self, core: Core | None) -> None:
        self._main_core = core

    @property
    def cluster_version(self) -> int | None:
        if (core := self._core) is None and (
            pool := self._pools.get(forking.current_generation())
        ) is not None:
            return pool.cluster_version  # for `release_on_close`, which runs on the loop thread
        return None if core is None else core.cluster_version

    def add_listener(self, listener: Listener) -> None:
        notify, loop = wrap_callback(listener, "add_listener"), _get_running_loop()

        def notify_on_own_loop(state: ClientState) -> None:
            if loop is None or loop is _get_running_loop() or loop.is_closed():
                notify(state)

        self._listeners.append((listener, notify_on_own_loop))

    async def _open(self) -> Core:
        if self._main_core is not None and self._main_core.is_inherited:
            forking.leak(self._main_core)
            self._main_core = None
        is_main_loop = self._main_core is None and green.current_thread() is threading.main_thread()
        if self._core is None and (self.always_borrows or not is_main_loop) and not self._closed:
            pool = self._pools.setdefault(forking.current_generation(), RelayPool(self, SyncClient))
            await pool.borrow()
        return await super()._open()

    async def close(self) -> None:
        if self._closed:
            return
        main, pool = self._main_core, self._pools.get(forking.current_generation())
        try:
            await super().close()  # the running loop's session
        finally:
            if pool is not None:
                await pool.close()
        if main is not None and not main.is_inherited and main.loop is not asyncio.get_running_loop():
            await main.close_from_other_loop()
