"""The leader's side of pushed topic reads: credit, endings, limits and fairness."""

import itertools

import pytest

from raftcoord.objects.topic.operations import Delete, Publish, Read, Status
from raftcoord.objects.variable.operations import Set
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import SEQUENCE_MAX
from raftcoord.protocol.permissions import Permissions
from raftcoord.protocol.values import pack_name, pack_value
from raftcoord.server.api import pushes, read_barrier, reads
from raftcoord.server.net import connection
from tests.support.autojump_loop import let_pass, until
from tests.support.server_harness import NAME, VALUE, RawClient, leader_and_followers, serving
from tests.support.token_helpers import (
    KEY,
    SECRET,
    _trust_claimed_principal,  # noqa: F401
    administrator,
    asked,
    connected,
)

OTHER = pack_name("another name")
A, B, C, D = map(pack_value, "abcd")
ENDED = [-1, Code.EMPTY, None]


@pytest.fixture
def server(tmp_path):
    return serving(tmp_path, secret=SECRET)


class Site:
    """A publisher on the leader, and the offset after its latest message."""

    def __init__(self, server, publisher):
        self.server, self.publisher, self.pushes = server, publisher, server.frontend._pushes
        self.sequence = self.sessions = self.end = 0

    @classmethod
    async def of(cls, server, retention=1000, tokens=""):
        for token in tokens:
            await asked(await administrator(server), "token_add", token, KEY, Permissions(("*",), ("*",)))
        site = cls(server, (await connected(server, tokens[-1:], ttl_ms=60_000))[0])
        await site.publish(VALUE, retention=retention)
        return site

    async def write(self, *operations):
        """Send the operations so that one batch applies them, and return the last result."""
        for operation in operations:
            self.sequence += 1
            self.publisher.send([self.sequence, 0, operation])
        return [await self.publisher.receive() for _ in operations][-1][2]

    async def publish(self, *values, retention=1000, name=NAME):
        _, self.end = await self.write(Publish(name, retention, 10**9, 0, list(values)))

    async def session(self, token=""):
        self.sessions += 1
        client, _ = await connected(self.server, token, nonce=bytes([self.sessions]) * 16, ttl_ms=60_000)
        return client

    async def subscriber(self, count_max=100, token=""):
        client = await self.session(token)
        client.send([-1, "push", Read(NAME, self.end, count_max)])
        assert await unread(client) == []
        return client


async def unread(client):
    """Return the responses that precede the response to a new read."""
    client.send([1, 0, Status(NAME)])
    responses = []
    while (response := await client.receive())[0] != 1:
        responses.append(response)
    return responses


async def test_push_sends_each_publish_without_a_command(server):
    site = await Site.of(server)
    subscriber, commands = await site.subscriber(), server.frontend._machine.commands_applied
    await site.publish(A)
    await site.write(Set(NAME, VALUE))  # a variable with the topic's name
    await site.publish(B, C)
    assert await unread(subscriber) == [[-1, Code.WAITING, [A]], [-1, Code.WAITING, [B, C]]]
    assert server.frontend._machine.commands_applied == commands + 3
    assert server.frontend._metrics.operations[Read, Code.OK] == 2


@pytest.mark.parametrize(("count_max", "retention"), [(3, 1000), (100, 3)])
async def test_credit_ends_push_without_splitting_a_batch(server, count_max, retention):
    site = await Site.of(server, retention)
    subscriber = await site.subscriber(count_max)
    for values in [A], [B], [A, B, C], [D]:
        await site.publish(*values, retention=retention)
    assert [response[1:] for response in await unread(subscriber)] == [
        [Code.WAITING, [A]],
        [Code.WAITING, [B]],
        [Code.OK, [A, B, C]],
    ]
    assert site.pushes.is_at_rest


async def test_push_ends_with_exactly_its_credit(server):
    site = await Site.of(server)
    exact, small = await site.subscriber(3), await site.subscriber(2)
    await site.publish(A, B, C)
    assert await unread(exact) == [[-1, Code.OK, [A, B, C]]]
    assert await unread(small) == [[-1, Code.OK, [A, B]]]


async def test_push_ends_with_the_response_that_reaches_its_bytes(server):
    site = await Site.of(server)
    subscriber, half = await site.subscriber(), pack_value(bytes(16 * 1024 - 3))
    for _ in range(3):
        await site.publish(half)
    assert await unread(subscriber) == [[-1, Code.WAITING, [half]], [-1, Code.OK, [half]]]


async def test_subscriber_that_is_behind_gets_one_response(server):
    site = await Site.of(server)
    await site.publish(A, B)
    client = await site.session()
    assert await client.ask([-1, "push", Read(NAME, site.end - 2, 2)]) == [-1, Code.OK, [A, B]]
    assert await client.ask([-1, "push", Read(NAME, site.end - 1, 9)]) == [-1, Code.OK, [B]]


async def test_push_is_refused_unless_it_continues_the_topic(server):
    site = await Site.of(server)
    await site.publish(A, B, C, D, retention=3)
    client, end = await site.session(), site.end
    for read in (
        Read(NAME, end - 4, 100),  # a gap
        Read(NAME, end - 3, 2),  # a backlog
        Read(NAME, end - 6, 100),  # an earlier topic
        Read(NAME, end + 1, 100),
        Read(NAME, 0, 100),
        Read(OTHER, end, 100),
        Read(NAME, end, 100, wait=False),
    ):
        assert await client.ask([-1, "push", read]) == ENDED
    assert await client.ask([1, 0, Read(OTHER, 0, 1)]) == [1, Code.WAITING, None]  # a topic without messages
    assert await client.ask([-1, "push", Read(OTHER, 0, 1)]) == ENDED
    assert site.pushes.is_at_rest


async def test_push_needs_a_session_and_a_topic_read(server):
    site = await Site.of(server)
    observer, client = await RawClient.observer(server), await site.session()
    assert (await observer.ask([-1, "push", Read(NAME, site.end, 1)]))[1] == Code.MALFORMED
    for arguments in [], [None], [Status(NAME)], [Delete(NAME)], [Read(NAME, site.end, 0)]:
        assert (await client.ask([-1, "push", *arguments]))[1] in (Code.MALFORMED, Code.UNKNOWN_OPERATION)
    assert site.pushes.is_at_rest


async def test_next_request_replaces_or_stops_a_push(server):
    site = await Site.of(server)
    subscriber = await site.subscriber()
    assert await subscriber.ask([-2, "push", Read(NAME, site.end, 100)]) == ENDED
    await site.publish(A)
    subscriber.send([-3, "push", Read(NAME, site.end, 100, wait=False)])
    assert await unread(subscriber) == [
        [-2, Code.WAITING, [A]],
        [-2, Code.EMPTY, None],
        [-3, Code.EMPTY, None],
    ]
    assert site.pushes.is_at_rest


async def test_gap_and_deletion_end_a_push(server):
    site = await Site.of(server)
    subscriber = await site.subscriber()
    await site.publish(A, B, C, retention=2)
    assert await unread(subscriber) == [ENDED]
    subscriber = await site.subscriber()
    await site.write(Delete(NAME))
    assert await unread(subscriber) == [ENDED]
    assert site.pushes.is_at_rest


async def test_push_gets_last_message_of_deleted_topic_and_none_of_the_next(server):
    site = await Site.of(server)
    subscriber = await site.subscriber()
    await site.write(Publish(NAME, 9, 99, 0, [A]), Delete(NAME), Publish(NAME, 9, 99, 0, [B]))
    assert await unread(subscriber) == [[-1, Code.WAITING, [A]], ENDED]


async def test_ready_push_keeps_its_messages_and_collects_later_ones(server, monkeypatch):
    site = await Site.of(server)
    for retention, expected in (1000, [Code.WAITING, [A, B]]), (1, [Code.OK, [A]]):
        subscriber = await site.subscriber()
        with monkeypatch.context() as patch:
            patch.setattr(site.pushes, "_step", lambda: None)  # as if other pushes came first
            await site.publish(A, retention=retention)
            await site.publish(B, retention=retention)
        site.pushes._step()
        assert await unread(subscriber) == [[-1, *expected]]


async def test_push_that_is_stopped_while_ready_sends_nothing(server, monkeypatch):
    site = await Site.of(server, tokens="a")
    subscriber = await site.subscriber(token="a")
    with monkeypatch.context() as patch:
        patch.setattr(site.pushes, "_step", lambda: None)
        await site.publish(A)
        assert await subscriber.ask([-2, "push", Read(NAME, site.end, 1, wait=False)]) == ENDED
    site.pushes._step()
    assert await unread(subscriber) == [[-2, Code.EMPTY, None]]
    assert site.pushes.is_at_rest
    assert site.pushes._count_by_token["a"] == 0


async def test_slow_pushes_end_their_step_and_are_charged_to_their_subscribers(server, monkeypatch):
    site = await Site.of(server)
    for _ in range(3):
        await site.subscriber()
    with monkeypatch.context() as patch:
        patch.setattr(site.pushes, "_step", lambda: None)
        await site.publish(A)
    monkeypatch.setattr(site.pushes, "_now", itertools.count().__next__)
    site.pushes._step()
    assert [round(each.busy_s) for each in site.pushes._by_connection] == [1, 0, 0]


async def test_tokens_take_turns_in_small_steps(server, monkeypatch):
    monkeypatch.setattr(pushes, "STEP_PUSHES_MAX", 2)
    site, served = await Site.of(server, tokens="ab"), []
    subscribers = [await site.subscriber(token=token) for token in "aaaaab"]
    serve = site.pushes._serve
    monkeypatch.setattr(
        site.pushes, "_serve", lambda push, values: (served.append(push.connection), serve(push, values))
    )
    await site.publish(A)
    for subscriber in subscribers:
        assert await subscriber.receive() == [-1, Code.WAITING, [A]]
    assert "".join(each.principal for each in served) == "aabaaa"


async def test_token_holds_no_more_pushes_than_it_leaves_free(server, monkeypatch):
    monkeypatch.setattr(reads, "WAITS_IN_ALL_MAX", 4)
    site = await Site.of(server, tokens="abc")
    first, _ = [await site.subscriber(token="a") for _ in range(2)]
    request = [-1, "push", Read(NAME, site.end, 1)]
    assert await (await site.session("a")).ask(request) == ENDED
    await first.close()
    await until(lambda: site.pushes._count == 1)
    for token in "abc":
        await site.subscriber(token=token)
    assert await (await site.session("c")).ask(request) == ENDED


@pytest.mark.parametrize("is_ready", [False, True])
async def test_revoked_token_gets_no_further_message(server, monkeypatch, is_ready):
    site, admin = await Site.of(server, tokens="ab"), await administrator(server)
    await asked(admin, "token_grant", "a", Permissions(("other",)))
    subscriber = await site.subscriber(token="a")
    with monkeypatch.context() as patch:
        patch.setattr(site.pushes, "_step", lambda: None)
        if is_ready:
            await site.publish(A)
        await asked(admin, "token_revoke", "a", Permissions(("*",), ("*",)))
    await site.publish(B)
    assert [response[1] for response in await subscriber.rest()] == [Code.SESSION_LOST]
    assert (await (await site.session("a")).ask([-1, "push", Read(NAME, site.end - 1, 1)]))[1] == Code.DENIED


@pytest.mark.parametrize("is_at_barrier", [False, True])
async def test_enforcement_lets_one_response_through_like_a_logged_wait(server, monkeypatch, is_at_barrier):
    site, admin = await Site.of(server, tokens="b"), await administrator(server)
    await asked(admin, "token_add", "a", KEY, Permissions(("other",)))
    await asked(admin, "access", "observe")
    start, held = site.pushes._start, []
    with monkeypatch.context() as patch:
        if is_at_barrier:
            patch.setattr(site.pushes, "_start", lambda *request: held.append(request))
        subscriber = await site.session("a")
        subscriber.send([-1, "push", Read(NAME, site.end, 100)])
        await until(lambda: held or site.pushes.idle)
    await asked(admin, "access", "on")
    for request in held:
        start(*request)
    await site.publish(A)
    await site.publish(B)
    assert await unread(subscriber) == [[-1, Code.OK, [A]]]
    assert (await subscriber.ask([-1, "push", Read(NAME, site.end - 1, 100)]))[1] == Code.DENIED


async def test_pushes_of_a_connection_are_bounded_and_not_in_flight(server, monkeypatch):
    monkeypatch.setattr(reads, "WAITS_MAX", 1)
    site = await Site.of(server)
    subscriber = await site.subscriber()
    await site.publish(A, name=OTHER)
    assert await subscriber.ask([-2, "push", Read(OTHER, site.end, 1)]) == [-2, Code.EMPTY, None]
    await site.publish(B)
    [pushing] = site.pushes._by_connection
    assert (pushing.in_flight, pushing.unanswered_count) == (set(), 1)  # so `detach` is refused


async def test_overload_refuses_or_ends_a_push(server, monkeypatch):
    site = await Site.of(server)
    subscriber = await site.subscriber()
    with monkeypatch.context() as patch:
        patch.setattr(connection.Connection, "is_congested", True)
        await site.publish(A)
        assert await subscriber.receive() == ENDED
    monkeypatch.setattr(read_barrier, "READS_PENDING_MAX", 0)
    assert (await subscriber.ask([-1, "push", Read(NAME, site.end, 1)]))[1] == Code.BUSY


async def test_lag_follows_pushed_messages_and_ignores_the_anchor(server):
    site = await Site.of(server)
    subscriber, observer = await site.subscriber(2), await RawClient.observer(server)
    assert await subscriber.ask([2, 0, Read(NAME, SEQUENCE_MAX, 1)]) == [2, Code.WAITING, None]
    lags = []
    for _ in range(3):
        await site.publish(A)
        lags += [row[0] for row in (await observer.ask([-1, "subscribers"]))[2]]
    assert lags == [0, 1, 2]


async def test_leader_without_quorum_starts_no_push_and_drops_the_others(servers):
    leader, followers = await leader_and_followers(servers)
    site = await Site.of(leader)
    subscriber, late = await site.subscriber(), await site.session()
    for follower in followers:
        await follower.stop(graceful=False)
    assert (await late.ask([-1, "push", Read(NAME, site.end - 1, 1)]))[:2] == [0, Code.NOT_LEADER]
    assert [response[:2] for response in await subscriber.rest()] == [[0, Code.NOT_LEADER]]
    await let_pass(0.1)
    assert site.pushes.is_at_rest
