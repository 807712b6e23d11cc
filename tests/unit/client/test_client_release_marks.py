"""A release is sent even if its thread is interrupted before the call reaches the loop thread."""

import asyncio
import functools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import raftcoord
from raftcoord.client.grants.releases import is_skipped_at_exit, releases
from raftcoord.client.process.call_owner import owned_by_caller
from raftcoord.objects.store.operations import Commit
from raftcoord.objects.variable.operations import Delete
from raftcoord.protocol.sessions import CloseSession
from tests.support.fake_replica import Peer, ok, scripted, threaded
from tests.support.interrupt_helpers import (
    ITEMS,
    kept,
    pytestmark,  # noqa: F401
    until,
)
from tests.support.interrupting import interrupted_at

ANSWERS = scripted({**ITEMS, Commit: lambda request: ok(request, [request.sequence])})
EXIT = (None, None, None)


def interrupt_before_start(function: Callable[[], object]) -> None:
    """Interrupt a synchronous call just before it is handed to the loop thread."""
    assert interrupted_at(0, function, "CallLoop.enqueue")


def entered(block: Any) -> Callable[[], object]:
    """Enter a block without `with`, whose own protection would release the grant, and return its exit."""
    block.__enter__()
    return functools.partial(block.__exit__, *EXIT)


def held(handle: Any, acquire: str = "acquire", release: str = "release") -> Any:
    getattr(handle, acquire)()
    return getattr(handle, release)


# Each function acquires a grant, and returns the call that releases it.
RELEASES: dict[str, Callable[[raftcoord.Client], Callable[[], object]]] = {
    "Lock.release": lambda client: held(raftcoord.Lock("n", client)),
    "RLock.release": lambda client: held(raftcoord.RLock("n", client)),
    "MultiLock.release": lambda client: held(raftcoord.MultiLock(["n"], client)),
    "RWLock.release": lambda client: held(raftcoord.RWLock("n", client), "acquire_read"),
    "Semaphore.release": lambda client: held(raftcoord.Semaphore(9, "n", client)),
    "Election.resign": lambda client: held(raftcoord.Election("n", client=client), release="resign"),
    "Claim.ack": lambda client: raftcoord.Queue("n", client=client).claim().ack,
    "Claim.nack": lambda client: raftcoord.Queue("n", client=client).claim().nack,
    "with claim": lambda client: entered(raftcoord.Queue("n", client=client).claim()),
    "with lock": lambda client: entered(raftcoord.Lock("n", client)),
    "with lock.hold()": lambda client: entered(raftcoord.Lock("n", client).hold()),
}


@pytest.mark.parametrize("kind", RELEASES)
@threaded(answers=ANSWERS)
def test_release_interrupted_before_start_is_still_sent(
    client: raftcoord.Client, peer: Peer, kind: str
) -> None:
    with ThreadPoolExecutor(1) as pool:  # any thread may release the grant of a thread that has ended
        release = pool.submit(RELEASES[kind], client).result()
    assert kept(peer)
    interrupt_before_start(release)
    until(lambda: not kept(peer), client, kind)


@pytest.mark.parametrize("is_block", [False, True])
@threaded(answers=ANSWERS)
def test_service_leave_interrupted_before_start_still_deregisters(
    client: raftcoord.Client, peer: Peer, is_block: bool
) -> None:
    service = raftcoord.Service("n", client).register("host:1")
    interrupt_before_start(entered(service) if is_block else service.leave)
    until(lambda: bool(peer.asked(Delete)), client, "the registration was not deleted")


@threaded(answers=ANSWERS)
def test_client_close_interrupted_before_start_still_ends_session(
    client: raftcoord.Client, peer: Peer
) -> None:
    other = raftcoord.Client(peer.address, set_as_default=False)
    other.connect()
    interrupt_before_start(other.close)
    until(lambda: bool(peer.asked(CloseSession)), client, "the session was not closed")


class Resource:
    def __init__(self) -> None:
        self.started: list[str] = []

    @owned_by_caller
    @releases(skip_at_exit=True)
    async def hand_back(self) -> None:
        self.started.append("hand_back")

    async def release(self) -> None:
        self.started.append("release")


@threaded(answers=ANSWERS)
def test_interrupt_protection_follows_decorator_not_method_name(client: raftcoord.Client) -> None:
    resource = Resource()
    interrupt_before_start(lambda: client.run(resource.release()))
    interrupt_before_start(lambda: client.run(resource.hand_back()))
    until(lambda: bool(resource.started), client, "the marked method did not start")
    client.run(asyncio.sleep(0))
    assert resource.started == ["hand_back"]


@threaded(answers=ANSWERS)
def test_interpreter_exit_skips_lock_release_but_not_ack(client: raftcoord.Client) -> None:
    release = raftcoord.Lock("n", client)._aio.release()
    ack = raftcoord.Queue("n", client=client).claim()._aio.ack()
    assert (is_skipped_at_exit(release), is_skipped_at_exit(ack)) == (True, False)
    release.close()
    ack.close()
