"""A waiting client reports why: it is refused, it cannot reach the leader, or another client holds the
lease.
"""

import asyncio
import logging
import time
from pathlib import Path

import pytest

import raftcoord
from raftcoord import Admin, aio
from raftcoord.client.core import WARN_AFTER_S
from raftcoord.client.net.handshake import permanent_rejection
from raftcoord.client.session.dispatcher import CANCEL_GRACE_S
from raftcoord.client.states import ClientState
from raftcoord.protocol.authentication import ClientAuthExchange, Credential
from raftcoord.protocol.errors import (
    AuthenticationFailed,
    CallTimeout,
    Code,
    NoAnswer,
    NotConnected,
    OutcomeUnknown,
    RaftcoordError,
    UnsupportedVersion,
)
from raftcoord.runtime import Runtime
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.client_calls import CALLS
from tests.support.fake_replica import (
    Peer,
    answer,
    connected,
    nothing,
    refusal,
    threaded,
    unconnected,
    waiting,
    welcome,
)
from tests.support.server_harness import free_address, serving

SILENT = None


@pytest.mark.parametrize(
    ("codes", "final"),
    [
        # Refusals that one replica makes for the whole cluster.
        ([Code.UNAUTHENTICATED, SILENT, SILENT], Code.UNAUTHENTICATED),
        ([Code.NOT_LEADER, Code.UNAUTHENTICATED, Code.LIMIT], Code.UNAUTHENTICATED),
        ([Code.SHUTTING_DOWN, Code.UNAUTHENTICATED, Code.OTHER_CLUSTER], Code.UNAUTHENTICATED),
        ([SILENT, Code.UPGRADE_NEEDED, Code.NOT_LEADER], Code.UPGRADE_NEEDED),
        # Refusals that apply to a single replica.
        ([Code.UNSUPPORTED_VERSION], Code.UNSUPPORTED_VERSION),
        ([Code.UNSUPPORTED_VERSION, SILENT, Code.UNSUPPORTED_VERSION], Code.UNSUPPORTED_VERSION),
        ([Code.OTHER_CLUSTER, Code.OTHER_CLUSTER, SILENT], Code.OTHER_CLUSTER),
        ([Code.MALFORMED, Code.MALFORMED, Code.NOT_LEADER], None),
        ([Code.OTHER_CLUSTER, SILENT, SILENT], None),
        ([Code.UNSUPPORTED_VERSION, SILENT], None),
        ([Code.NOT_LEADER, Code.NOT_LEADER, SILENT], None),
        ([SILENT, SILENT], None),
        ([Code.BUSY], None),
    ],
)
def test_handshake_rejections_are_classified_as_permanent_or_transient(
    codes: list[int | None], final: int | None
) -> None:
    assert permanent_rejection(codes) == final


def refuse_from_now_on(leader: Peer, code: Code, *others: Peer) -> None:
    leader.hello = lambda number, options: refusal(code, "this is why")
    for other in others:
        other.hello = leader.hello
    leader.connections[-1].transport.abort()


REASONS = {
    Code.UNAUTHENTICATED: AuthenticationFailed,
    Code.UPGRADE_NEEDED: UnsupportedVersion,
    Code.UNSUPPORTED_VERSION: UnsupportedVersion,
    Code.OTHER_CLUSTER: NotConnected,
}


@pytest.mark.parametrize("code", REASONS)
@pytest.mark.parametrize("call", ["Queue.get", "Lock.acquire", "Sub.get", "Event.wait"])
async def test_unbounded_wait_raises_permanent_rejection_despite_dead_address(
    code: Code, call: str, refused_address: str
) -> None:
    async with Peer(answers=waiting) as leader, Peer() as follower:
        follower.hello = lambda number, options: refusal(Code.NOT_LEADER, leader.address)
        addresses = [leader.address, follower.address, refused_address]
        runtime = Runtime(clock=LoopClock())
        async with aio.Client(addresses, set_as_default=False, runtime=runtime) as client:
            refuse_from_now_on(leader, code, follower)
            await until(lambda: client.state is ClientState.LOST)
            async with asyncio.timeout(5):
                with pytest.raises(REASONS[code], match="this is why"):
                    await CALLS[call](client, None)


@threaded(answers=waiting)
def test_sync_acquire_raises_authentication_failure_after_reconnect(
    peer: Peer, client: raftcoord.Client
) -> None:
    peer.hello = lambda number, options: refusal(Code.UNAUTHENTICATED, "this is why")
    core = client.aio.core
    core.loop.call_soon_threadsafe(core.disconnect, "the test wants it")
    while client.state is ClientState.CONNECTED:
        time.sleep(0.01)
    with pytest.raises(AuthenticationFailed, match="this is why"):
        raftcoord.Lock("l", client).acquire()


async def test_token_rejection_by_other_cluster_at_old_address_is_ignored(tmp_path: Path) -> None:
    """The other cluster has a leader and rejects the token, while the client's own cluster has no leader."""
    secret = "a secret of the replicas"
    own, old = free_address(), free_address()
    async with serving(tmp_path / "own", secret=secret, listen=own) as server:
        token = await asyncio.to_thread(Admin(own, secret=secret).add_token, "worker", write=["*"])
        client = aio.Client(f"{own},{old}", token=token, set_as_default=False, session_ttl="60s")
        await client.connect()
        assert server._machine.identity
    async with serving(tmp_path / "other", secret=secret, listen=old):
        setting = asyncio.ensure_future(aio.Variable("x", client).set(1, timeout="60s"))
        await let_pass(3)
        assert not setting.done()
        async with serving(tmp_path / "own", secret=secret, listen=own, found=False):
            await setting
            await client.close()


def test_auth_challenge_includes_cluster_identity_only_if_known() -> None:
    credential = Credential("worker", b"w" * 32)
    assert "cluster" not in ClientAuthExchange(credential, b"", b"").challenge[3]
    assert ClientAuthExchange(credential, b"", b"", "P").challenge[3]["cluster"] == "P"


# The leader is unreachable.


async def lose_leader(client: aio.Client, peer: Peer) -> None:
    peer.hello = lambda number, options: refusal(Code.NOT_LEADER)
    peer.connections[-1].transport.abort()
    await until(lambda: client.state is ClientState.SUSPENDED)


# These calls return False on a timeout. Applications carry on after False, even during an outage.
RETURNS_BOOL = {
    *("Lock.acquire", "MultiLock.acquire", "RLock.acquire"),
    *("RWLock.acquire_read", "Semaphore.acquire"),
}


@pytest.mark.parametrize("name", sorted(set(CALLS) - {"connect", "Event.wait"} - RETURNS_BOOL))
@connected()
async def test_timeout_during_outage_raises_no_answer_not_negative_result(
    client: aio.Client, peer: Peer, name: str
) -> None:
    await lose_leader(client, peer)
    started_at = asyncio.get_running_loop().time()
    with pytest.raises(NoAnswer, match=r"no replica at .* accepted the session") as caught:
        await CALLS[name](client, "100ms")
    assert isinstance(caught.value, CallTimeout)  # for compatibility with older releases
    assert isinstance(caught.value, ConnectionError)
    assert asyncio.get_running_loop().time() - started_at < 0.2 + CANCEL_GRACE_S


@pytest.mark.parametrize("name", sorted(RETURNS_BOOL))
@connected()
async def test_timed_waits_return_false_during_outage(client: aio.Client, peer: Peer, name: str) -> None:
    await lose_leader(client, peer)
    assert not await CALLS[name](client, "100ms")


@connected(answers=nothing)
async def test_silent_leader_raises_no_answer_naming_leader(client: aio.Client) -> None:
    with pytest.raises(NoAnswer, match="last known leader is 'peer'"):
        await aio.Queue("q", client=client).get(timeout="100ms")
    with pytest.raises(NoAnswer, match="last known leader is 'peer'"):
        await aio.Lock("l", client).acquire(blocking=False)


@connected(answers=waiting)
async def test_timeout_on_held_lock_or_unset_event_returns_false(client: aio.Client, peer: Peer) -> None:
    assert not await aio.Lock("l", client).acquire(timeout="100ms")
    assert not await aio.Event("e", client).wait("100ms")


@pytest.mark.parametrize("sent", [True, False])
@connected()
async def test_acquire_timing_out_during_failover_waits_for_definite_result(
    client: aio.Client, peer: Peer, sent: bool
) -> None:
    """An application that polls every 50 ms must not fail because of a leader change."""
    peer.answers = nothing
    if sent:
        acquiring = await peer.begun(aio.Lock("l", client).acquire(timeout="50ms"))
    await lose_leader(client, peer)
    if not sent:
        acquiring = asyncio.ensure_future(aio.Lock("l", client).acquire(timeout="50ms"))
    await let_pass(0.3)
    peer.answers = lambda request: answer(request, Code.HELD)
    peer.hello = lambda number, options: welcome()
    assert not await acquiring


@connected()
async def test_write_without_response_raises_outcome_unknown(client: aio.Client, peer: Peer) -> None:
    peer.answers = nothing
    with pytest.raises(OutcomeUnknown):
        await aio.Variable("x", client).set(1, timeout="100ms")


@unconnected()
async def test_client_reaching_only_followers_reports_unreachable_leader_address(
    client: aio.Client, first: Peer, second: Peer, refused_address: str, caplog: pytest.LogCaptureFixture
) -> None:
    await client.connect()
    for follower in (first, second):
        follower.hello = lambda number, options: refusal(Code.NOT_LEADER, refused_address)
        for connection in follower.connections:
            connection.transport.abort()
    caplog.set_level(logging.WARNING)
    text = f"must be able to reach the client port of every replica.*unreachable: {refused_address}"
    await let_pass(WARN_AFTER_S - 1)
    assert "no_leader_reached" not in caplog.text
    for call in (client.connect("20s"), aio.Queue("q", client=client).get(timeout="20s")):
        with pytest.raises(RaftcoordError, match=text):
            await call
    (record,) = [each for each in caplog.records if "no_leader_reached" in each.message]
    assert refused_address in record.message


@connected(hello=lambda number, options: welcome(ttl_ms=300_000))
async def test_outage_warning_names_the_silent_replica_while_the_connection_is_open(
    client: aio.Client, peer: Peer, caplog: pytest.LogCaptureFixture
) -> None:
    peer.answers, peer.keep_alive, peer.hello = nothing, False, lambda number, options: SILENT
    with pytest.raises(OutcomeUnknown):
        await aio.Variable("x", client).set(1, timeout=4)
    await until(lambda: "no_leader_reached" in caplog.text)
    assert client.state is ClientState.CONNECTED
    assert f"accepted the session ({peer.address}: " in caplog.text


@connected()
async def test_rate_limit_acquire_during_outage_raises_within_grace_period(
    client: aio.Client, peer: Peer
) -> None:
    await lose_leader(client, peer)
    started_at = asyncio.get_running_loop().time()
    with pytest.raises(NoAnswer):
        await aio.RateLimit("n", client=client).acquire(timeout="100ms")
    assert asyncio.get_running_loop().time() - started_at < 0.15 + CANCEL_GRACE_S
