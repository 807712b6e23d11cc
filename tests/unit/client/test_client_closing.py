"""Closing a client ends its in-flight calls and its session, and leaves nothing running."""

import asyncio
import functools
import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.client.session import state
from raftcoord.local import shared_cluster
from raftcoord.objects.lock import operations as locks
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol import sessions
from raftcoord.protocol.errors import ClientClosed, Code, LockLost, NotConnected, Rejected, SessionLost
from raftcoord.sync import client as sync_client
from raftcoord.sync.loop_thread import call
from tests.support.autojump_loop import until
from tests.support.fake_replica import (
    Answers,
    Peer,
    Request,
    answer,
    connected,
    elapsed,
    nothing,
    ok,
    refusal,
    scripted,
    waiting,
)


def links(loop: asyncio.AbstractEventLoop | None = None) -> list[asyncio.Task[Any]]:
    """Return the tasks that keep clients connected."""
    return [task for task in asyncio.all_tasks(loop) if task.get_name() == "raftcoord-link"]


async def registered(client: aio.Client, count: int) -> None:
    """Wait until the client knows that `count` of its calls are waiting in the cluster."""
    await until(lambda: len(client.core.session.state.registered) == count)


def item(request: Request) -> Answers:
    return ok(request, [b"\x01"])


@connected(answers=scripted({locks.Acquire: nothing}))
async def test_late_waiting_response_does_not_delay_client_close(peer: Peer, client: aio.Client) -> None:
    acquiring = await peer.begun(aio.Lock("l", client).acquire())
    took = elapsed()
    closing = asyncio.ensure_future(client.close())
    await until(lambda: client.core.is_closing)
    peer.send(*waiting(peer.requests[0]))
    await closing
    assert took() < 0.5
    assert peer.requests[-1].operation == sessions.CloseSession()
    with pytest.raises(SessionLost):
        await acquiring


@connected(answers=scripted({queues.Get: waiting}))
async def test_client_close_confirms_all_items_beyond_one_request_limit(
    peer: Peer, client: aio.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(state, "LISTED_MAX", 2)
    queue = aio.Queue("q", client=client)
    getting = [asyncio.ensure_future(queue.get()) for _ in range(5)]
    await registered(client, 5)
    for request in peer.requests[:5]:
        peer.send(*item(request))
    assert await asyncio.gather(*getting) == [1] * 5
    await client.close()
    lists = [request.acked for request in peer.requests if isinstance(request.acked, list)]
    confirmed = [number for acked in lists for number in acked[1:]]
    assert sorted(confirmed) == [1, 2, 3, 4, 5]
    assert peer.requests[-1].operation == sessions.CloseSession()


@connected(answers=scripted({locks.Acquire: nothing}))
async def test_lock_granted_during_client_close_is_reported_lost(peer: Peer, client: aio.Client) -> None:
    lock = aio.Lock("l", client)
    acquiring = await peer.begun(lock.acquire())
    closing = asyncio.ensure_future(client.close())
    await until(lambda: client.core.is_closing)
    peer.send(*ok(peer.requests[0], [5, [b"\xa1l"]]))
    assert await acquiring
    await closing
    with pytest.raises(LockLost):
        await lock.release()


@connected(answers=nothing)
async def test_cancelled_client_close_still_closes_connection(peer: Peer, client: aio.Client) -> None:
    closing = await peer.begun(client.close())
    closing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await closing
    await peer.until(lambda peer: not peer.connections[-1].open)
    assert client.state is aio.ClientState.LOST
    assert not links()


@pytest.mark.parametrize("is_cancelled", [False, True])
@connected(answers=nothing)
async def test_client_close_ends_session_despite_unacknowledged_write(
    peer: Peer, client: aio.Client, is_cancelled: bool
) -> None:
    setting = await peer.begun(aio.Variable("x", client).set(1))
    took = elapsed()
    closing = asyncio.ensure_future(client.close())
    await asyncio.sleep(0.1)
    if is_cancelled:
        closing.cancel()
    await asyncio.wait({closing, setting})
    assert took() < 3
    assert isinstance(setting.exception(), SessionLost)
    await peer.until(lambda peer: not peer.connections[-1].open)
    assert peer.requests[-1].operation == sessions.CloseSession()


@pytest.mark.parametrize("waited_s", [0.0, 0.02])
@connected()
async def test_cancelling_wait_then_closing_client_logs_no_warning(
    peer: Peer, client: aio.Client, waited_s: float, caplog: pytest.LogCaptureFixture
) -> None:
    def answers(request: Request) -> Answers:
        if sessions.CloseSession() in peer.asked()[:-1]:
            return answer(request, Code.SESSION_LOST, "it was closed")
        return scripted(script)(request)

    script = {queues.Get: waiting, sessions.Cancel: lambda r: ok(r, [int(Code.CANCELLED), None])}
    peer.answers = answers
    caplog.set_level(logging.INFO)
    await aio.Lock("l", client).acquire()
    getting = await peer.begun(aio.Queue("q", client=client).get())
    await asyncio.sleep(waited_s)
    getting.cancel()
    await client.close()
    assert [record.getMessage() for record in caplog.records if record.levelno > logging.INFO] == []


async def test_pending_connect_raises_client_closed_on_close(refused_address: str) -> None:
    client = aio.Client(refused_address, set_as_default=False)
    connecting = asyncio.ensure_future(client.connect())
    await asyncio.sleep(0.01)
    await client.close()
    with pytest.raises(ClientClosed):
        await connecting


async def test_client_is_closed_if_async_with_fails_to_connect() -> None:
    async with Peer(hello=lambda number, options: refusal(Code.NOT_LEADER)) as peer:
        client = aio.Client(peer.address, set_as_default=False, timeout="50ms")
        with pytest.raises(NotConnected):
            async with client:
                raise AssertionError("there is no leader")
        assert client.closed
        assert not links()


# Closing from another thread or event loop.


@contextmanager
def loop_elsewhere() -> Iterator[asyncio.AbstractEventLoop]:
    """Run an event loop on another thread."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield loop
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def test_client_close_from_another_event_loop_ends_session() -> None:
    async def scenario(loop: asyncio.AbstractEventLoop) -> None:
        async with Peer() as peer:
            client = aio.Client(peer.address, set_as_default=False)
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(client.connect(), loop))
            await client.close()
            assert peer.asked() == [sessions.CloseSession()]
            await peer.until(lambda peer: not peer.connections[-1].open)
            assert not links(loop)

    with loop_elsewhere() as loop:
        asyncio.run(asyncio.wait_for(scenario(loop), 10))


def test_client_close_with_stopped_loop_ends_session_when_loop_resumes() -> None:
    async def serve(started: threading.Event, addresses: list[str], stop: asyncio.Event) -> Peer:
        async with Peer() as peer:
            addresses.append(peer.address)
            started.set()
            await stop.wait()
            return peer

    with loop_elsewhere() as elsewhere:
        started, addresses, stop = threading.Event(), [], asyncio.Event()  # type: ignore[var-annotated]
        serving = asyncio.run_coroutine_threadsafe(serve(started, addresses, stop), elsewhere)
        assert started.wait(5)
        client = aio.Client(addresses[0], set_as_default=False)
        loop = asyncio.new_event_loop()
        loop.run_until_complete(client.connect())
        asyncio.run(client.close())
        loop.run_until_complete(asyncio.sleep(0.1))
        assert not links(loop)
        loop.close()
        elsewhere.call_soon_threadsafe(stop.set)
        assert serving.result(5).asked() == [sessions.CloseSession()]


def test_client_can_be_closed_after_its_event_loop_closed(refused_address: str) -> None:
    client = aio.Client(refused_address, set_as_default=False)

    async def begin() -> None:
        with pytest.raises(NotConnected):
            await client.connect("10ms")

    asyncio.run(begin())
    asyncio.run(asyncio.wait_for(client.close(), 1))
    assert client.closed


@pytest.mark.parametrize("code", [Code.LIMIT, Code.TOO_LARGE, Code.MALFORMED])
@connected(answers=scripted({queues.Get: item, variables.Set: nothing}))
async def test_confirmation_piggybacked_on_rejected_call_is_resent(
    peer: Peer, client: aio.Client, code: Code
) -> None:
    """Otherwise a client crash would redeliver items that the caller has already received."""

    async def get_and_set() -> None:
        assert await aio.Queue("q", client=client).get() == 1
        await aio.Variable("v", client).set(1)

    setting = asyncio.ensure_future(get_and_set())
    await peer.until(lambda peer: len(peer.requests) == 2)
    assert peer.requests[1].acked == [1, 1]
    peer.send(*answer(peer.requests[1], code, "no"))
    with pytest.raises(Rejected):
        await setting
    await peer.until(lambda peer: len(peer.requests) == 3)
    assert (peer.requests[2].operation, peer.requests[2].acked) == (sessions.Confirm(), [2, 1])


@pytest.mark.parametrize("answers", [nothing, waiting, lambda request: answer(request, Code.BUSY)])
@connected()
async def test_client_close_cancels_all_timers(
    peer: Peer, client: aio.Client, answers: Callable[[Request], Answers]
) -> None:
    peer.answers = scripted({variables.Set: answers, locks.Acquire: answers})
    calls = [
        asyncio.ensure_future(work)
        for work in (aio.Variable("v", client).set(1), aio.Lock("l", client).acquire(timeout=60))
    ]
    await peer.until(lambda peer: len(peer.requests) >= 2)
    await asyncio.sleep(0.05)
    await client.close()
    await asyncio.gather(*calls, return_exceptions=True)
    timers = asyncio.get_running_loop()._scheduled  # type: ignore[attr-defined]
    left = [timer._callback for timer in timers if not timer.cancelled()]
    assert [function for function in left if function.__module__.startswith("raftcoord.client")] == []


def test_process_exit_closes_all_clients_concurrently(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sync_client, "mark_exiting", lambda: None)
    peer = Peer()
    call(peer.__aenter__())
    clients = [raftcoord.Client(peer.address, set_as_default=False) for _ in range(5)]
    monkeypatch.setattr(sync_client, "_clients", {client.aio for client in clients})
    for client in clients:
        client.connect()
    peer.answers = nothing
    begun = time.monotonic()
    sync_client._close_all()
    assert time.monotonic() - begun < 2
    assert all(client.closed for client in clients)
    call(peer.__aexit__(None, None, None))


@connected()
async def test_client_close_calls_on_lost_only_for_leases_of_other_tasks(client: aio.Client) -> None:
    lost: list[str] = []
    own, other = (
        aio.Semaphore(2, name, client, on_lost=functools.partial(lost.append, name))
        for name in ("own", "other")
    )
    has_acquired, never = asyncio.Event(), asyncio.Event()

    async def hold() -> None:
        await other.acquire()
        has_acquired.set()
        await never.wait()

    await own.acquire()
    await other.acquire()
    holding = asyncio.create_task(hold())
    await has_acquired.wait()
    await client.close()
    assert lost == ["other"]
    holding.cancel()


async def test_client_is_closed_if_cancelled_while_entering_async_with() -> None:
    async with Peer(hello=lambda *_: None) as peer:
        client = aio.Client(peer.address, set_as_default=False)
        entering = asyncio.ensure_future(client.__aenter__())
        await until(links)
        entering.cancel()
        await asyncio.wait({entering})
        assert client.closed
        assert not links()


async def test_client_closed_during_local_cluster_discovery_never_connects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Peer() as peer:
        found = threading.Event()
        monkeypatch.setattr(shared_cluster, "cluster_address", lambda **_: found.wait() and peer.address)
        monkeypatch.delenv("RAFTCOORD_ADDRESS", raising=False)
        client = aio.Client(set_as_default=False)
        connecting = asyncio.ensure_future(client.connect())
        await asyncio.sleep(0)
        await client.close()
        found.set()
        with pytest.raises(ClientClosed):
            await connecting
        assert not links()
