"""Requests and responses that take seconds on the client's own link."""

import asyncio

import pytest

from raftcoord import aio
from raftcoord.client.net.connection import ClientLink
from raftcoord.client.reads.follower_reads import DOWNLOAD_SILENCE_S, LONG_POLL_TIMEOUT_S, SILENCE_TIMEOUT_S
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.errors import Code, SessionLost
from raftcoord.protocol.frames import encode_frame
from raftcoord.protocol.values import pack_value
from tests.support.autojump_loop import let_pass, until
from tests.support.fake_replica import Peer, connected, elapsed, nothing, ok, scripted

LARGE = bytes(100_000)
GET = variables.Get(b"\xa1x")


async def trickle(peer: Peer, data: bytes, seconds: int) -> None:
    """Send `data` on the newest connection, in two pieces per second."""
    transport, size = peer.connections[-1].transport, -(-len(data) // (2 * seconds))
    for start in range(0, len(data), size):
        await let_pass(0.5)
        if not transport.is_closing():
            transport.write(data[start : start + size])


async def start_download(peer: Peer, client: aio.Client) -> tuple[asyncio.Future[bytes], bytes]:
    """Start a follower subscription, and return its call and the response that the call waits for."""
    getting = asyncio.ensure_future(aio.Sub("t", 40, client, read_from_followers=True).get())
    await peer.until(lambda peer: peer.follows)
    return getting, encode_frame([peer.follows[0].sequence, int(Code.OK), [41, 0, [pack_value(LARGE)]]])


@connected()
async def test_follower_subscription_waits_while_its_response_arrives(peer: Peer, client: aio.Client) -> None:
    getting, response = await start_download(peer, client)
    await trickle(peer, response, 20)
    assert (await asyncio.wait_for(getting, 1), len(peer.follows)) == (LARGE, 1)


@connected()
async def test_follower_that_stops_in_mid_response_is_abandoned(peer: Peer, client: aio.Client) -> None:
    getting, response = await start_download(peer, client)
    connection = peer.connections[-1]
    await trickle(peer, response[:-1], int(LONG_POLL_TIMEOUT_S) + 1)
    took = elapsed()
    await peer.until(lambda _: not connection.open)
    assert DOWNLOAD_SILENCE_S <= took() <= 2 * DOWNLOAD_SILENCE_S
    getting.cancel()


@connected(answers=scripted({variables.Get: nothing}))
async def test_read_behind_a_download_goes_to_the_leader_and_does_not_abort_it(
    peer: Peer, client: aio.Client
) -> None:
    getting, response = await start_download(peer, client)
    reads = client.core.follower_reads
    reads._leader = lambda: "another replica"
    sending = asyncio.ensure_future(trickle(peer, response, 10))
    await until(lambda: reads._follower.connection.is_mid_message)
    took = elapsed()
    assert await reads.read_linearizable(client.session_id, GET) is None
    assert took() == pytest.approx(SILENCE_TIMEOUT_S, abs=0.05)
    took = elapsed()
    assert await reads.read_linearizable(client.session_id, GET) is None
    assert took() == 0  # later reads do not join the queue
    await sending
    assert (await asyncio.wait_for(getting, 1), len(peer.follows)) == (LARGE, 1)
    took = elapsed()
    await reads.read_linearizable(client.session_id, GET)
    assert took() > 0  # the follower is asked again


@connected(answers=scripted({variables.Get: nothing}))
async def test_slow_response_to_a_read_does_not_keep_a_subscription_on_that_follower(
    peer: Peer, client: aio.Client
) -> None:
    getting, _ = await start_download(peer, client)
    reads, connection = client.core.follower_reads, peer.connections[-1]
    reads._leader = lambda: "another replica"
    reading = asyncio.ensure_future(reads.read_linearizable(client.session_id, GET))
    await until(lambda: reads._pending_linearizable)
    connection.transport.write(encode_frame([1, int(Code.OK), LARGE])[:-1])
    assert await reading is None
    await let_pass(0.01)
    assert not connection.open  # the leader serves the read, so the rest of this response is of no use
    getting.cancel()


@pytest.mark.parametrize("request_id", [sign * 2**bits for sign in (1, -1) for bits in (0, 5, 7, 8, 16, 32)])
@connected()
async def test_partial_response_shows_the_sign_of_its_id(
    peer: Peer, client: aio.Client, request_id: int
) -> None:
    link = ClientLink("replica", lambda message: None, lambda: None)
    frame, seen = encode_frame([request_id, int(Code.OK), LARGE]), []
    for piece in frame[:3], frame[3:5], frame[5:20], frame[20:]:
        link.data_received(piece)
        seen.append(link.is_mid_control_response)
    assert seen == [False, False, request_id < 0, False]


async def acknowledge_upload(peer: Peer) -> None:
    """Act like a replica that is still receiving a request, and so has not seen the keepalives behind it."""
    while peer.connections[0].open:
        peer.connections[0].send([0, int(Code.OK), None])
        await let_pass(0.5)


@pytest.mark.parametrize("direction", ["upload", "download"])
@connected(answers=nothing, keep_alive=False)
async def test_session_lost_behind_a_transfer_names_it_and_the_ttl(
    peer: Peer, client: aio.Client, direction: str
) -> None:
    variable = aio.Variable("x", client)
    call = await peer.begun(variable.set(LARGE if direction == "upload" else 1))
    if direction == "upload":
        await acknowledge_upload(peer)
    else:
        await trickle(peer, encode_frame(ok(peer.requests[0], LARGE)[0]), 12)
    with pytest.raises(SessionLost, match=r"within its TTL, because .* large .* raise session_ttl \(10 s\)"):
        await call


@connected(answers=nothing, keep_alive=False)
async def test_session_lost_in_an_outage_blames_no_transfer(peer: Peer, client: aio.Client) -> None:
    peer.hello = lambda number, options: None
    with pytest.raises(SessionLost, match="within its TTL") as raised:
        await aio.Variable("x", client).set(LARGE)
    assert "transfer" not in str(raised.value)
