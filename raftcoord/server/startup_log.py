"""Tells an operator, again and again, why a replica does not take part: at first, and whenever that is so.

It also says that a new cluster has begun: replicas that have all lost their folders look like new ones.
"""

from __future__ import annotations

import asyncio
import logging
import weakref
from collections.abc import Callable
from typing import Final, TypeVar

from raftcoord.raft.interface import EngineStatus
from raftcoord.server.replica import ReplicaServer

logger = logging.getLogger(__name__)
T = TypeVar("T")

POLL_EVERY_S: Final = 2.0
REPORT_EVERY_S: Final = 10.0


def weak_getter(server: ReplicaServer, getter: Callable[[ReplicaServer], T]) -> Callable[[], T | None]:
    """Return a function that asks a replica; None once it has failed. It does not keep it in memory."""
    reference = weakref.ref(server)

    def get() -> T | None:
        running = reference()
        return None if running is None or running.fatal_error is not None else getter(running)

    return get


async def report_startup_progress(
    status: Callable[[], EngineStatus | None], print_line: Callable[[str], None]
) -> None:
    """Say and log what a replica waits for, until it has no status any more."""
    previous: EngineStatus | None = None  # when it was last told
    has_bootstrapped = False
    while True:
        await asyncio.sleep(POLL_EVERY_S if previous is None else REPORT_EVERY_S)
        current = status()
        if current is None:
            return
        for text in current.missing:
            print_line(f"waiting for {text}")
            logger.warning("waiting_for text=%r", text)
        if current.founded and not has_bootstrapped:
            has_bootstrapped = True
            print_line(_bootstrap_message(current))
        elif previous is not None and not current.missing:
            print_line(_progress_message(previous, current))
        previous = current if current.missing else None


def _bootstrap_message(current: EngineStatus) -> str:
    return (
        f"a new cluster has begun, without data: {', '.join(current.founded)}. "
        "If these replicas had data before, stop them, and bring their folders back"
    )


def _progress_message(previous: EngineStatus, current: EngineStatus) -> str:
    if previous.formed:
        return "enough replicas are connected"
    return (
        "the cluster is complete" if current.standing is not None else "found the cluster; copying its data"
    )
