"""Sending is bounded, ordered and free of duplicates, even when the replica is slow or busy."""

import asyncio
from collections import OrderedDict
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.client.net.connection import WRITE_BUFFER_BYTES_MAX
from raftcoord.client.session import send_queue
from raftcoord.client.session.send_queue import IN_FLIGHT_MAX
from raftcoord.objects.lock import operations as locks
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.errors import BadRequest, Code, ValueTooLarge
from raftcoord.runtime import Runtime
from raftcoord.runtime.rng import SystemRng
from tests.support import fake_replica
from tests.support.fake_replica import (
    Answers,
    Peer,
    Request,
    answer,
    connected,
    granted,
    nothing,
    ok,
    scripted,
    unconnected,
    waiting,
    welcome,
)

VALUE = b"v" * 200_000


@connected(answers=nothing)
async def test_resend_after_reconnect_keeps_write_buffer_bounded_and_ordered(
    peer: Peer, client: aio.Client
) -> None:
    """Pending requests are resent in order, and no faster than the replica reads them."""
    variable = aio.Variable("x", client)
    setting = [asyncio.ensure_future(variable.set(VALUE)) for _ in range(150)]
    await peer.until(lambda peer: len(peer.requests) == 150)
    peer.reads = False
    peer.connections[-1].transport.abort()
    await peer.until(lambda peer: len(peer.connections) == 2)
    setting += [asyncio.ensure_future(variable.set(VALUE)) for _ in range(50)]
    buffered = 0
    for _ in range(100):
        await asyncio.sleep(0.002)
        connection = client.core.dispatcher.connection
        if connection is not None:
            buffered = max(buffered, connection._transport.get_write_buffer_size())
    assert 0 < buffered <= 2 * WRITE_BUFFER_BYTES_MAX + len(VALUE)
    peer.answers = granted
    peer.read_again()
    await asyncio.gather(*setting)
    assert [r.sequence for r in peer.requests if r.connection == 2] == list(range(1, 201))


@connected(reads=False)
async def test_separate_calls_pause_on_full_write_buffer_and_resume(peer: Peer, client: aio.Client) -> None:
    connection = client.core.dispatcher.connection
    assert connection is not None
    setting = []
    while connection.writable:
        setting.append(asyncio.ensure_future(aio.Variable("x", client).set(VALUE)))
        await asyncio.sleep(0)
    assert connection._transport.get_write_buffer_size() > WRITE_BUFFER_BYTES_MAX
    peer.read_again()
    await asyncio.gather(*setting)


@connected(
    hello=lambda number, options: welcome(frame_bytes_max=1000),
    answers=scripted({queues.Get: lambda request: ok(request, [b"\x01"])}),
)
async def test_confirmation_on_oversized_request_moves_to_next_request(
    peer: Peer, client: aio.Client
) -> None:
    assert await aio.Queue("q", client=client).get() == 1
    variable = aio.Variable("x", client)
    with pytest.raises(ValueTooLarge):
        await variable.set(VALUE)
    await variable.set(1)
    assert [(r.operation, r.acked) for r in peer.requests[1:]] == [(variables.Set(b"\xa1x", b"\x01"), [2, 1])]


@connected()
async def test_unencodable_argument_fails_only_its_own_call(peer: Peer, client: aio.Client) -> None:
    with pytest.raises(BadRequest, match="cannot encode an argument"):
        await client.request(variables.Watch(b"\xa1x", 2**70), None)
    variable = aio.Variable("x", client)
    await variable.set(1)
    peer.connections[-1].transport.abort()
    await variable.set(2)
    assert [request.acked for request in peer.requests] == [1, 2]
    assert len(peer.connections) == 2


@connected()
async def test_send_queue_uses_ordered_dict_for_constant_time_head(client: aio.Client) -> None:
    """Finding the first key of a dict skips over all deleted leading entries, which would be quadratic."""
    assert isinstance(client.core.dispatcher.send_queue.unsent, OrderedDict)


class _MidpointRng(SystemRng):
    """Always returns the middle of the range."""

    def random(self) -> float:
        return 0.5


@connected(runtime=Runtime(rng=_MidpointRng()))
async def test_busy_response_is_retried_with_exponential_backoff(
    peer: Peer, client: aio.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []

    def busy(request: Request) -> Answers:
        return answer(request, Code.BUSY, "much to do") if len(peer.requests) <= 8 else ok(request, 1)

    peer.answers = scripted({variables.Set: busy})
    loop = asyncio.get_running_loop()
    call_later = loop.call_later

    def noted(delay: float, callback: Any, *arguments: Any, **options: Any) -> Any:
        if callback == client.core.dispatcher.send_queue._retry:
            pauses.append(delay)
            delay = 0
        return call_later(delay, callback, *arguments, **options)

    monkeypatch.setattr(loop, "call_later", noted)
    await aio.Variable("x", client).set(1)
    assert pauses == [0.01, 0.02, 0.04, 0.08, 0.16, 0.32, 0.5, 0.5]
    assert [request.sequence for request in peer.requests] == [1] * 9
    peer.requests.clear()
    await aio.Variable("x", client).set(2)
    assert pauses[8:] == pauses[:8], "the next call resets the backoff"


@connected(busy_until=5, hello=lambda number, options: welcome(ttl_ms=500), session_ttl="500ms")
async def test_session_survives_busy_responses_to_keepalives(peer: Peer, client: aio.Client) -> None:
    session = client.core.session
    await peer.until(lambda peer: peer.keep_alives > peer.busy_until)
    await asyncio.sleep(0.1)
    assert client.core.session is session
    assert client.core.is_alive(session)


@connected(answers=scripted({queues.Size: lambda request: answer(request, Code.BUSY)}))
async def test_cancelled_call_is_not_retried_after_busy_response(peer: Peer, client: aio.Client) -> None:
    reading = await peer.begun(aio.Queue("q", client=client).qsize())
    reading.cancel()
    await asyncio.sleep(0.05)
    assert len(peer.requests) == 1


# In-flight limits.


@connected(answers=scripted({locks.Acquire: granted}))
async def test_lock_grant_frees_in_flight_slot_for_queued_call(
    client: aio.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(send_queue, "IN_FLIGHT_MAX", 1)
    locks = [aio.Lock(name, client) for name in "abc"]
    assert await asyncio.gather(*(lock.acquire(timeout=0) for lock in locks)) == [True, True, True]


@connected(answers=scripted({queues.Size: nothing, queues.Put: lambda request: ok(request, 1)}))
async def test_cancelled_read_frees_in_flight_slot_for_queued_call(
    peer: Peer, client: aio.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(send_queue, "IN_FLIGHT_MAX", 1)
    queue = aio.Queue("q", client=client)
    read = await peer.begun(queue.qsize())
    put = asyncio.ensure_future(queue.put(1))
    await asyncio.sleep(0)
    assert not peer.of(queues.Put)
    read.cancel()
    await put


@connected(answers=scripted({variables.Set: nothing, locks.Acquire: waiting}))
async def test_in_flight_limit_applies_to_writes_but_not_parked_waits(peer: Peer, client: aio.Client) -> None:
    lock, variable = aio.Lock("l", client), aio.Variable("x", client)
    waits = [asyncio.ensure_future(lock.acquire()) for _ in range(50)]
    sets = [asyncio.ensure_future(variable.set(value)) for value in range(IN_FLIGHT_MAX + 500)]
    await peer.until(lambda peer: len(peer.of(variables.Set)) >= IN_FLIGHT_MAX)
    assert len(client.core.session.state.blocking) == IN_FLIGHT_MAX
    peer.answers = granted
    for request in peer.of(variables.Set):
        peer.send(*ok(request, 1))
    await asyncio.gather(*sets)
    assert len(peer.of(variables.Set)) == IN_FLIGHT_MAX + 500
    for wait in waits:
        wait.cancel()
    await asyncio.gather(*waits, return_exceptions=True)


@pytest.mark.parametrize("response_delay_s", [2.0, 3.0, 3.9])
@unconnected(session_ttl=10)
async def test_client_keeps_session_and_progresses_with_slow_responses(
    client: aio.Client, peer: Peer, response_delay_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = fake_replica._PeerConnection.send

    def send_later(self: Any, *messages: list[Any]) -> None:
        if messages:
            asyncio.get_running_loop().call_later(response_delay_s, send, self, *messages)

    monkeypatch.setattr(fake_replica._PeerConnection, "send", send_later)
    await client.connect(60)
    session = client.session_id
    for value in range(10):
        await aio.Variable("x", client).set(value, timeout=60)
    assert client.session_id == session
    assert len(peer.connections) < 6
