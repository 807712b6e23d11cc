"""The supervision loop: runs a replica, and restarts it in-process after a recoverable failure.

Invariants:
  1. If the disk is full, the replica waits for space. If it is readmitted with an empty data directory, it
     restarts without that wait. After any other failure the process must exit.
  2. A replica that is out of memory is not shut down, because that needs memory: the process must exit
     immediately.
  3. A waiting replica serves no sessions, but still responds to status requests.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine
from typing import Any, Final

from raftcoord.runtime.redaction import is_out_of_memory
from raftcoord.server.replica import ReplicaServer
from raftcoord.storage.data_directory import RestartRequired
from raftcoord.storage.space_reserve import is_out_of_space

PAUSE_S_MAX: Final = 60.0  # maximum backoff between restarts
BACKOFF_RESET_S: Final = 3600.0  # a run this long resets the backoff

logger = logging.getLogger(__name__)


async def run_replica(
    make_server: Callable[[], ReplicaServer],
    on_started: Callable[[ReplicaServer], None],
    stopping: asyncio.Event,
) -> BaseException | None:
    """Run a replica until `stopping` is set or it fails. Return the fatal error, or None after a clean stop.

    Args:
        make_server: creates a replica, always on the same data directory.
        on_started: called each time a replica has recovered and is listening.

    Raises:
        ListenError, FatalError: from `ReplicaServer.start`.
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
            # Check again: the shutdown itself may have failed, and lost unacknowledged commands.
            return None if is_out_of_space(server.fatal_error) or needs_restart else server.fatal_error
        if not needs_restart:
            logger.error("waiting_for_room error=%r", str(server.fatal_error))
        pause_s = 0.0 if loop.time() - started_at > BACKOFF_RESET_S else pause_s
        # Back off: there may be space to start, but not for the snapshot that the leader sends each time.
        await _wait_first(_wait_before_restart(server, pause_s), stopping.wait())
        pause_s = min(2 * pause_s + 1, PAUSE_S_MAX)
        await server.stop(graceful=False)
        del server  # free the old state before the next replica loads its own
        if stopping.is_set():
            return None
        logger.info("starting_again")


async def _wait_before_restart(server: ReplicaServer, pause_s: float) -> None:
    await server.wait_for_room()
    await asyncio.sleep(pause_s)


async def _wait_first(*coroutines: Coroutine[Any, Any, Any]) -> None:
    """Wait for the first coroutine to finish, and cancel the others."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
    await asyncio.wait(tasks)
