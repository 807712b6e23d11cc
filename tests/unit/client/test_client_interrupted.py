"""A thread that is interrupted at any point of a call holds nothing afterwards."""

import asyncio
import functools
import signal
import threading
from collections.abc import Callable
from typing import Any

import pytest

import raftcoord
from raftcoord.objects.lock import operations as locks
from raftcoord.objects.store.operations import Commit
from raftcoord.objects.topic import operations as topics
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol import sessions
from raftcoord.protocol.errors import Code
from raftcoord.sync import client as sync_client
from raftcoord.sync.loop_thread import call
from tests.support.fake_replica import Peer, Request, answer, ok, scripted, threaded
from tests.support.interrupt_helpers import (
    ITEMS,
    enter,
    kept,
    until,
)
from tests.support.interrupt_helpers import pytestmark as interrupt_marks
from tests.support.interrupting import everywhere

pytestmark = [pytest.mark.slow, *interrupt_marks]


def nested(lock: raftcoord.RLock) -> None:
    with lock, lock:
        pass


def calls(client: raftcoord.Client) -> dict[str, Callable[[], object]]:
    """Return the calls to interrupt. Handles are created up front, because that may import modules."""
    lock, rlock = raftcoord.Lock("n", client), raftcoord.RLock("n", client)
    rwlock, multilock = raftcoord.RWLock("n", client), raftcoord.MultiLock(["n"], client)
    semaphore, queue = raftcoord.Semaphore(9, "n", client), raftcoord.Queue("n", client=client)
    return {
        "Lock.acquire": lock.acquire,
        "RWLock.acquire_read": rwlock.acquire_read,
        "MultiLock.acquire": multilock.acquire,
        "Semaphore.acquire": semaphore.acquire,
        "Queue.get": queue.get,
        "Queue.get of several": lambda: queue.get(batch=3),
        "Queue.claim": queue.claim,
        "Queue.claims": lambda: next(queue.claims()),
        "a block": lambda: enter(lock),
        "a block in a block": lambda: nested(rlock),
        "a block with a timeout": lambda: enter(semaphore.hold(5)),
        "a block of a claim": lambda: enter(queue.claim()),
        "a function that holds a lock": rwlock.write()(bool),
    }


KINDS = [
    *("Lock.acquire", "RWLock.acquire_read", "MultiLock.acquire", "Semaphore.acquire"),
    *("Queue.get", "Queue.get of several", "Queue.claim", "Queue.claims", "a block", "a block in a block"),
    *("a block with a timeout", "a block of a claim"),
    "a function that holds a lock",
]


@pytest.mark.parametrize("kind", KINDS)
@threaded(answers=scripted(ITEMS))
def test_keyboard_interrupt_at_any_point_of_call_leaks_no_grant(
    client: raftcoord.Client, peer: Peer, kind: str
) -> None:
    returned: set[int] = set()  # grants returned by uninterrupted calls
    interrupts = 0
    begin = "Claim.__enter__" if kind == "a block of a claim" else ""  # it acquires before its block
    for where in everywhere(calls(client)[kind], begin):
        if where:
            interrupts += 1
            until(lambda: kept(peer) <= returned, client, where)
        else:
            returned.update(kept(peer))
    assert interrupts > 15


@pytest.mark.parametrize("kind", ["leads", "offers a service"])
@threaded(answers=scripted({**ITEMS, Commit: lambda request: ok(request, [request.sequence])}))
def test_keyboard_interrupt_leaks_no_election_value_or_service_registration(
    client: raftcoord.Client, peer: Peer, kind: str
) -> None:
    def announced() -> set[Any]:
        led = {request.sequence for request in peer.of(Commit)}
        led -= {operation.revision for operation in peer.asked(variables.Delete)}
        offered = {operation.name for operation in peer.asked(variables.Set)}
        return led | (offered - {operation.name for operation in peer.asked(variables.Delete)})

    def nothing_more_than(left: set[Any]) -> bool:
        return announced() <= left and not kept(peer)

    election, service = raftcoord.Election("n", client=client), raftcoord.Service

    def block() -> None:
        if kind == "leads":
            with election:
                pass
        else:
            with service("n", client).register("host:1"):
                pass

    interrupts, left = 0, set[Any]()
    for where in everywhere(block):
        interrupts += bool(where)
        if "interrupt_safe_exit.__get__ begins" in where:  # before `with` has looked up `__exit__`
            left = announced()
        until(functools.partial(nothing_more_than, left), client, where)
    assert interrupts > 15


@threaded(answers=scripted(ITEMS))
def test_interrupted_client_close_is_completed_by_process_exit(client: raftcoord.Client, peer: Peer) -> None:
    clients: list[raftcoord.Client] = []

    def connected() -> raftcoord.Client:
        clients.append(raftcoord.Client(peer.address, set_as_default=False))
        clients[-1].connect()
        return clients[-1]

    connected()
    for where in everywhere(lambda: clients[-1].close()):
        client.run(asyncio.sleep(0))
        assert clients[-1].closed or clients[-1].aio in sync_client._clients, where
        clients[-1].close()
        connected()
    clients[-1].close()
    client.run(asyncio.sleep(0.01))
    assert len(peer.asked(sessions.CloseSession)) == len(clients)


def test_cleanup_of_interrupted_call_spares_lock_acquired_afterwards() -> None:
    has_ended = threading.Event()

    async def slow() -> None:
        await asyncio.sleep(0.2)  # a signal just before a wait is handled only after the wait
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)
        try:
            await asyncio.sleep(10)
        finally:
            await asyncio.sleep(0.05)
            has_ended.set()

    def first_refused(request: Request) -> Any:
        code = Code.HELD if len(peer.of(locks.Acquire)) == 1 else Code.OK
        return answer(request, code, [100, [b"n"]])

    peer = Peer(answers=scripted({locks.Acquire: first_refused}))
    call(peer.__aenter__())
    with raftcoord.Client(peer.address, set_as_default=False) as client:
        lock = raftcoord.Lock("n", client)
        with pytest.raises(KeyboardInterrupt):
            client.run(slow())
        with pytest.raises(raftcoord.CallTimeout):
            enter(lock.hold(timeout=0))
        assert lock.acquire()
        assert has_ended.wait(10)
        client.run(asyncio.sleep(0.01))
        assert lock.fence == 100
        assert peer.of(locks.Release) == []
    call(peer.__aexit__(None, None, None))


def messages(request: Request) -> Any:
    return ok(request, [4, 0, [b"\x01", b"\x02", b"\x03"]])


@threaded(answers=scripted({**ITEMS, topics.Read: messages}))
def test_interrupted_subscription_get_redelivers_same_message(client: raftcoord.Client) -> None:
    subs = [raftcoord.Sub("n", 1, client)]
    for where in everywhere(lambda: subs[-1].get()):
        if where:
            assert (subs[-1].get(), subs[-1].offset) == (1, 2), where
        subs.append(raftcoord.Sub("n", 1, client))
