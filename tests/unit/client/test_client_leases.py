"""Leases: ownership, release of abandoned grants, and loss notification."""

import asyncio
import re
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.client.grants.hold import Hold
from raftcoord.objects.lock import operations as locks
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.semaphore import operations as semaphores
from raftcoord.objects.store.operations import Commit, Find
from raftcoord.objects.variable.operations import Delete
from raftcoord.protocol import sessions
from raftcoord.protocol.errors import CallTimeout, Code, LockLost, NoAnswer, NotHolder, OutcomeUnknown
from raftcoord.protocol.operation import Operation
from tests.support.autojump_loop import jumping_loop, let_pass, until
from tests.support.fake_replica import Peer, connected, lose_session, nothing, ok, scripted, waiting

Acquire = Callable[[aio.Client], Coroutine[Any, Any, Any]]


async def claim(client: aio.Client) -> aio.Claim:
    return await aio.Queue("n", client=client).claim("30ms")


KEY = b"\xa1n"
GRANT = [17, [KEY]]
ACQUIRES = [
    # the acquiring call, the grant, and the releasing operation
    pytest.param(lambda c: aio.Lock("n", c).acquire(timeout="30ms"), GRANT, locks.Release(17), id="lock"),
    pytest.param(lambda c: aio.RLock("n", c).acquire(timeout="30ms"), GRANT, locks.Release(17), id="rlock"),
    pytest.param(
        lambda c: aio.Semaphore(2, "n", c).acquire("30ms"), 17, semaphores.Release(KEY, 17), id="semaphore"
    ),
    pytest.param(
        lambda c: aio.RWLock("n", c).acquire_read(timeout="30ms"), GRANT, locks.Release(17), id="rwlock"
    ),
    pytest.param(
        lambda c: aio.MultiLock(["n"], c).acquire(timeout="30ms"), GRANT, locks.Release(17), id="multilock"
    ),
    pytest.param(claim, [17, b"\x01", 1], sessions.Return(1), id="claim"),
    pytest.param(lambda c: aio.Queue("n", client=c).get("30ms"), [b"\x01"], sessions.Return(1), id="item"),
]
ASKS = (locks.Acquire, semaphores.Acquire, queues.Claim, queues.Get)
WAITING = dict.fromkeys(ASKS, waiting)


@connected(answers=scripted({locks.Acquire: lambda r: ok(r, GRANT), Commit: nothing}))
async def test_closing_election_acquire_coroutine_starts_no_task(peer: Peer, client: aio.Client) -> None:
    candidate = aio.Election("n", client=client).acquire()
    candidate.send(None)  # waits for the lock
    await peer.until(lambda peer: bool(peer.asked(locks.Acquire)))
    await asyncio.sleep(0.01)
    candidate.send(None)  # holds the lock, and waits for its value to be published
    before = asyncio.all_tasks()
    candidate.close()
    assert asyncio.all_tasks() == before


@connected(answers=scripted({locks.Acquire: lambda r: ok(r, GRANT), Commit: nothing}))
async def test_election_cancelled_while_publishing_value_releases_lock(
    peer: Peer, client: aio.Client
) -> None:
    candidate = asyncio.create_task(aio.Election("n", client=client).acquire())
    await peer.until(lambda peer: bool(peer.asked(Commit)))
    candidate.cancel()
    with pytest.raises(asyncio.CancelledError):
        await candidate
    client.core.dispatcher.on_response(peer.of(Commit)[0].sequence, Code.OK, [5])
    await peer.until(lambda peer: locks.Release(17) in peer.asked())
    assert peer.asked(Delete) == [Delete(KEY, 5)]


@pytest.mark.parametrize(("acquire", "grant", "undo"), ACQUIRES)
@connected()
async def test_grant_to_cancelled_task_is_released(
    peer: Peer, client: aio.Client, acquire: Acquire, grant: Any, undo: Operation[Any]
) -> None:
    peer.answers = scripted({**WAITING, sessions.Cancel: lambda r: ok(r, [0, grant])})
    task = await peer.begun(acquire(client))
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await peer.until(lambda peer: undo in peer.asked())
    assert peer.asked(sessions.Cancel) == [sessions.Cancel(1)]


@pytest.mark.parametrize(("acquire", "grant", "undo"), ACQUIRES)
@connected(answers=scripted(dict.fromkeys(ASKS, nothing)))
async def test_grant_racing_with_task_cancellation_is_released(
    peer: Peer, client: aio.Client, acquire: Acquire, grant: Any, undo: Operation[Any]
) -> None:
    task = await peer.begun(acquire(client))
    # delivered, but the task is cancelled before it runs
    client.core.dispatcher.on_response(1, Code.OK, grant)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await peer.until(lambda peer: undo in peer.asked())
    assert not peer.of(sessions.Cancel)


@pytest.mark.parametrize(("acquire", "grant", "undo"), ACQUIRES)
@connected(answers=scripted({**WAITING, sessions.Cancel: nothing}))
async def test_grant_arriving_after_timeout_is_released(
    peer: Peer, client: aio.Client, acquire: Acquire, grant: Any, undo: Operation[Any]
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("raftcoord.client.session.dispatcher.CANCEL_GRACE_S", 0.03)
        try:
            assert not await acquire(client)
        except CallTimeout:
            assert peer.of(queues.Claim, queues.Get)
    cancel = peer.of(sessions.Cancel)[0]
    peer.send(*ok(cancel, [0, grant]))
    await peer.until(lambda peer: undo in peer.asked())


@connected(answers=scripted({locks.Acquire: waiting, sessions.Cancel: lambda r: ok(r, [0, []])}))
async def test_malformed_grant_of_cancelled_call_keeps_connection_open(
    peer: Peer, client: aio.Client
) -> None:
    task = await peer.begun(aio.Lock("n", client).acquire())
    task.cancel()
    await asyncio.wait([task])
    await peer.until(lambda peer: bool(peer.of(sessions.Cancel)))
    for _ in range(2):
        await aio.Variable("x", client).set(1)
    assert len(peer.connections) == 1
    assert client.core.session.state.floor == 4, "no call may remain open"


@connected(answers=nothing, timeout="1h")
async def test_timeout_covers_all_requests_of_multi_request_call(peer: Peer, client: aio.Client) -> None:
    loop = asyncio.get_running_loop()
    started = loop.time()
    lock, multilock = aio.Lock("n", client), aio.MultiLock(["n"], client)
    calls: list[Coroutine[Any, Any, Any]] = [lock.holder("2s"), lock.waiters("2s"), multilock.holders("2s")]
    asking = asyncio.gather(*calls, return_exceptions=True)
    await peer.until(lambda peer: len(peer.requests) == 3)
    answers = [
        message
        for request in peer.requests
        for message in ok(request, [4] if request in peer.of(locks.Waiters) else [False, [[4, 99]], 0])
    ]
    loop.call_later(1.7, lambda: peer.send(*answers))
    assert [type(failure) for failure in await asking] == [NoAnswer] * 3
    assert len(peer.of(Find)) == 3
    assert loop.time() - started < 3


@pytest.mark.parametrize("kind", ["lock", "semaphore", "multilock"])
@connected()
async def test_holder_from_lost_session_does_not_release_new_holders_lease(
    peer: Peer, client: aio.Client, kind: str
) -> None:
    handles: dict[str, Any] = {
        "lock": aio.Lock("n", client),
        "semaphore": aio.Semaphore(1, "n", client),
        "multilock": aio.MultiLock(["n"], client),
    }
    handle = handles[kind]
    acquired, entered, leave = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def late() -> None:
        async with handle:
            acquired.set()
            await entered.wait()

    async def next_one() -> int:
        async with handle:
            entered.set()
            await leave.wait()
            return int(handle.fence)

    holder = asyncio.ensure_future(late())
    await acquired.wait()
    await lose_session(peer, client, session=8)
    follower = asyncio.ensure_future(next_one())
    with pytest.raises(LockLost):
        await holder
    assert peer.asked() == [peer.requests[0].operation] * 2
    leave.set()
    fence = await follower
    assert peer.requests[-1].operation.fence == fence


@connected()
async def test_on_lost_callback_can_be_async(peer: Peer, client: aio.Client) -> None:
    reported = asyncio.Event()

    async def tell() -> None:
        await asyncio.sleep(0)
        reported.set()

    await aio.Lock("l", client, on_lost=tell).acquire()
    await lose_session(peer, client, session=8)
    await reported.wait()


@connected()
async def test_lost_semaphore_leases_call_on_lost_once_and_each_release_raises(
    peer: Peer, client: aio.Client
) -> None:
    reported: list[str] = []
    semaphore = aio.Semaphore(3, "s", client, on_lost=lambda: reported.append("lost"))
    for _ in range(3):
        await semaphore.acquire()
    await semaphore.release()
    await lose_session(peer, client, session=8)
    assert reported == ["lost"]
    with pytest.raises(LockLost, match=r"semaphore 's' \(fence 102\)"):
        _ = semaphore.fence
    assert await semaphore.acquire()
    assert await semaphore.release()
    for _ in range(2):
        with pytest.raises(LockLost):
            await semaphore.release()
    with pytest.raises(NotHolder):
        await semaphore.release()
    await semaphore.acquire()
    await lose_session(peer, client, session=9)
    assert reported == ["lost"] * 2


@pytest.mark.parametrize("kind", ["lock", "rlock", "semaphore", "multilock", "rwlock", "claim"])
@connected()
async def test_lease_loss_calls_on_lost_and_raises_lock_lost(
    peer: Peer, client: aio.Client, kind: str
) -> None:
    reported: list[str] = []

    def on_lost() -> None:
        reported.append(kind)
        raise ZeroDivisionError  # logged, and must not stop other notifications

    blocks: dict[str, Callable[[], Any]] = {
        "lock": lambda: aio.Lock("n", client, on_lost=on_lost),
        "rlock": lambda: aio.RLock("n", client, on_lost=on_lost),
        "semaphore": lambda: aio.Semaphore(1, "n", client, on_lost=on_lost),
        "multilock": lambda: aio.MultiLock(["n"], client, on_lost=on_lost),
        "rwlock": lambda: aio.RWLock("n", client, on_lost=on_lost).write(),
        "claim": lambda: aio.Queue("n", client=client).claim(on_lost=on_lost),
    }
    other = aio.Lock(
        "other", client, on_lost=lambda: reported.append("other"), fenced=False
    )  # never released
    held = blocks[kind]()

    async def work(error: type[Exception] | None) -> None:
        async with held as handle:
            assert handle.fence
            await other.acquire()
            await lose_session(peer, client, session=(client.session_id or 0) + 1)
            with pytest.raises(LockLost):
                _ = handle.fence
            if error is not None:
                raise error

    with pytest.raises(LockLost):
        await work(None)
    assert reported == [kind, "other"]
    held = blocks[kind]()
    with pytest.raises(KeyError):  # not LockLost, which would mask it
        await work(KeyError)


@connected()
async def test_timed_out_release_is_resent_not_cancelled(peer: Peer, client: aio.Client) -> None:
    releases = (locks.Release, semaphores.Release, queues.Ack, queues.Nack)
    peer.answers = scripted(dict.fromkeys(releases, nothing))
    rwlock, multilock = aio.RWLock("n", client), aio.MultiLock(["n"], client)
    semaphore, lock = aio.Semaphore(1, "n", client), aio.Lock("n", client)
    queue = aio.Queue("n", client=client)
    await lock.acquire()
    await rwlock.acquire_write()
    await multilock.acquire()
    await semaphore.acquire()
    done, undone = await queue.claim(), await queue.claim()
    assert not await semaphore.release("20ms"), "as in Dask, False means that the release completes later"
    for call in (
        lock.release("20ms"),
        rwlock.release("20ms"),
        multilock.release("20ms"),
        done.ack("20ms"),
        undone.nack(timeout="20ms"),
    ):
        with pytest.raises(OutcomeUnknown):
            await call
    peer.connections[-1].transport.abort()
    await peer.until(lambda peer: len(peer.of(*releases)) == 12)
    sent = [(request.sequence, request.operation) for request in peer.of(*releases)]
    assert sent[:6] == sent[6:]
    assert not peer.of(sessions.Cancel)


@connected()
async def test_semaphore_acquire_and_release_do_not_scan_all_held_leases(
    client: aio.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks = 0
    is_alive = Hold.is_alive

    def counted(hold: Hold) -> bool:
        nonlocal looks
        looks += 1
        return is_alive(hold)

    semaphore = aio.Semaphore(200, "s", client)
    monkeypatch.setattr(Hold, "is_alive", counted)
    for _ in range(200):
        await semaphore.acquire()
    for _ in range(200):
        await semaphore.release()
    assert looks <= 400


async def block_loop(peer: Peer) -> None:
    """Block the event loop."""
    jumping_loop().stall(11)


async def lose_replicas(peer: Peer) -> None:
    peer.hello = lambda number, options: None
    peer.connections[-1].transport.abort()
    await let_pass(11)


async def stall_repeatedly(peer: Peer) -> None:
    """No single stall is long, and the last one is over when the session expires."""
    outage = asyncio.create_task(lose_replicas(peer))
    for _ in range(3):
        await let_pass(0.01)
        jumping_loop().stall(2.9)
    await outage


@pytest.mark.parametrize(
    ("work", "reason"),
    [
        (block_loop, r"event loop was stalled for at least 10\.\d s, and session_ttl is 10 s.*to_thread"),
        (stall_repeatedly, r"stalled for at least [3-9]\.\d s, and session_ttl is 10 s"),
        (lose_replicas, "it was not renewed within its TTL"),
    ],
)
@connected()
async def test_lock_lost_error_states_cause_of_session_loss(
    peer: Peer, client: aio.Client, work: Any, reason: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def hold() -> None:
        async with aio.Lock("n", client):
            await work(peer)

    with pytest.raises(LockLost, match=reason):  # possibly before any timer has run
        await hold()
    await until(lambda: "session_lost" in caplog.text)
    assert re.search(reason, caplog.text)
