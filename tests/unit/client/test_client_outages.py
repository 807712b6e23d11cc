"""Waiting calls continue in the next session after a session loss, unless their caller lost a lease."""

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from raftcoord import ClientState, aio
from raftcoord.objects.lock import operations as locks
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.semaphore import operations as semaphores
from raftcoord.objects.store import operations as store
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol import sessions
from raftcoord.protocol.errors import CallTimeout, ClientClosed, LockLost, SessionLost
from tests.support.autojump_loop import let_pass, until
from tests.support.fake_replica import (
    Peer,
    Request,
    connected,
    granted,
    lose_session,
    nothing,
    ok,
    scripted,
    waiting,
    welcome,
)

Wait = Callable[[aio.Client, Any], Coroutine[Any, Any, Any]]


async def enter(block: Any) -> Any:
    async with block:
        return True


ASKS = (locks.Acquire, semaphores.Acquire, queues.Claim, queues.ClaimLabelled, queues.Get)
WAITS = [
    pytest.param(lambda c, t: aio.Lock("n", c).acquire(timeout=t), id="lock"),
    pytest.param(lambda c, t: enter(aio.Lock("n", c).hold(t)), id="lock block"),
    pytest.param(lambda c, t: enter(aio.Lock("n", c).guard(t)), id="guard"),
    pytest.param(lambda c, t: aio.RLock("n", c).acquire(timeout=t), id="rlock"),
    pytest.param(lambda c, t: enter(aio.Election("n", client=c).hold(t)), id="election"),
    pytest.param(lambda c, t: aio.Semaphore(2, "n", c).acquire(t), id="semaphore"),
    pytest.param(lambda c, t: aio.RWLock("n", c).acquire_read(timeout=t), id="reader"),
    pytest.param(lambda c, t: enter(aio.RWLock("n", c).write(t)), id="writer"),
    pytest.param(lambda c, t: aio.MultiLock(["n", "m"], c).acquire(timeout=t, num_locks=1), id="multilock"),
    pytest.param(lambda c, t: enter(aio.Queue("n", client=c).claim(t)), id="claim"),
    pytest.param(lambda c, t: aio.Queue("n", client=c).get(t), id="item"),
]
STANDING = scripted(dict.fromkeys(ASKS, waiting))


def granting(request: Request) -> Any:
    match request.operation:
        case queues.Get():
            return ok(request, [b"\x01"])
        case store.Commit():
            return ok(request, [1])
    return granted(request)


@pytest.mark.parametrize("wait", WAITS)
@connected(answers=STANDING)
async def test_blocking_wait_continues_across_session_loss(
    peer: Peer, client: aio.Client, wait: Wait
) -> None:
    task = await peer.begun(wait(client, None))
    for session in (8, 9):
        await lose_session(peer, client, session=session)
        await peer.until(lambda peer, count=session - 6: len(peer.of(*ASKS)) == count)  # type: ignore[misc]
    assert not task.done()
    peer.answers = granting
    await lose_session(peer, client, session=10)
    assert await task
    assert len({request.connection for request in peer.of(*ASKS)}) == len(peer.of(*ASKS)) == 4


@pytest.mark.parametrize("wait", WAITS)
@connected(answers=STANDING)
async def test_wait_timeout_is_not_reset_by_session_loss(peer: Peer, client: aio.Client, wait: Wait) -> None:
    loop = asyncio.get_running_loop()
    started_at = loop.time()
    task = await peer.begun(wait(client, "5s"))
    await let_pass(3)
    await lose_session(peer, client, session=8)
    peer.answers = scripted({**dict.fromkeys(ASKS, waiting), store.Commit: nothing})
    with contextlib.suppress(CallTimeout):
        assert not await task
    assert 4.9 < loop.time() - started_at < 6.5


async def inside(
    outer: aio.Lock, entered: asyncio.Event, work: Callable[[], Coroutine[Any, Any, Any]]
) -> None:
    async with outer:
        entered.set()
        await work()


@pytest.mark.parametrize("fenced", [None, False])
@pytest.mark.parametrize("wait", WAITS)
@connected(answers=granting)
async def test_wait_fails_on_session_loss_if_caller_held_lock(
    peer: Peer, client: aio.Client, wait: Wait, fenced: bool | None
) -> None:
    entered = asyncio.Event()
    task = asyncio.ensure_future(
        inside(aio.Lock("a", client, fenced=fenced), entered, lambda: wait(client, None))
    )
    await entered.wait()
    peer.answers = STANDING
    await peer.until(lambda peer: len(peer.of(*ASKS)) == 2)
    peer.answers = granting
    await lose_session(peer, client, session=8)
    is_fenced_write = fenced is None and peer.of(*ASKS)[-1].operation.is_write
    with pytest.raises(LockLost if is_fenced_write else SessionLost):
        await task
    assert len(peer.of(*ASKS)) == 2


@pytest.mark.parametrize("wait", WAITS)
@connected(answers=granting)
async def test_grant_in_new_session_is_released_if_caller_lost_lock(
    peer: Peer, client: aio.Client, wait: Wait
) -> None:
    """The call starts while disconnected and is sent in the next session."""

    async def cut_off() -> None:
        peer.hello = lambda number, options: None
        peer.connections[-1].transport.abort()
        await until(lambda: client.core.dispatcher.connection is None)
        await wait(client, None)

    task = asyncio.ensure_future(inside(aio.Lock("a", client, fenced=False), asyncio.Event(), cut_off))
    await until(lambda: client.state is ClientState.LOST)
    peer.hello = lambda number, options: welcome(session=8)
    with pytest.raises(SessionLost):
        await task
    await peer.until(lambda peer: bool(peer.of(locks.Release, semaphores.Release, sessions.Return)))


@connected(answers=granting)
async def test_child_task_wait_fails_if_parent_task_lost_lock(peer: Peer, client: aio.Client) -> None:
    async def work() -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(enter(aio.Lock("b", client)))

    entered = asyncio.Event()
    task = asyncio.ensure_future(inside(aio.Lock("a", client), entered, work))
    await entered.wait()
    peer.answers = STANDING
    await peer.until(lambda peer: len(peer.of(locks.Acquire)) == 2)
    peer.answers = granting
    await lose_session(peer, client, session=8)
    with pytest.raises(ExceptionGroup) as caught:
        await task
    assert caught.group_contains(SessionLost)


@connected(answers=granting)
async def test_wait_survives_session_loss_if_only_unrelated_task_held_lock(
    peer: Peer, client: aio.Client
) -> None:
    entered = asyncio.Event()
    holder = asyncio.ensure_future(inside(aio.Lock("a", client), entered, asyncio.Event().wait))
    await entered.wait()
    peer.answers = STANDING
    task = await peer.begun(aio.Lock("b", client).acquire())
    peer.answers = granting
    await lose_session(peer, client, session=8)
    assert await task
    holder.cancel()


@connected(answers=nothing)
async def test_nonblocking_acquire_is_not_retried_after_session_loss(peer: Peer, client: aio.Client) -> None:
    """The old session may have acquired the lock and still hold it briefly, so a retry would fail."""
    task = await peer.begun(aio.Lock("n", client).acquire(blocking=False))
    await lose_session(peer, client, session=8)
    with pytest.raises(SessionLost):
        await task


@connected(answers=STANDING)
async def test_acquire_cancelled_between_sessions_is_not_resent(peer: Peer, client: aio.Client) -> None:
    task = await peer.begun(aio.Lock("n", client).acquire())
    peer.hello = lambda number, options: None
    peer.connections[-1].transport.abort()
    await until(lambda: client.state is ClientState.LOST)
    await let_pass(1)
    task.cancel()
    await asyncio.wait({task})
    peer.hello = lambda number, options: welcome(session=8)
    await client.connect()
    await aio.Variable("x", client).set(1)
    assert [type(operation) for operation in peer.asked()] == [locks.Acquire, variables.Set]


@connected(answers=STANDING)
async def test_client_close_between_sessions_ends_pending_wait(peer: Peer, client: aio.Client) -> None:
    task = await peer.begun(aio.Lock("n", client).acquire())
    peer.hello = lambda number, options: None
    peer.connections[-1].transport.abort()
    await until(lambda: client.state is ClientState.LOST)
    await client.close()
    with pytest.raises((SessionLost, ClientClosed)):
        await task


@connected(answers=nothing, timeout="15s")
async def test_read_is_retried_after_session_loss_within_its_timeout(peer: Peer, client: aio.Client) -> None:
    loop = asyncio.get_running_loop()
    started_at, variable = loop.time(), aio.Variable("x", client)
    reading, late = (
        await peer.begun(variable.get_versioned()),
        await peer.begun(aio.Lock("n", client).locked()),
    )
    await let_pass(10)
    peer.answers = scripted({variables.Get: lambda request: ok(request, [b"\x01", 5]), locks.Status: nothing})
    await lose_session(peer, client, session=8)
    assert (await reading).revision == 5
    with pytest.raises(CallTimeout):
        await late
    assert loop.time() - started_at < 16
