"""The plugin that connects the workers of a Dask cluster with the replicas."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Any, Final

from distributed import WorkerPlugin

from raftcoord.client.addresses import Addresses, parse_addresses
from raftcoord.client.timeouts import Timeout, parse_duration
from raftcoord.dask import bridge
from raftcoord.dask.outbox import FLUSH_AT_EXIT_S, outboxes
from raftcoord.dask.shared_clients import close, configured_addresses, shared_clients
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.protocol.public import public

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT_S: Final = 5.0  # after that, a worker starts without a connection


@public("raftcoord.dask")
class RaftcoordPlugin(WorkerPlugin):  # type: ignore[misc]  # Dask has no types
    """Gives each worker process the addresses of the replicas, and one connection.

        client.register_plugin(RaftcoordPlugin("host1:7400,host2:7400,host3:7400"))

    The connection is opened and closed with the worker. If the worker is stopped, the locks of its tasks are
    released at once. If it crashes, they are released after the session's time to live. In the process that
    makes the plugin, objects use the same addresses unless its configuration has others.

    Args:
        addresses: "host:port,host:port,…"; None takes `raftcoord.addresses` from Dask's configuration.
        session_ttl: time to live of the sessions of workers; None takes `raftcoord.session-ttl`.

    Raises:
        ValueError: there are no addresses.
    """

    name = "raftcoord"

    def __init__(self, addresses: str | Iterable[str] | None = None, session_ttl: Timeout = None) -> None:
        resolved = configured_addresses() if addresses is None else parse_addresses(addresses)
        if resolved is None:
            raise ValueError("no addresses: pass them, or set raftcoord.addresses in Dask's configuration")
        if session_ttl is not None:
            parse_duration(session_ttl, what="session_ttl")
        self.addresses: Addresses = resolved
        self.session_ttl = session_ttl
        shared_clients.suggested = resolved

    def __repr__(self) -> str:
        return f"<RaftcoordPlugin {','.join(self.addresses)}>"

    async def setup(self, worker: Any) -> None:
        """Open the connection of a worker's process; called by Dask."""
        client = shared_clients.enter(self.addresses, self.session_ttl)
        try:
            await bridge.call_async(client.aio.connect(CONNECT_TIMEOUT_S))
        except RaftcoordError as error:
            logger.warning("worker_starts_unconnected worker=%s error=%s", worker.address, error)

    async def teardown(self, worker: Any) -> None:
        """Close the connection of a worker's process if no other worker there uses it; called by Dask."""
        client = shared_clients.leave(self.addresses)
        if client is not None:
            await bridge.call_async(outboxes.drain(FLUSH_AT_EXIT_S))
            await asyncio.to_thread(close, client)
