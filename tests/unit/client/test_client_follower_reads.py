"""Follower reads: choosing a replica, switching to another, and the results that calls return."""

import asyncio
import pickle
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.client.reads import follower_reads
from raftcoord.objects.topic import operations as topics
from raftcoord.objects.topic.handle import TopicDeleted
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.errors import CallTimeout, Code, SessionLost, UnsupportedVersion
from raftcoord.protocol.values import pack_value
from raftcoord.runtime import Runtime, SystemRng
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.fake_replica import (
    Answers,
    Peer,
    Request,
    answer,
    connected,
    elapsed,
    ok,
    refusal,
    scripted,
    welcome,
)
from tests.support.server_harness import serving_three


@asynccontextmanager
async def client_of(servers: list[ReplicaServer]) -> AsyncIterator[aio.Client]:
    """Yield a client of all replicas, once they know their leader."""
    await until(lambda: all(server._engine.leader_hint() for server in servers))
    addresses = [server.config.listen for server in servers]
    async with aio.Client(addresses, set_as_default=False, runtime=Runtime(clock=LoopClock())) as client:
        yield client


def servers_with_subscribers(servers: list[ReplicaServer]) -> list[ReplicaServer]:
    """Return the replicas on which a subscriber is waiting."""
    return [server for server in servers if server.frontend.subscribers._waits]


async def test_follower_subscription_fails_over_to_another_follower(tmp_path: Path) -> None:
    async with serving_three(tmp_path) as servers, client_of(servers) as client:
        pub = aio.Pub("t", client)
        sub = aio.Sub("t", "start", client, read_from_followers=True)
        await pub.put(0)
        assert await sub.get() == 0  # the leader determines the starting offset
        for number in (1, 2):
            waiting = asyncio.create_task(sub.get())
            await until(lambda: len(servers_with_subscribers(servers)) == 1)
            [follower] = servers_with_subscribers(servers)
            assert not follower.frontend.is_serving
            if number == 2:
                await follower.stop()
                await until(lambda stopped=follower: servers_with_subscribers(servers) not in ([], [stopped]))  # type: ignore[misc]
            await pub.put(number)
            assert await waiting == number
        assert (sub.missed, sub.offset) == (0, (await pub.status()).next_offset)


async def _take(sub: aio.Sub, count: int) -> list[Any]:
    return [await sub.get() for _ in range(count)]


async def test_follower_subscription_ends_on_topic_delete_or_client_close(tmp_path: Path) -> None:
    async with serving_three(tmp_path) as servers, client_of(servers) as client:
        pub = aio.Pub("t", client)
        await pub.put(0)
        deleted = asyncio.create_task((await aio.Sub("t", client=client, read_from_followers=True)).get())
        await until(lambda: len(servers_with_subscribers(servers)) == 1)
        await pub.delete()
        with pytest.raises(TopicDeleted):
            await deleted
        await pub.put(1)
        closed = asyncio.create_task((await aio.Sub("t", client=client, read_from_followers=True)).get())
        await until(lambda: len(servers_with_subscribers(servers)) == 1)
        await client.close()
        with pytest.raises(SessionLost):
            await closed


async def test_follower_subscription_moves_when_its_replica_becomes_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower_reads, "LEADER_FALLBACK_S", 1.0)
    async with serving_three(tmp_path) as servers, client_of(servers) as client:
        pub = aio.Pub("t", client)
        await pub.put(0)
        reading = asyncio.create_task(_take(await aio.Sub("t", client=client, read_from_followers=True), 40))
        await until(lambda: len(servers_with_subscribers(servers)) == 1)
        [follower] = servers_with_subscribers(servers)
        await next(s for s in servers if s.frontend.is_serving)._engine.transfer_leadership(
            follower.config.name
        )
        await until(lambda: follower.frontend.is_serving)
        for number in range(40):
            await pub.put(number)
            await asyncio.sleep(0.1)
            if number == 30:
                assert servers_with_subscribers(servers) not in ([], [follower])
        assert await reading == list(range(40))


async def test_follower_subscription_validates_start_offset_with_leader(tmp_path: Path) -> None:
    async with serving_three(tmp_path) as servers, client_of(servers) as client:
        with pytest.raises(TopicDeleted):
            await aio.Sub("never", 1000, client, read_from_followers=True).get()
        offset = await aio.Pub("t", client).put(0)
        sub = aio.Sub("t", offset, client, read_from_followers=True)
        assert await sub.get() == 0
        assert not servers_with_subscribers(servers)
        with pytest.raises(CallTimeout):
            await sub.get("50ms")
        assert servers_with_subscribers(servers)
        woken = pickle.loads(pickle.dumps(sub))  # noqa: S301  # trusted data
        assert woken._read_from_followers
        await woken.client.close()


# Misbehaving replicas.


def serve_offsets(request: Request) -> Answers:
    """Respond like a topic in which each message equals its offset."""
    read: topics.Read = request.operation
    end = read.offset + read.count_max
    return ok(request, [end, 0, [pack_value(number) for number in range(read.offset, end)]])


def reject(request: Request) -> Answers:
    return answer(request, Code.NOT_LEADER)


def sub_of(client: aio.Client) -> aio.Sub:
    return aio.Sub("t", 40, client, prefetch=2, read_from_followers=True)


@connected(follow=serve_offsets)
async def test_follower_subscription_delivers_each_message_once_in_order(
    peer: Peer, client: aio.Client
) -> None:
    sub = sub_of(client)
    assert await _take(sub, 5) == [40, 41, 42, 43, 44]
    assert [request.operation.offset for request in peer.follows] == [40, 42, 44]


@connected(answers=scripted({topics.Read: serve_offsets}), follow=serve_offsets)
async def test_tasks_sharing_subscription_get_each_message_once(
    peer: Peer, client: aio.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        follower_reads, "LEADER_FALLBACK_S", 0.0
    )  # this does not make the client abandon its only replica either
    for from_followers in (True, False):
        sub = aio.Sub("t", 40, client, prefetch=2, read_from_followers=from_followers)
        taken = await asyncio.gather(*(sub.get() for _ in range(15)))
        assert sorted(taken) == list(range(40, 55))
    assert len(peer.connections) == 2


@connected()
async def test_follower_subscription_retries_busy_and_raises_on_unsupported(
    peer: Peer, client: aio.Client
) -> None:
    codes = iter([(Code.BUSY, "busy"), (Code.BUSY, "busy"), (Code.UNKNOWN_OPERATION, "no such thing")])
    peer.follow = lambda request: answer(request, *next(codes))
    with pytest.raises(UnsupportedVersion, match="needs newer replicas: upgrade them"):
        await sub_of(client).get()
    assert len(peer.follows) == 3
    assert len({request.sequence for request in peer.follows}) == 3


class ConstantRng(SystemRng):
    """Disables the shuffling of addresses."""

    def random(self) -> float:
        return 0.5


@asynccontextmanager
async def reading_from(*peers: Peer, **options: Any) -> AsyncIterator[aio.Client]:
    """Yield a client with a session on the last peer, which tries the other peers first, in order."""
    for number, peer in enumerate(peers):
        greet(peer, f"r{number}", leads=peer is peers[-1])
    async with AsyncExitStack() as stack:
        for peer in peers:
            await stack.enter_async_context(peer)
        addresses = [peer.address for peer in peers]
        runtime = Runtime(clock=LoopClock(), rng=ConstantRng())
        client = aio.Client(addresses, set_as_default=False, runtime=runtime, **options)
        yield await stack.enter_async_context(client)


def greet(peer: Peer, name: str, *, leads: bool) -> None:
    hello = peer.hello

    def named(number: int, options: dict[str, Any]) -> list[Any] | None:
        if "session" in options and not leads:
            return refusal(Code.NOT_LEADER)
        answer = hello(number, options)
        if answer is not None and isinstance(answer[3], dict):
            answer[3]["server"] = name
        return answer

    peer.hello = named


@pytest.mark.parametrize(
    "kind",
    [
        "out of touch",
        "closes",
        "babbles",
        "refuses",
        "greets with nonsense",
        "greets without a word",
        "silent",
    ],
)
@pytest.mark.parametrize("alternative", ["another follower", "the leader"])
async def test_follower_subscription_switches_away_from_faulty_replica(
    kind: str, alternative: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower_reads, "LONG_POLL_TIMEOUT_S", 0.3)

    def disappoint(request: Request) -> Answers:
        if kind == "closes":
            bad.connections[-1].transport.abort()
        answers = {"out of touch": reject(request), "babbles": [[7]]}
        return answers.get(kind, [])

    bad, good, leader = Peer(follow=disappoint), Peer(follow=serve_offsets), Peer(follow=serve_offsets)
    if kind == "refuses":
        bad.hello = lambda number, options: refusal(Code.LIMIT)
    if kind == "greets with nonsense":
        bad.hello = lambda number, options: [*refusal(Code.LIMIT)[:2], [7], {}]
    if kind == "greets without a word":
        bad.hello = lambda number, options: refusal(Code.OK, None)
    peers = (bad, good, leader) if alternative == "another follower" else (bad, leader)
    async with reading_from(*peers) as client:
        sub = sub_of(client)
        assert await _take(sub, 4) == [40, 41, 42, 43]
        assert len(bad.follows) == (kind != "refuses" and "greets" not in kind)
        assert [len(good.follows), len(leader.follows)] == ([2, 0] if good in peers else [0, 2])


async def test_follower_subscriptions_share_connection_attempts_and_backoff() -> None:
    away, leader = Peer(follow=reject), Peer(follow=reject)
    async with reading_from(away, leader) as client:
        subs = [aio.Sub("t", 40, client, read_from_followers=True) for _ in range(200)]
        results = await asyncio.gather(*(sub.get("600ms") for sub in subs), return_exceptions=True)
        assert {type(result) for result in results} == {CallTimeout}
        assert 2 <= len(away.connections) + len(leader.connections) < 100


async def test_follower_long_polls_create_no_tasks_and_end_on_client_close() -> None:
    follower = Peer(follow=lambda request: [])
    async with reading_from(follower, Peer()) as client:
        polls = [await client.request_from_follower("follow", topics.Read(b"t", 40, 1))]
        await follower.until(lambda peer: len(peer.follows) == 1)
        tasks = asyncio.all_tasks()
        polls += [await client.request_from_follower("follow", topics.Read(b"t", 40, 1)) for _ in range(50)]
        assert asyncio.all_tasks() <= tasks
        await follower.until(lambda peer: len(peer.follows) == 51)
    assert [poll.result() for poll in polls] == [None] * 51


async def test_follower_subscription_raises_permanent_handshake_rejection() -> None:
    def hello(number: int, options: dict[str, Any]) -> list[Any]:
        return welcome() if "session" in options else refusal(Code.UNSUPPORTED_VERSION, "speaks version 9")

    async with reading_from(Peer(hello=hello)) as client:
        with pytest.raises(UnsupportedVersion, match="speaks version 9"):
            await sub_of(client).get()


async def test_idle_follower_connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower_reads, "IDLE_S", 0.05)
    follower, leader = Peer(follow=serve_offsets), Peer()
    async with reading_from(follower, leader) as client:
        sub = sub_of(client)
        assert await _take(sub, 2) == [40, 41]
        await follower.until(lambda peer: not any(connection.open for connection in peer.connections))
        assert await _take(sub, 2) == [42, 43]
        assert len(follower.connections) == 3  # the first connection was a session attempt
        assert not leader.follows


@pytest.mark.parametrize("how", ["closes", "babbles"])
async def test_pending_follower_polls_move_immediately_when_replica_fails(how: str) -> None:
    def disappoint(request: Request) -> Answers:
        if len(bad.follows) < 10:
            return []
        if how == "closes":
            bad.connections[-1].transport.abort()
        return [[7]]

    bad, good, leader = Peer(follow=disappoint), Peer(follow=serve_offsets), Peer()
    async with reading_from(bad, good, leader) as client:
        took = elapsed()
        subs = [aio.Sub(topic, 40, client, read_from_followers=True) for topic in range(10)]
        assert await asyncio.gather(*(sub.get() for sub in subs)) == [40] * 10
        assert took() < 1


# Variables.


def respond_with(value: Any) -> Any:
    """Respond to every `get` with `value`."""
    return scripted({variables.Get: lambda request: ok(request, [pack_value(value), 5])})


async def wait_for_follower(client: aio.Client) -> None:
    """Wait until the client is connected to a follower."""
    await aio.Variable("x", client).get()
    await until(lambda: client.core.follower_reads._follower)


async def test_follower_reads_send_reads_to_follower_and_writes_to_leader() -> None:
    follower, leader = Peer(answers=respond_with("follower")), Peer(answers=respond_with("leader"))
    async with reading_from(follower, leader, read_from_followers=True) as client:
        variable = aio.Variable("x", client)
        assert await variable.get() == "leader"  # the read does not wait for the search for a follower
        await wait_for_follower(client)
        assert await variable.get() == "follower"
        assert await variable.get("900ms") == "leader"  # too short for a second attempt
        await variable.set(1)
        assert [request.acked for request in follower.requests] == [client.session_id]
        assert len(leader.of(variables.Set)) == 1


@pytest.mark.parametrize(
    "code",
    [
        Code.WAITING,
        Code.BUSY,
        Code.DENIED,
        Code.NOT_LEADER,
        Code.SHUTTING_DOWN,
        Code.MALFORMED,
        Code.UNKNOWN_OPERATION,
    ],
)
async def test_refused_follower_read_falls_back_to_leader(code: Code) -> None:
    follower, leader = (
        Peer(answers=lambda request: answer(request, code)),
        Peer(answers=respond_with("leader")),
    )
    async with reading_from(follower, leader, read_from_followers=True) as client:
        await wait_for_follower(client)
        variable, took = aio.Variable("x", client), elapsed()
        assert [await variable.get() for _ in range(3)] == ["leader"] * 3
        assert took() < 0.1
        is_asked_again = code in (Code.WAITING, Code.BUSY, Code.DENIED)
        assert len(follower.requests) == (3 if is_asked_again else 1)


@pytest.mark.parametrize("how", ["silent", "closes", "babbles"])
async def test_follower_read_falls_back_quickly_if_follower_is_unresponsive(how: str) -> None:
    def disappoint(request: Request) -> Answers:
        if how == "closes":
            follower.connections[-1].transport.abort()
        return [[7]] if how == "babbles" else []

    follower, leader = Peer(answers=disappoint), Peer(answers=respond_with("leader"))
    async with reading_from(follower, leader, read_from_followers=True) as client:
        await wait_for_follower(client)
        variable, took = aio.Variable("x", client), elapsed()
        assert await asyncio.gather(*(variable.get() for _ in range(20))) == ["leader"] * 20
        assert took() < (follower_reads.SILENCE_TIMEOUT_S + 0.1 if how == "silent" else 0.1)


async def test_follower_read_waits_longer_for_slow_than_silent_follower() -> None:
    follower, leader = Peer(answers=lambda request: []), Peer(answers=respond_with("leader"))
    async with reading_from(follower, leader, read_from_followers=True) as client:
        await wait_for_follower(client)
        took = elapsed()
        reads = [asyncio.create_task(aio.Variable("x", client).get()) for _ in range(10)]
        await follower.until(lambda peer: len(peer.requests) == 10)
        for request in follower.requests[:0:-1]:  # the first request never gets a response
            await let_pass(0.15)
            follower.send([request.sequence, int(Code.OK), [pack_value("follower"), 5]])
        answers = await asyncio.gather(*reads)
        assert answers[0] == "leader"
        assert 5 <= answers.count("follower") <= 7
        assert follower_reads.READ_TIMEOUT_S <= took() < 2


async def test_follower_reads_beyond_in_flight_limit_go_to_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower_reads, "NEWEST_MAX", 10)
    follower, leader = Peer(answers=respond_with("follower")), Peer(answers=respond_with("leader"))
    async with reading_from(follower, leader, read_from_followers=True) as client:
        await wait_for_follower(client)
        variable = aio.Variable("x", client)
        answers = await asyncio.gather(*(variable.get() for _ in range(30)))
        assert sorted(answers) == ["follower"] * 10 + ["leader"] * 20


async def test_cancelled_follower_read_leaves_no_pending_state(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower_reads, "IDLE_S", 0.5)
    follower, leader = Peer(answers=lambda request: []), Peer(answers=respond_with("leader"))
    async with reading_from(follower, leader, read_from_followers=True) as client:
        await wait_for_follower(client)
        reading = asyncio.create_task(aio.Variable("x", client).get())
        await follower.until(lambda peer: len(peer.requests) == 1)
        reading.cancel()
        assert isinstance((await asyncio.gather(reading, return_exceptions=True))[0], asyncio.CancelledError)
        assert client.core.follower_reads.is_at_rest
        follower.send([1, int(Code.OK), None])  # too late
        await follower.until(lambda peer: not any(connection.open for connection in peer.connections))
