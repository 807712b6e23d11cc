"""The worker plugin that connects Dask workers to a raftcoord cluster."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from typing import Any, Final

from distributed import Status, WorkerPlugin

from raftcoord.client.addresses import Addresses, parse_addresses
from raftcoord.client.timeouts import Timeout, parse_duration
from raftcoord.dask import bridge
from raftcoord.dask.outbox import FLUSH_AT_EXIT_S, outboxes
from raftcoord.dask.shared_clients import WorkerSetup, close, configured, configured_addresses, shared_clients
from raftcoord.protocol.errors import RaftcoordError
from raftcoord.protocol.public import public
from raftcoord.sync.client import clients_in_use, holders_of
from raftcoord.sync.loop_thread import loop_thread
from raftcoord.sync.thread_calls import ThreadCall

logger = logging.getLogger(__name__)

CONNECT_TIMEOUT_S: Final = 5.0  # after this, the worker starts unconnected
_CANCEL_INTERVAL_S: Final = 0.1


@public("raftcoord.dask")
class RaftcoordPlugin(WorkerPlugin):  # type: ignore[misc]  # Dask has no types
    """A Dask worker plugin that gives each worker process the replica addresses and a shared connection.

        client.register_plugin(RaftcoordPlugin("host1:7400,host2:7400,host3:7400"))

    A running task keeps its locks if the plugin is registered again or its worker is retired. Leftover locks
    are released immediately on a clean shutdown, and after the session TTL on a crash. The process that
    creates the plugin uses the same addresses, unless its Dask configuration sets others. So do `raftcoord`
    and `raftcoord.aio` objects that find no other client.

    Args:
        addresses: the replica addresses, as "host:port,host:port,…". Defaults to `raftcoord.addresses` in the
            Dask configuration.
        session_ttl: the TTL of worker sessions. Defaults to `raftcoord.session-ttl` on the worker, or
            else in this process.

    Raises:
        ValueError: no addresses were given or configured.
    """

    name = "raftcoord"
    _creator_ttl: Timeout = None  # missing from the pickles of earlier releases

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
        self._creator_ttl = configured("session-ttl")
        shared_clients.suggest(resolved)

    def __repr__(self) -> str:
        return f"<RaftcoordPlugin {','.join(self.addresses)}>"

    async def setup(self, worker: Any) -> None:
        """Connect the worker's process to the cluster. Called by Dask."""
        session_ttl = self.session_ttl or configured("session-ttl") or self._creator_ttl
        client = shared_clients.enter(worker, WorkerSetup(self.addresses, session_ttl, str(worker.name)))
        try:
            await bridge.call_async(client.aio.connect(CONNECT_TIMEOUT_S))
        except RaftcoordError as error:
            logger.warning("worker_starts_unconnected worker=%s error=%s", worker.address, error)

    async def teardown(self, worker: Any) -> None:
        """Close the process's connection if its last worker stops with no task running. Called by Dask."""
        if worker.status is not Status.closing:
            # Dask also calls this just before it sets up a replacement. Tasks must see no gap in between.
            asyncio.get_running_loop().call_soon(_forget_unless_replaced, worker)
            return
        # Dask cannot stop a thread: a retired worker's task runs on while another worker retries it.
        may_run_tasks = bool(worker.active_threads or worker.state.all_running_tasks or worker.state.actors)
        unused = shared_clients.leave(worker, may_run_tasks=may_run_tasks)
        if may_run_tasks:
            bridge.start(_cancel_calls_of_tasks(worker))
        await bridge.call_async(outboxes.drain(FLUSH_AT_EXIT_S))
        for client in unused:
            await asyncio.to_thread(close, client)


async def _cancel_calls_of_tasks(worker: Any) -> None:
    """Cancel the calls that a closing worker's tasks wait for, unless they hold a lock or claim.

    Dask discards these tasks' results. A waiting task would take an item or a lock from its own retry, and
    delay the worker's exit. Runs on the loop thread, until the last task has ended.
    """
    while worker.active_threads or worker.status is Status.closing:
        holders = {owner for client in clients_in_use() for owner in holders_of(client)}
        for call in loop_thread().unfinished.copy():
            if (
                isinstance(call, ThreadCall)
                and call.caller.ident in worker.active_threads
                and call.task is not None
                and not (call.task.cancelling() or call.is_release or call.caller in holders)
            ):
                call.cancel()
        await asyncio.sleep(_CANCEL_INTERVAL_S)


def _forget_unless_replaced(worker: Any) -> None:
    if not any(isinstance(plugin, RaftcoordPlugin) for plugin in worker.plugins.values()):
        shared_clients.forget(worker)
