"""The worker plugin that connects Dask workers to a raftcoord cluster."""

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

CONNECT_TIMEOUT_S: Final = 5.0  # after this, the worker starts unconnected


@public("raftcoord.dask")
class RaftcoordPlugin(WorkerPlugin):  # type: ignore[misc]  # Dask has no types
    """A Dask worker plugin that gives each worker process the replica addresses and a shared connection.

        client.register_plugin(RaftcoordPlugin("host1:7400,host2:7400,host3:7400"))

    The connection opens and closes with the worker. Locks held by its tasks are released immediately on a
    clean shutdown, and after the session TTL on a crash. The process that creates the plugin uses the same
    addresses, unless its Dask configuration sets others.

    Args:
        addresses: the replica addresses, as "host:port,host:port,…". Defaults to `raftcoord.addresses` in the
            Dask configuration.
        session_ttl: the TTL of worker sessions. Defaults to `raftcoord.session-ttl`.

    Raises:
        ValueError: no addresses were given or configured.
    """

    name = "raftcoord"

    def __init__(self, addresses: str | Iterable[str] | None = None, session_ttl: Timeout = None) -> None:
        resolved = configured_addresses() if addresses is None else parse_addresses(addresses)
        if resolved is None:
            raise ValueError(
                "no replica addresses: pass them, or set raftcoord.addresses in the Dask configuration"
            )
        if session_ttl is not None:
            parse_duration(session_ttl, what="session_ttl")
        self.addresses: Addresses = resolved
        self.session_ttl = session_ttl
        shared_clients.suggested = resolved

    def __repr__(self) -> str:
        return f"<RaftcoordPlugin {','.join(self.addresses)}>"

    async def setup(self, worker: Any) -> None:
        """Connect the worker's process to the cluster. Called by Dask."""
        client = shared_clients.enter(self.addresses, self.session_ttl)
        try:
            await bridge.call_async(client.aio.connect(CONNECT_TIMEOUT_S))
        except RaftcoordError as error:
            logger.warning("worker_starts_unconnected worker=%s error=%s", worker.address, error)

    async def teardown(self, worker: Any) -> None:
        """Close the process's connection, unless another worker in the process uses it. Called by Dask."""
        client = shared_clients.leave(self.addresses)
        if client is not None:
            await bridge.call_async(outboxes.drain(FLUSH_AT_EXIT_S))
            await asyncio.to_thread(close, client)
