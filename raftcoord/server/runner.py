"""Runs a replica for as long as it should run. While its disk is full it waits, and then starts again.

Invariants:
  1. If the disk has no room, the replica waits. If it gets its old place with an empty folder, it starts
     again at once. After any other failure the process must end.
  2. A replica without memory is not stopped, since that would need some: its process must end at once.
  3. While a replica waits, it serves no session, but still answers requests for its status.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final

from raftcoord.runtime.redaction import is_out_of_memory
from raftcoord.server.replica import ReplicaServer
from raftcoord.storage.data_directory import RestartRequired
from raftcoord.storage.space_reserve import is_out_of_space

PAUSE_S_MAX: Final = 60.0  # between two starts that soon found no room
BACKOFF_RESET_S: Final = 3600.0  # a replica that ran for longer has found room

logger = logging.getLogger(__name__)


async def run_replica(
    make_server: Callable[[], ReplicaServer],
    on_started: Callable[[ReplicaServer], None],
    stopping: asyncio.Event,
) -> BaseException | None:
    """Run until `stopping` is set, or until a failure, which is returned.

    Args:
        make: returns a new replica with the same data folder.
        started: called whenever one has recovered and listens.

    Raises:
        ListenError, FatalError: as `ReplicaServer.start`.
    """
    loop, pause_s = asyncio.get_running_loop(), 0.0
    while True:
        server, started_at = make_server(), loop.time()
        await server.start()
        if server.fatal_error is None:
            on_started(server)
        await _wait_first(server.wait_fatal(), stopping.wait())
        if is_out_of_memory(server.fatal_error):
            return server.fatal_error
        needs_restart = isinstance(server.fatal_error, RestartRequired)
        if not (is_out_of_space(server.fatal_error) or needs_restart) or stopping.is_set():
            await server.stop(graceful=server.fatal_error is None)
            # An error may also have come during the stop: then unacknowledged commands may be lost.
            return None if is_out_of_space(server.fatal_error) or needs_restart else server.fatal_error
        if not needs_restart:
            logger.error("waiting_for_room error=%r", str(server.fatal_error))
        pause_s = 0.0 if loop.time() - started_at > BACKOFF_RESET_S else pause_s
        # There may be room for a start, and not for the snapshot that the leader then sends again and again.
        await _wait_first(_wait_before_restart(server, pause_s), stopping.wait())
        pause_s = min(2 * pause_s + 1, PAUSE_S_MAX)
        await server.stop(graceful=False)
        del server  # its state must not stay in memory beside that of the next one
        if stopping.is_set():
            return None
        logger.info("starting_again")


async def _wait_before_restart(server: ReplicaServer, pause_s: float) -> None:
    await server.wait_for_room()
    await asyncio.sleep(pause_s)


async def _wait_first(*coroutines: Coroutine[Any, Any, Any]) -> None:
    """Return when one of them is done, and the others are cancelled."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
    await asyncio.wait(tasks)
