"""When a party gives up on a barrier, the others are notified, whatever happened to its request."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.objects.barrier.operations import Arrive, Break, Leave, Reset
from raftcoord.protocol.errors import CallTimeout, NotConnected, OutcomeUnknown
from tests.support.fake_replica import (
    Peer,
    connected,
    lose_session,
    nothing,
    scripted,
    unconnected,
    waiting,
    welcome,
)

_KEY = b"\xa1b"


async def _disconnect(peer: Peer, client: aio.Client) -> Callable[[], None]:
    """Drop the connection, and refuse new connections until the returned function is called."""
    hello, peer.hello = peer.hello, lambda number, options: None
    suspended = asyncio.Event()
    client.add_listener(lambda state: suspended.set())
    peer.connections[-1].transport.abort()
    await suspended.wait()

    def reconnect() -> None:
        peer.hello = hello
        for connection in peer.connections:
            connection.transport.abort()

    return reconnect


@pytest.mark.parametrize("answer", [nothing, waiting])
@connected()
async def test_cancelled_barrier_wait_sends_leave(peer: Peer, client: aio.Client, answer: Any) -> None:
    peer.answers = scripted({Arrive: answer, Leave: nothing})
    call = await peer.begun(aio.Barrier(2, "b", client).wait())
    call.cancel()
    await peer.until(lambda peer: len(peer.requests) == 2)
    assert peer.asked() == [Arrive(_KEY, 2), Leave(_KEY, 1)]


@connected(answers=scripted({Arrive: nothing}))
async def test_timed_out_barrier_wait_sends_leave_after_reconnect(peer: Peer, client: aio.Client) -> None:
    call = await peer.begun(aio.Barrier(2, "b", client).wait("50ms"))
    reconnect = await _disconnect(peer, client)
    with pytest.raises(OutcomeUnknown):
        await call
    reconnect()
    await peer.until(lambda peer: len(peer.requests) == 2)
    assert peer.asked() == [Arrive(_KEY, 2), Leave(_KEY, 1)]


@connected()
async def test_barrier_wait_timing_out_before_send_breaks_barrier(peer: Peer, client: aio.Client) -> None:
    barrier = aio.Barrier(2, "b", client)
    reconnect = await _disconnect(peer, client)
    with pytest.raises(CallTimeout, match="before it was sent"):
        await barrier.wait("10ms")
    repair = asyncio.ensure_future(barrier.reset())
    await asyncio.sleep(0)
    reconnect()
    await repair
    assert peer.asked() == [Break(_KEY), Reset(_KEY)]


@connected()
async def test_barrier_timeout_does_not_break_barrier_in_later_session(
    peer: Peer, client: aio.Client
) -> None:
    barrier = aio.Barrier(2, "b", client)
    await _disconnect(peer, client)
    with pytest.raises(CallTimeout):
        await barrier.wait("10ms")
    await lose_session(peer, client, session=8)
    await barrier.reset()
    assert peer.asked() == [Reset(_KEY)]


@unconnected(hello=lambda number, options: None)
async def test_barrier_timeout_before_first_connection_does_not_break_barrier(
    client: aio.Client, peer: Peer
) -> None:
    barrier = aio.Barrier(2, "b", client)
    with pytest.raises(NotConnected):
        await barrier.wait("10ms")
    peer.hello = lambda number, options: welcome()
    for connection in peer.connections:
        connection.transport.abort()
    await barrier.reset()
    assert peer.asked() == [Reset(_KEY)]
