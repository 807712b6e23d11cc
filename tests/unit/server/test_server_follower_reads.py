"""Linearizable follower reads: which reads a follower serves, when, and which it leaves to the leader."""

from pathlib import Path
from typing import Any

import pytest

from raftcoord.objects.event import operations as event
from raftcoord.objects.store.operations import Find, TimeOfDay
from raftcoord.objects.variable import operations as variable
from raftcoord.peers import messages as m
from raftcoord.protocol.errors import Code
from raftcoord.protocol.requests import tag_of
from raftcoord.raft import read_index
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import jumping_loop, let_pass, until
from tests.support.server_harness import NAME, VALUE, RawClient, leader_and_followers, serving_three

GET = variable.Get(NAME, wait=False)


async def reading(servers: list[ReplicaServer]) -> tuple[ReplicaServer, ReplicaServer, int, RawClient]:
    """Return the leader, a follower, a session, and a client that reads for that session on the follower."""
    leader, (follower, _) = await leader_and_followers(servers)
    client = await RawClient.with_session(leader)
    return leader, follower, client.session, await RawClient.observer(follower)


def record_read_index_requests(leader: ReplicaServer, monkeypatch: pytest.MonkeyPatch) -> list[m.Body]:
    """Return a list that records the ReadIndex requests that the leader receives from now on."""
    asked: list[m.Body] = []
    handle = leader._engine._handlers[m.READ_INDEX]

    def noting(peer: str, envelope: m.Envelope, body: m.Body) -> None:
        asked.append(body)
        handle(peer, envelope, body)

    monkeypatch.setitem(leader._engine._handlers, m.READ_INDEX, noting)
    return asked


async def test_follower_read_sees_every_acknowledged_write(servers: list[ReplicaServer]) -> None:
    leader, followers = await leader_and_followers(servers)
    client = await RawClient.with_session(leader)
    readers = [await RawClient.observer(server) for server in followers]
    for number in range(1, 20):
        value = bytes((number,))
        assert (await client.ask([number, number - 1, variable.Set(NAME, value)]))[1] == Code.OK
        for reader in readers:
            answer = await reader.ask([number, client.session, GET])
            assert answer[:2] == [number, Code.OK]
            assert answer[2][0] == value
    assert all(server.frontend.reads.follower_barrier.is_at_rest for server in servers)


async def test_follower_reads_share_read_index_requests(
    servers: list[ReplicaServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, (follower, _) = await leader_and_followers(servers)
    client = await RawClient.with_session(leader)
    asked = record_read_index_requests(leader, monkeypatch)
    reader = await RawClient.observer(follower)
    for sequence in range(1, 501):
        reader.send([sequence, client.session, GET])
    assert [(await reader.receive())[:2] for _ in range(500)] == [
        [sequence, Code.UNSET] for sequence in range(1, 501)
    ]
    assert 0 < len(asked) < 50


async def test_follower_read_does_not_use_earlier_read_index_request(
    servers: list[ReplicaServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, follower, session, reader = await reading(servers)
    held: list[tuple[Any, ...]] = []
    handle = leader._engine._handlers[m.READ_INDEX]
    monkeypatch.setitem(leader._engine._handlers, m.READ_INDEX, lambda *given: held.append(given))
    reader.send([1, session, GET])
    await until(lambda: len(held) == 1)
    reader.send([2, session, GET])
    await until(lambda: follower.frontend.reads.follower_barrier._pending == 2)
    follower.frontend.turns.request_turn()
    await until(lambda: follower._engine._follower_reads.queued)
    handle(*held[0])
    leader.frontend.turns.request_turn()
    assert (await reader.receive())[:2] == [1, Code.UNSET]
    await until(lambda: len(held) == 2)
    assert not follower.frontend.reads.follower_barrier.is_at_rest
    handle(*held[1])
    leader.frontend.turns.request_turn()
    assert (await reader.receive())[:2] == [2, Code.UNSET]


async def test_follower_rejects_requests_that_only_leader_can_serve(servers: list[ReplicaServer]) -> None:
    _, _, session, reader = await reading(servers)
    for request, code in (
        ([0, GET], Code.NOT_LEADER),  # unknown session: this may be another cluster
        ([session, variable.Set(NAME, VALUE)], Code.MALFORMED),
        ([session, Find([NAME])], Code.UNKNOWN_OPERATION),
        ([session, TimeOfDay()], Code.UNKNOWN_OPERATION),
        ([[1, 2], GET], Code.MALFORMED),
        ([session, [tag_of(variable.Get), 5]], Code.MALFORMED),
        ([session, event.Wait(NAME)], Code.WAITING),
        ([session, event.Wait(NAME, wait=False)], Code.UNSET),
    ):
        assert (await reader.ask([1, *request]))[:2] == [1, code], request
    assert (await reader.ask([2, session, GET]))[:2] == [2, Code.UNSET]


async def test_leader_rejects_follower_read_on_observer_connection(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server)
    reader = await RawClient.observer(server)
    assert (await reader.ask([1, client.session, GET]))[:2] == [1, Code.NOT_LEADER]


async def test_pending_follower_reads_fail_when_leader_is_lost(
    servers: list[ReplicaServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, (follower, other) = await leader_and_followers(servers)
    client = await RawClient.with_session(leader)
    reader = await RawClient.observer(follower)
    monkeypatch.setitem(leader._engine._handlers, m.READ_INDEX, lambda *_: None)
    reader.send([1, client.session, GET])
    await until(lambda: follower._engine._follower_reads.in_flight)
    reader.send([2, client.session, GET])
    await until(lambda: follower.frontend.reads.follower_barrier._pending == 2)
    await leader.stop(graceful=False)
    await other.stop(graceful=False)
    assert [(await reader.receive())[:2] for _ in "12"] == [[1, Code.NOT_LEADER], [2, Code.NOT_LEADER]]
    assert (await reader.ask([3, client.session, GET]))[:2] == [3, Code.NOT_LEADER]
    assert follower.frontend.reads.follower_barrier.is_at_rest


async def test_follower_read_times_out_when_leader_ignores_read_index(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serving_three(tmp_path, heartbeat_ms=75, election_timeout_ms=400) as servers:
        leader, follower, session, reader = await reading(servers)
        late: list[tuple[Any, ...]] = []
        handle = leader._engine._handlers[m.READ_INDEX]
        monkeypatch.setitem(leader._engine._handlers, m.READ_INDEX, lambda *given: late.append(given))
        began_at = jumping_loop().time()
        assert (await reader.ask([1, session, GET]))[:2] == [1, Code.NOT_LEADER]
        assert (
            read_index.RESPONSE_TIMEOUT_S
            <= jumping_loop().time() - began_at
            < read_index.RESPONSE_TIMEOUT_S + 0.2
        )
        reader.send([2, session, GET])
        await until(lambda: len(late) == 2)
        handle(*late[0])  # the read behind this request has already timed out
        await let_pass(0.1)
        assert not follower.frontend.reads.follower_barrier.is_at_rest
        handle(*late[1])
        assert (await reader.receive())[:2] == [2, Code.UNSET]


def hold(server: ReplicaServer, kind: str, monkeypatch: pytest.MonkeyPatch) -> list[tuple[Any, ...]]:
    """Make a replica hold back all further messages of this kind, and return the list that collects them."""
    held: list[tuple[Any, ...]] = []
    monkeypatch.setitem(server._engine._handlers, kind, lambda *given: held.append(given))
    return held


async def test_follower_read_index_needs_no_heartbeat_round_with_three_voters(
    servers: list[ReplicaServer],
) -> None:
    leader, (follower, _) = await leader_and_followers(servers)
    client, reader = await RawClient.with_session(leader), await RawClient.observer(follower)
    rounds, began_at = leader._engine._leader_reads.started_count, jumping_loop().time()
    for number in range(1, 20):  # the follower has each write, but not yet its commit index
        await client.ask([number, number - 1, variable.Set(NAME, bytes((number,)))])
        assert (await reader.ask([number, client.session, GET]))[2][0] == bytes((number,))
    assert leader._engine._leader_reads.started_count == rounds
    assert jumping_loop().time() - began_at < leader.config.heartbeat_ms / 1000


async def test_read_index_fast_path_requires_ready_leader_same_term_and_voter(
    servers: list[ReplicaServer],
) -> None:
    leader, (follower, _) = await leader_and_followers(servers)
    reads, outbox, status = leader._engine._leader_reads, leader._engine._outbox, follower.engine_status()
    reads.on_read_index_request(status.id, status.term, 1, is_ready=False)
    reads.on_read_index_request(status.id, status.term + 1, 2, is_ready=True)
    reads.on_read_index_request("a learner", status.term, 3, is_ready=True)
    assert [m.to_envelope(each)["body"] for _, each in outbox.waiting] == [
        {"type": m.READ_INDEX_REPLY, "number": 1, "index": 0}
    ]
    assert [question.number for question in reads.queued] == [2, 3]


@pytest.mark.parametrize(("takes_s", "at_once"), [(0.0, 1), (0.4, read_index.ROUNDS_MAX)])
async def test_read_index_requests_are_pipelined_on_high_latency_link(
    servers: list[ReplicaServer], monkeypatch: pytest.MonkeyPatch, takes_s: float, at_once: int
) -> None:
    leader, follower, session, reader = await reading(servers)
    monkeypatch.setattr(read_index, "ROUND_WORK_S", 0.02)
    handle = leader._engine._handlers[m.READ_INDEX]
    held = hold(leader, m.READ_INDEX, monkeypatch)
    reader.send([1, session, GET])
    await until(lambda: held)
    await let_pass(takes_s)
    handle(*held.pop())
    leader.frontend.turns.request_turn()
    await reader.receive()
    for sequence in range(2, 22):
        reader.send([sequence, session, GET])
        await let_pass(0.001)
    assert len(held) == at_once
    handle(*held[0])
    leader.frontend.turns.request_turn()
    assert (await reader.receive())[0] == 2
    assert follower.frontend.reads.follower_barrier._pending == 19, "the response must not cover later reads"


async def test_read_index_window_shrinks_while_rounds_are_slow(servers: list[ReplicaServer]) -> None:
    leader, *_ = await leader_and_followers(servers)
    rounds = leader._engine._leader_reads
    rounds.reset_rtt()

    def width_after(*took_s: float) -> int:
        for each in took_s:
            rounds._record_rtt(each)
        return rounds._window

    assert width_after(0.005) == read_index.ROUNDS_MAX
    assert width_after(60.0) > read_index.ROUNDS_MAX // 2, "one stall"
    assert width_after(*[0.010] * 50) == 2
    assert width_after(*[0.005] * 100) == read_index.ROUNDS_MAX


async def test_read_index_request_numbers_differ_per_engine_start(servers: list[ReplicaServer]) -> None:
    await leader_and_followers(servers)
    assert len({server._engine._follower_reads._first_number for server in servers}) == len(servers)
