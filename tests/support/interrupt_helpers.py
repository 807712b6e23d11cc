"""Helpers for tests that interrupt a client call and check that no grant leaks."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import raftcoord
from raftcoord.objects.lock import operations as locks
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.semaphore import operations as semaphores
from raftcoord.protocol import sessions
from tests.support.fake_replica import Peer, Request, ok

# Python only warns about an interrupted destructor or a coroutine that was never awaited.
pytestmark = [
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.filterwarnings("ignore:coroutine .* was never awaited:RuntimeWarning"),
]
GRANTS = (locks.Acquire, semaphores.Acquire, queues.Claim, queues.Get)
BY_FENCE = (locks.Release, semaphores.Release, queues.Ack, queues.Nack)


def kept(peer: Peer) -> set[int]:
    """Return the sequence numbers of the grants that were not released."""
    ended = {operation.fence - 100 for operation in peer.asked(*BY_FENCE)}
    ended |= {operation.target for operation in peer.asked(sessions.Return, sessions.Cancel)}
    return {request.sequence for request in peer.of(*GRANTS)} - ended


def until(condition: Callable[[], bool], client: raftcoord.Client, what: str) -> None:
    """Run the client until `condition` holds."""
    for _ in range(1000):
        if condition():
            return
        client.run(asyncio.sleep(0.001))
    pytest.fail(what)


def items(request: Request) -> Any:
    return ok(request, [b"\x01"] * max(1, request.operation.count))


ITEMS: dict[Any, Any] = {queues.Get: items}


def enter(block: Any) -> None:
    with block:
        pass
