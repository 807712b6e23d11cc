"""Progress messages that tell an operator what an inactive replica is waiting for, at startup or later.

Bootstrap is reported too, because replicas that all lost their data directories look like a new cluster.
So is a memory limit below the minimum, because an OOM kill leaves nothing in the log.
"""

import asyncio
import logging
import weakref
from collections.abc import Callable
from typing import Final, TypeVar

from raftcoord.raft.interface import EngineStatus
from raftcoord.runtime.tasks import restarts
from raftcoord.server.host.memory_limit import memory_bytes
from raftcoord.server.replica import ReplicaServer
from raftcoord.storage.eligibility import without_fallback

logger = logging.getLogger(__name__)
T = TypeVar("T")

POLL_EVERY_S: Final = 2.0
REPORT_EVERY_S: Final = 10.0
# The process and its log need memory that the quota does not count. With 256 MiB, replicas were OOM-killed
# before the store reached its default quota.
MEMORY_BYTES_MIN: Final = 512 * 2**20


def warn_about_low_memory() -> None:
    """Log a warning if the memory limit is too low for the quota to prevent an OOM kill."""
    limit_bytes = memory_bytes()
    if limit_bytes < MEMORY_BYTES_MIN:
        text = (
            f"the memory limit is {limit_bytes // 2**20} MiB, so this replica may be OOM-killed before the "
            f"store reaches its quota. Give it at least {MEMORY_BYTES_MIN // 2**20} MiB"
        )
        logger.warning("memory_limit_low text=%r", text)


def weak_getter(server: ReplicaServer, getter: Callable[[ReplicaServer], T]) -> Callable[[], T | None]:
    """Return a function that calls `getter(server)`, or returns None once the server has failed or is gone.

    The function holds only a weak reference, so it does not keep a stopped replica's state in memory.
    """
    reference = weakref.ref(server)

    def get() -> T | None:
        running = reference()
        return None if running is None or running.fatal_error is not None else getter(running)

    return get


@restarts
async def report_startup_progress(status: Callable[[], EngineStatus | None]) -> None:
    """Periodically log what the replica is waiting for, until `status` returns None."""
    previous: EngineStatus | None = None  # the last status reported as waiting
    has_bootstrapped = False
    while True:
        await asyncio.sleep(POLL_EVERY_S if previous is None else REPORT_EVERY_S)
        current = status()
        if current is None:
            return
        for text in current.missing:  # manual steps are premature in the first report
            logger.warning("waiting_for text=%r", without_fallback(text) if previous is None else text)
        if current.founded and not has_bootstrapped:
            has_bootstrapped = True
            logger.warning("bootstrapped text=%r", _bootstrap_message(current))
        elif previous is not None and not current.missing:
            logger.info("waiting_ended text=%r", _progress_message(previous, current))
        previous = current if current.missing else None


def _bootstrap_message(current: EngineStatus) -> str:
    return (
        f"bootstrapped a new, empty cluster: {', '.join(current.founded)}. If these replicas had "
        "data before, stop them and restore their data directories"
    )


def _progress_message(previous: EngineStatus, current: EngineStatus) -> str:
    if previous.formed:
        return "connected to a quorum"
    return "the cluster has formed" if current.standing is not None else "found the cluster; copying its data"
