"""Topic subscribers, which any replica can serve: delivery, rejection and limits."""

import pytest

from raftcoord.objects.topic import operations as topic
from raftcoord.protocol.errors import Code
from raftcoord.protocol.requests import LONG_POLL_S, tag_of
from raftcoord.protocol.values import pack_name
from raftcoord.raft.interface import TurnEvents
from raftcoord.server.api import reads
from raftcoord.server.net import connection
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import jumping_loop, let_pass, until
from tests.support.server_harness import NAME, VALUE, RawClient, leader_and_followers

READ = tag_of(topic.Read)


def read(offset: int) -> topic.Read:
    """Return a request for one message."""
    return topic.Read(NAME, offset, 1)


async def publish(client: RawClient, sequence: int, *values: bytes) -> int:
    """Publish the values, and return the offset of the first."""
    operation = topic.Publish(NAME, 1000, 10**9, 0, list(values))
    _, code, payload = await client.ask([sequence, sequence - 1, operation])
    assert code == Code.OK
    return int(payload[0])


def waiting_at(server: ReplicaServer) -> int:
    return len(server.frontend.subscribers._waits)


async def test_every_replica_serves_same_topic_messages(servers: list[ReplicaServer]) -> None:
    leader, _ = await leader_and_followers(servers)
    publisher = await RawClient.with_session(leader)
    offset = await publish(publisher, 1, VALUE, b"\x01", b"\x02")
    subscribers = [await RawClient.observer(server) for server in servers]
    for server, subscriber in zip(servers, subscribers, strict=True):
        answer = await subscriber.ask([-1, "follow", topic.Read(NAME, offset, 2)])
        assert answer == [-1, Code.OK, [offset + 2, 0, [VALUE, b"\x01"]]]
        subscriber.send([-2, "follow", topic.Read(NAME, offset + 3, 2)])
        await until(lambda server=server: waiting_at(server) == 1)
    await publish(publisher, 2, b"\x03")
    for subscriber in subscribers:
        assert await subscriber.receive() == [-2, Code.OK, [offset + 4, 0, [b"\x03"]]]


async def test_topic_deletion_ends_subscriber_long_poll(servers: list[ReplicaServer]) -> None:
    leader, (follower, _) = await leader_and_followers(servers)
    publisher = await RawClient.with_session(leader)
    offset = await publish(publisher, 1, VALUE)
    subscriber = await RawClient.observer(follower)
    subscriber.send([-1, "follow", read(offset + 1)])
    await until(lambda: waiting_at(follower) == 1)
    await publisher.ask([2, 1, topic.Delete(NAME)])
    assert await subscriber.receive() == [-1, Code.CLOSED, None]


async def test_subscriber_long_poll_times_out_with_empty(server: ReplicaServer) -> None:
    publisher = await RawClient.with_session(server)
    offset = await publish(publisher, 1, VALUE)
    subscriber = await RawClient.observer(server)
    began_at = jumping_loop().time()
    assert await subscriber.ask([-1, "follow", read(offset + 1)]) == [-1, Code.EMPTY, None]
    assert LONG_POLL_S <= jumping_loop().time() - began_at < LONG_POLL_S + 1
    assert repr(server.frontend.subscribers) == "<Subscribers waiting=0 topics=0>"


async def test_each_subscriber_long_poll_has_its_own_deadline(server: ReplicaServer) -> None:
    subscriber, began = await RawClient.observer(server), {}
    for identifier, after_s in ((-1, 0), (-2, 0), (-3, 3), (-4, 0), (-5, LONG_POLL_S / 2)):
        await let_pass(after_s)
        subscriber.send([identifier, "follow", read(99)])
        began[identifier] = jumping_loop().time()
    for identifier, at in began.items():
        assert (await subscriber.receive())[0] == identifier
        assert LONG_POLL_S <= jumping_loop().time() - at < LONG_POLL_S + 1


async def test_simultaneous_long_poll_timeouts_are_processed_in_batches(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reads, "EXPIRIES_PER_STEP_MAX", 2)
    subscriber = await RawClient.observer(server)
    for identifier in range(-5, 0):
        subscriber.send([identifier, "follow", read(99)])
    await until(lambda: waiting_at(server) == 5)
    for wait in server.frontend.subscribers._waits:
        wait.deadline = 0.0
    server.frontend.subscribers._expire_waits()
    assert waiting_at(server) == 3
    assert [(await subscriber.receive())[0] for _ in range(5)] == [*range(-5, 0)]


async def test_follower_without_leader_contact_rejects_subscribers(servers: list[ReplicaServer]) -> None:
    leader, (follower, other) = await leader_and_followers(servers)
    offset = await publish(await RawClient.with_session(leader), 1, VALUE)
    subscriber = await RawClient.observer(follower)
    assert (await subscriber.ask([-1, "follow", read(offset)]))[1] == Code.OK
    subscriber.send([-2, "follow", read(offset + 1)])
    await until(lambda: waiting_at(follower) == 1)
    await leader.stop(graceful=False)
    await other.stop(graceful=False)
    assert (await subscriber.receive())[:2] == [-2, Code.NOT_LEADER]
    assert (await subscriber.ask([-3, "follow", read(offset)]))[:2] == [-3, Code.NOT_LEADER]


async def test_invalid_follow_request_is_rejected(server: ReplicaServer) -> None:
    subscriber = await RawClient.observer(server)
    for arguments, code in (
        ([[READ, NAME, 0, 1, True]], Code.MALFORMED),
        ([[READ, NAME, -1, 1, True]], Code.MALFORMED),
        ([[READ, NAME, 1, 0, True]], Code.MALFORMED),
        ([[READ, "text", 1, 1, True]], Code.MALFORMED),
        ([[READ, b"", 1, 1, True]], Code.MALFORMED),
        ([[READ, NAME, None, 1, True]], Code.MALFORMED),
        ([[READ, NAME]], Code.MALFORMED),
        ([READ, NAME, 1, 1, True], Code.MALFORMED),
        ([], Code.MALFORMED),
        ([[]], Code.UNKNOWN_OPERATION),
        ([topic.Delete(NAME)], Code.UNKNOWN_OPERATION),
    ):
        assert (await subscriber.ask([-1, "follow", *arguments]))[:2] == [-1, code], arguments
    assert (await subscriber.ask([-2, "status"]))[1] == Code.OK


async def test_subscriber_waits_are_limited_and_freed_on_disconnect(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reads, "WAITS_MAX", 2)
    monkeypatch.setattr(reads, "WAITS_IN_ALL_MAX", 3)
    first, second = await RawClient.observer(server), await RawClient.observer(server)
    for identifier in (-1, -2):
        first.send([identifier, "follow", read(99)])
    assert (await first.ask([-3, "follow", read(99)]))[:2] == [-3, Code.BUSY]
    second.send([-1, "follow", read(99)])
    assert (await second.ask([-2, "follow", read(99)]))[:2] == [-2, Code.BUSY]
    assert waiting_at(server) == 3
    await first.close()
    await until(lambda: waiting_at(server) == 1)
    second.send([-2, "follow", read(99)])
    await until(lambda: waiting_at(server) == 2)
    assert repr(server.frontend.subscribers) == "<Subscribers waiting=2 topics=1>"


async def test_follow_request_with_duplicate_pending_id_is_rejected(server: ReplicaServer) -> None:
    subscriber = await RawClient.observer(server)
    subscriber.send([-1, "follow", read(99)])
    assert (await subscriber.ask([-1, "follow", read(99)]))[:2] == [-1, Code.MALFORMED]
    assert waiting_at(server) == 1


async def test_replica_lagging_behind_subscriber_offset_returns_not_leader(server: ReplicaServer) -> None:
    offset = await publish(await RawClient.with_session(server), 1, VALUE)
    subscriber = await RawClient.observer(server)
    for identifier, name in ((-1, NAME), (-2, pack_name("there is no such topic"))):
        answer = await subscriber.ask([identifier, "follow", topic.Read(name, offset + 2, 1)])
        assert answer == [identifier, Code.NOT_LEADER, None]


async def test_subscriber_responses_over_byte_limit_get_busy(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    publisher = await RawClient.with_session(server)
    offset = await publish(publisher, 1, VALUE)
    subscriber = await RawClient.observer(server)
    for identifier in (-1, -2):
        subscriber.send([identifier, "follow", read(offset + 1)])
    await until(lambda: waiting_at(server) == 2)
    monkeypatch.setattr(connection, "READ_ANSWERS_BYTES_MAX", 0)
    await publish(publisher, 2, VALUE)
    assert await subscriber.receive() == [-1, Code.OK, [offset + 2, 0, [VALUE]]]
    assert (await subscriber.receive())[:2] == [-2, Code.BUSY]


async def test_snapshot_install_wakes_waiting_subscribers(server: ReplicaServer) -> None:
    publisher = await RawClient.with_session(server)
    machine = server._machine
    offset = await publish(publisher, 1, VALUE)
    older = list(machine.begin_snapshot())
    await publish(publisher, 2, b"\x01")
    newer = list(machine.begin_snapshot())
    machine.restore(older)
    subscriber = await RawClient.observer(server)
    subscriber.send([-1, "follow", read(offset + 1)])
    await until(lambda: waiting_at(server) == 1)
    machine.restore(newer)
    server.frontend.serve(TurnEvents(restored=True))
    assert await subscriber.receive() == [-1, Code.OK, [offset + 2, 0, [b"\x01"]]]


async def test_subscribers_request_reports_lag_per_subscriber(server: ReplicaServer) -> None:
    publisher = await RawClient.with_session(server)
    offset = await publish(publisher, 1, VALUE, VALUE, VALUE)
    slow, fast = (await RawClient.with_session(server, nonce=b"s" * 16), await RawClient.observer(server))
    await slow.ask([1, 0, topic.Read(NAME, offset + 1, 1)])
    fast.send([-1, "follow", read(offset + 3)])
    await until(lambda: waiting_at(server) == 1)
    observer = await RawClient.observer(server)
    _, _, found = await observer.ask([-1, "subscribers"])
    assert [(behind, name) for behind, name, _ in found] == [(2, NAME), (0, NAME)]
    await slow.ask([2, 1, topic.Read(NAME, 0, 1)])  # from the first message
    assert (await observer.ask([-2, "subscribers"]))[2][0][0] == 3
    await slow.close()
    await until(lambda: len(server.frontend.connections) == 3)
    assert len((await observer.ask([-3, "subscribers"]))[2]) == 1
