"""Requests on an open connection: responses, rejections without side effects, and control requests."""

from typing import Any

from raftcoord.objects.queue import operations as queue
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol import sessions
from raftcoord.protocol.errors import Code
from raftcoord.protocol.requests import tag_of
from raftcoord.protocol.values import NAME_BYTES_MAX, VALUE_BYTES_MAX, pack_name
from raftcoord.raft.interface import TurnEvents
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import let_pass
from tests.support.server_harness import NAME, VALUE, RawClient

SET = tag_of(variable.Set)
QUEUE = pack_name("a queue")


async def test_reads_and_keepalives_do_not_append_to_log(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server)
    await client.ask([1, 0, variable.Set(NAME, VALUE)])
    before = server.engine_status().last_index
    for sequence in range(2, 50):
        assert (await client.ask([sequence, 1, variable.Get(NAME)]))[1] == Code.OK
        assert (await client.ask([-sequence, "keep_alive"]))[1] == Code.OK
    assert server.engine_status().last_index == before


async def test_pipelined_writes_are_batched_into_few_log_entries(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server)
    before = server.engine_status().last_index
    for sequence in range(1, 1001):
        client.send([sequence, 0, variable.Set(NAME, VALUE)])
    answers = [await client.receive() for _ in range(1000)]
    assert sorted(answer[0] for answer in answers) == list(range(1, 1001))
    assert {answer[1] for answer in answers} == {Code.OK}
    assert len({answer[2] for answer in answers}) == 1000
    assert server.engine_status().last_index - before < 100


async def test_wait_result_is_delivered_to_current_connection_of_session(
    server: ReplicaServer,
) -> None:
    getter = await RawClient.with_session(server, nonce=b"g" * 16)
    putter = await RawClient.with_session(server, nonce=b"p" * 16)
    request = [1, 0, queue.Get(QUEUE, 1)]
    assert await getter.ask(request) == [1, Code.WAITING, None]
    moved = await RawClient.with_session(server, nonce=b"g" * 16, session=getter.session)
    assert await moved.ask(request) == [1, Code.WAITING, None]
    assert (await putter.ask([1, 0, queue.Put(QUEUE, [VALUE], wait=False)]))[1] == Code.OK
    assert await moved.receive() == [1, Code.OK, [VALUE]]
    await moved.close()
    again = await RawClient.with_session(server, nonce=b"g" * 16, session=getter.session)
    assert await again.ask(request) == [1, Code.OK, [VALUE]]  # stored until it is acknowledged


async def test_wait_completed_in_same_batch_gets_waiting_response_first(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server)
    client.send([1, 0, queue.Get(QUEUE, 1)])
    client.send([2, 0, queue.Put(QUEUE, [VALUE], wait=False)])
    answers = [await client.receive() for _ in range(3)]
    wait_responses = [answer for answer in answers if answer[0] == 1]
    assert wait_responses == [[1, Code.WAITING, None], [1, Code.OK, [VALUE]]]


BAD_REQUESTS: list[tuple[list[Any], Code]] = [
    ([0, [SET, NAME]], Code.MALFORMED),
    ([0, [SET, NAME, VALUE, 0, False, 1]], Code.MALFORMED),
    ([0, [SET, "name", VALUE]], Code.MALFORMED),
    ([0, variable.Set(b"", VALUE)], Code.MALFORMED),
    ([0, variable.Set(b"x" * (NAME_BYTES_MAX + 1), VALUE)], Code.MALFORMED),
    ([0, variable.Set(NAME, b"x" * (VALUE_BYTES_MAX + 1))], Code.TOO_LARGE),
    ([0, queue.Put(QUEUE, [b"x" * (VALUE_BYTES_MAX + 1)])], Code.TOO_LARGE),
    ([0, queue.Put(QUEUE, [])], Code.MALFORMED),
    ([0, [tag_of(queue.Get), QUEUE, 0, 0, True]], Code.MALFORMED),
    ([0, [9999]], Code.UNKNOWN_OPERATION),
    ([0, ["set"]], Code.UNKNOWN_OPERATION),
    ([0, [None]], Code.UNKNOWN_OPERATION),
    ([0, [[], NAME]], Code.UNKNOWN_OPERATION),
    ([0, []], Code.UNKNOWN_OPERATION),
    ([0, SET], Code.UNKNOWN_OPERATION),
    ([0, SET, NAME, VALUE], Code.MALFORMED),
    ([0, sessions.OpenSession(b"n" * 16, 1000, "")], Code.UNKNOWN_OPERATION),
    ([0, sessions.ExpireSessions([1])], Code.UNKNOWN_OPERATION),
    (["0", variable.Set(NAME, VALUE)], Code.MALFORMED),
    ([-1, variable.Set(NAME, VALUE)], Code.MALFORMED),
    ([[], variable.Set(NAME, VALUE)], Code.MALFORMED),
    ([0], Code.MALFORMED),
]


async def test_invalid_request_is_rejected_without_log_entry(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server)
    before = server.engine_status().last_index
    for request_tail, code in BAD_REQUESTS:
        answer = await client.ask([1, *request_tail])
        assert answer[:2] == [1, code], request_tail
        assert isinstance(answer[2], str)
    assert server.engine_status().last_index == before
    assert (await client.ask([1, 0, variable.Set(NAME, VALUE)]))[1] == Code.OK, "the session must survive"


async def test_request_without_valid_id_closes_connection(server: ReplicaServer) -> None:
    messages: list[Any] = [5, None, "text", {}, [], [1], ["1", 0, [SET]], [1.0, 0], [0, 0], [2**63, 0, 1]]
    for count, message in enumerate(messages, 1):
        client = await RawClient.with_session(server)
        client.send(message)
        assert await client.rest() == [], message
        assert server.metrics.rejected == {"request": count}


async def test_observer_can_query_status_but_not_use_session_requests(server: ReplicaServer) -> None:
    observer = await RawClient.observer(server)
    sequence, code, status = await observer.ask([-7, "status"])
    assert (sequence, code) == (-7, Code.OK)
    assert (status["name"], status["role"], status["leader"]) == ("r1", "leader", "r1")
    assert status["leader_address"] == server.config.listen
    assert status["connections"] == 1
    assert status["applied_index"] == status["commit_index"]
    assert (await observer.ask([1, 0, variable.Set(NAME, VALUE)]))[:2] == [1, Code.MALFORMED]
    assert (await observer.ask([-8, "keep_alive"]))[:2] == [-8, Code.MALFORMED]


async def test_unknown_or_malformed_control_request_is_rejected(server: ReplicaServer) -> None:
    observer = await RawClient.observer(server)
    for tail in (["dance"], [5], [["status"]]):
        assert (await observer.ask([-1, *tail]))[:2] == [-1, Code.UNKNOWN_OPERATION]
    for tail in (["status", 1], ["transfer"], ["transfer", 5]):
        assert (await observer.ask([-1, *tail]))[:2] == [-1, Code.MALFORMED]
    assert (await observer.ask([-2, "status"]))[1] == Code.OK


async def test_snapshot_request_writes_snapshot_at_applied_index(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server)
    await client.ask([1, 0, variable.Set(NAME, VALUE)])
    applied = server.engine_status().applied_index
    _, code, index = await client.ask([-1, "snapshot"])
    assert (code, index) == (Code.OK, applied)
    assert server.engine_status().snapshot_index == applied


async def test_leadership_loss_disconnects_sessions_but_keeps_observers(server: ReplicaServer) -> None:
    client, observer = await RawClient.with_session(server), await RawClient.observer(server)
    client.send([1, 0, variable.Set(NAME, VALUE)])
    client.send([2, 0, variable.Get(NAME, wait=False)])
    await let_pass(0)
    server.frontend.serve(TurnEvents(leadership_lost=True))
    messages = await client.rest()
    assert messages[-1][:2] == [0, Code.NOT_LEADER]
    assert (await observer.ask([-1, "status"]))[1] == Code.OK
