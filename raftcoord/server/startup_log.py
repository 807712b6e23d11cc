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

LOOK_EVERY_S: Final = 2.0
SAY_EVERY_S: Final = 10.0


def while_it_runs(server: ReplicaServer, ask: Callable[[ReplicaServer], T]) -> Callable[[], T | None]:
    """Return a function that asks a replica; None once it has failed. It does not keep it in memory."""
    reference = weakref.ref(server)

    def answer() -> T | None:
        running = reference()
        return None if running is None or running.fatal_error is not None else ask(running)

    return answer


async def tell_what_is_missing(status: Callable[[], EngineStatus | None], say: Callable[[str], None]) -> None:
    """Say and log what a replica waits for, until it has no status any more."""
    before: EngineStatus | None = None  # when it was last told
    has_founded = False
    while True:
        await asyncio.sleep(LOOK_EVERY_S if before is None else SAY_EVERY_S)
        now = status()
        if now is None:
            return
        for text in now.missing:
            say(f"waiting for {text}")
            logger.warning("waiting_for text=%r", text)
        if now.founded and not has_founded:
            has_founded = True
            say(_what_has_begun(now))
        elif before is not None and not now.missing:
            say(_what_has_come(before, now))
        before = now if now.missing else None


def _what_has_begun(now: EngineStatus) -> str:
    return (
        f"a new cluster has begun, without data: {', '.join(now.founded)}. "
        "If these replicas had data before, stop them, and bring their folders back"
    )


def _what_has_come(before: EngineStatus, now: EngineStatus) -> str:
    if before.formed:
        return "enough replicas are connected"
    return "the cluster is complete" if now.standing is not None else "found the cluster; copying its data"
