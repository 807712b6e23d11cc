"""`detach`: a connection leaves its session and serves another, and nothing of the first reaches the next."""

from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest

from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.store.operations import Changes
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import encode_frame
from raftcoord.protocol.permissions import Permissions
from raftcoord.server.leader import session_expiry
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import let_pass, until
from tests.support.server_harness import NAME, VALUE, RawClient, serving, session_options
from tests.support.token_helpers import KEY, SECRET, _trust_claimed_principal, administrator, asked, connected  # noqa: F401

FIRST, SECOND = b"1" * 16, b"2" * 16
DETACHED = [-9, Code.OK, None]


@pytest.fixture
def server(tmp_path: Path) -> AbstractAsyncContextManager[ReplicaServer]:
    return serving(tmp_path, secret=SECRET)


async def attach(client: RawClient, nonce: bytes, session: int = 0, **options: Any) -> tuple[int, Any]:
    """Send a pooled hello, and return the code and payload of its response."""
    hello = {**session_options(nonce, session=session), "pooled": True, **options}
    _, _, code, payload = await client.hello("session", hello)
    return code, payload


async def test_detached_session_keeps_lock_and_stored_responses(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server, nonce=FIRST)
    granted = await client.ask([1, 0, lock.Acquire([NAME])])
    assert await client.ask([-9, "detach", 0]) == DETACHED
    assert (await attach(client, SECOND))[1]["session"] != client.session
    assert (await client.ask([1, 0, lock.Acquire([NAME], wait=False)]))[1] == Code.HELD
    assert await client.ask([-9, "detach", 0]) == DETACHED
    assert (await attach(client, FIRST, client.session))[0] == Code.OK
    assert await client.ask([1, 0, lock.Acquire([NAME])]) == granted


async def test_detach_can_close_session_and_keep_connection(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server, nonce=FIRST)
    await client.ask([1, 0, lock.Acquire([NAME])])
    assert await client.ask([-9, "detach", 2]) == DETACHED
    assert (await attach(client, FIRST, client.session))[0] == Code.SESSION_LOST
    assert (await attach(client, SECOND))[0] == Code.OK
    assert (await client.ask([1, 0, lock.Acquire([NAME], wait=False)]))[1] == Code.OK


async def test_detach_clears_topic_subscriptions_of_connection(
    server: ReplicaServer,
) -> None:
    client, observer = await RawClient.with_session(server), await administrator(server)
    await client.ask([1, 0, topic.Publish(NAME, 10, 1000, 0, [VALUE])])
    assert (await client.ask([2, 0, topic.Read(NAME, 0, 1, wait=False)]))[1] == Code.OK
    assert len((await observer.ask([-1, "subscribers"]))[2]) == 1
    assert await client.ask([-9, "detach", 0]) == DETACHED
    assert (await attach(client, SECOND))[0] == Code.OK
    assert (await observer.ask([-2, "subscribers"]))[2] == []


async def test_detached_session_events_do_not_reach_next_session_on_connection(
    server: ReplicaServer,
) -> None:
    holder = await RawClient.with_session(server, ttl_ms=60_000)
    _, _, (fence, _) = await holder.ask([1, 0, lock.Acquire([NAME])])
    client = await RawClient.with_session(server, nonce=FIRST, ttl_ms=5000)
    assert (await client.ask([1, 0, lock.Acquire([NAME])]))[1] == Code.WAITING
    assert await client.ask([-9, "detach", 0]) == DETACHED
    await attach(client, SECOND)
    await holder.ask([2, 0, lock.Release(fence)])
    assert (await holder.ask([3, 0, lock.Status(NAME)]))[2][1][0][0] == client.session
    for _ in range(3):  # these renew only the second session
        await let_pass(2)
        assert (await client.ask([-1, "keep_alive"]))[:2] == [-1, Code.OK]
    assert (await holder.ask([4, 0, lock.Status(NAME)]))[2] is None


@pytest.mark.parametrize("close", [0, 7])
@pytest.mark.parametrize(
    ("before", "after"),
    [
        ([[1, 0, variable.Set(NAME, VALUE)]], []),
        ([[1, 0, variable.Get(NAME, wait=False)]], []),
        ([[-1, "keep_alive"]], []),
        ([[-9, "keep_alive"]], []),  # the id of the detach
        ([[-1, "follow", Changes(None, "a/", 2**60)]], []),  # a long poll is not in flight
        ([[1, 0, variable.Set(NAME, VALUE)], [1, 0, "malformed"]], []),  # nor is the first of these
        ([], [[1, 0, variable.Set(NAME, VALUE)]]),
    ],
)
async def test_detach_returns_busy_while_request_is_in_flight(
    server: ReplicaServer, before: list[Any], after: list[Any], close: int
) -> None:
    client = await RawClient.with_session(server)
    client.send_bytes(b"".join(map(encode_frame, [*before, [-9, "detach", close], *after])))
    responses = [await client.receive() for _ in range(len(before) + 1 + len(after))]
    assert [-9, Code.BUSY] in [response[:2] for response in responses]
    assert await client.ask([-9, "detach", close]) == DETACHED


async def test_detached_connection_cannot_send_session_requests(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server)
    await client.ask([-9, "detach", 0])
    assert (await client.ask([1, 0, variable.Set(NAME, VALUE)]))[2] == Code.MALFORMED
    assert await client.rest() == []


async def test_request_during_closing_detach_closes_connection(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server)
    [connection] = server.frontend.connections
    connection.data_received(encode_frame([-9, "detach", 1]))
    connection.data_received(encode_frame([2, 0, variable.Set(NAME, VALUE)]))
    assert await client.rest() == []
    await until(lambda: not server.frontend.session_expirer.entries)
    assert not server.frontend.connections.shared.standby_handlers


@pytest.mark.parametrize("close", [-1, 2**62 + 1, True, None, "1"])
async def test_malformed_detach_keeps_session_attached(server: ReplicaServer, close: Any) -> None:
    client = await RawClient.with_session(server)
    assert (await client.ask([-9, "detach", close]))[1] == Code.MALFORMED
    assert (await client.ask([-1, "keep_alive"]))[1] == Code.OK


async def test_detach_requires_session_but_no_permission(server: ReplicaServer) -> None:
    admin = await administrator(server)
    assert (await admin.ask([-9, "detach", 0]))[1] == Code.MALFORMED
    await asked(admin, "token_add", "nobody", KEY, Permissions())
    for close in (0, 1):
        client, _ = await connected(server, "nobody")
        assert await client.ask([-9, "detach", close]) == DETACHED
    await asked(admin, "token_remove", "nobody")
    assert await client.rest() == []


async def test_optional_pooled_sessions_leave_capacity_for_other_clients(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_expiry, "SESSIONS_MAX", 20)
    await asked(await administrator(server), "token_add", "worker", KEY, Permissions())
    client, options = await RawClient.connect(server), {"as": "worker", "optional": True}
    seen = []
    for number in (0, 1, 2, 3, 4, 5, 6, 0):
        code, payload = await attach(client, bytes([number]) * 16, **options)
        seen.append(payload["crowded"] if code == Code.OK else Code(code))
        if code == Code.OK:
            await client.ask([-9, "detach", 0])
    assert seen == [False, True, True, True, True, Code.LIMIT, Code.LIMIT, True]  # the last is a retry
    assert (await connected(server, "worker"))[1][2] == Code.OK


@pytest.mark.parametrize(
    ("is_pooled", "operation", "is_logged"),
    [
        (True, variable.Set(NAME, VALUE), False),
        (True, lock.Acquire([NAME]), True),
        (True, queue.Get(NAME, 1), True),  # an unconfirmed item
        (True, queue.Get(b"empty", 1), True),  # a wait
        (False, variable.Set(NAME, VALUE), True),
    ],
)
async def test_expiry_is_logged_unless_a_gateway_left_an_idle_session(
    server, caplog, is_pooled, operation, is_logged
):
    caplog.set_level("INFO", session_expiry.__name__)
    client = await RawClient.connect(server)
    await attach(client, FIRST, pooled=is_pooled)
    assert (await client.ask([1, 0, queue.Put(NAME, [VALUE])]))[1] == Code.OK
    assert (await client.ask([2, 0, operation]))[1] in (Code.OK, Code.WAITING)
    await client.close()
    await let_pass(11)
    assert server.counts()["sessions"] == 0
    assert ("sessions_expiring count=1" in caplog.text) == is_logged
