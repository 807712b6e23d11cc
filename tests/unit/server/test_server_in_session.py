"""`InSession`: a connection relays writes into other sessions of its token."""

import logging
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.fenced import Fenced, Guards, ranges_of
from raftcoord.protocol.frames import encode_frame
from raftcoord.protocol.permissions import ALL_PERMISSIONS, Permissions
from raftcoord.protocol.sessions import SESSION_TTL_MS_MIN, CloseSession, ExpireSessions, InSession
from raftcoord.protocol.values import pack_value
from raftcoord.protocol.versions import THIS_RELEASE, Release
from raftcoord.server.api import read_barrier
from raftcoord.server.auth.audit import audit_logger
from raftcoord.server.leader import session_expiry
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import let_pass
from tests.support.server_harness import (
    NAME,
    VALUE,
    RawClient,
    leader_of,
    serving,
    serving_three,
    session_options,
)
from tests.support.token_helpers import KEY, SECRET, _trust_claimed_principal, administrator, asked, connected  # noqa: F401

NONCE = b"1" * 16
ADD = variable.Add(NAME, pack_value(1))
LOST = [Code.SESSION_LOST, None, 0, 0, False]
encode = msgspec.msgpack.encode


@pytest.fixture
def server(tmp_path: Path) -> AbstractAsyncContextManager[ReplicaServer]:
    return serving(tmp_path, secret=SECRET, audit="writes")


async def relay(client: RawClient, session: int, request: Any, nonce: bytes = NONCE) -> list[Any]:
    """Return the outer code and payload."""
    packed = request if isinstance(request, bytes) else encode(request)
    return (await client.ask([1, 0, InSession(session, nonce, packed)]))[1:]


async def test_relayed_fenced_write_needs_the_grants_of_its_own_session(server: ReplicaServer) -> None:
    owner = await RawClient.with_session(server, nonce=NONCE)
    gateway = await RawClient.with_session(server)
    for sequence, (holder, code) in enumerate([(owner, Code.OK), (gateway, Code.FENCED)], 5):
        _, _, (token, _) = await holder.ask([2, 0, lock.Acquire([pack_value(sequence)])])
        write = Fenced(ADD, Guards(ranges_of([token])))
        assert (await relay(gateway, owner.session, [sequence, 0, write]))[1][0] == code


async def test_relayed_write_is_deduplicated_with_the_sessions_own_requests(server: ReplicaServer) -> None:
    owner = await RawClient.with_session(server, nonce=NONCE, ttl_ms=7000)
    gateway = await RawClient.with_session(server)
    _, _, result = await owner.ask([1, 0, ADD])
    assert await relay(gateway, owner.session, [1, 0, ADD]) == [
        Code.OK,
        [Code.OK, result, owner.session, 7000, False],
    ]
    _, (_, second, *_) = await relay(gateway, owner.session, [2, 1, ADD])
    assert second[0] == pack_value(2)
    assert await owner.ask([2, 0, ADD]) == [2, Code.OK, second]
    assert (await relay(gateway, owner.session, [1, 0, ADD]))[1][0] == Code.STALE


async def test_relayed_write_renews_the_session_and_wrong_nonce_does_not(server: ReplicaServer) -> None:
    owner = await RawClient.with_session(server, nonce=NONCE, ttl_ms=3000)
    gateway = await RawClient.with_session(server)
    for sequence in range(1, 4):
        await let_pass(2)
        assert (await relay(gateway, owner.session, [sequence, 0, ADD]))[1][0] == Code.OK
    for _ in range(2):
        assert await relay(gateway, owner.session, [9, 0, ADD], b"2" * 16) == [Code.OK, LOST]
        await let_pass(2)
    assert await relay(gateway, owner.session, [9, 0, ADD]) == [Code.OK, LOST]
    assert (await gateway.ask([2, 0, variable.Get(NAME, wait=False)]))[2][0] == pack_value(3)


async def test_relayed_refusal_leaves_the_capacity_that_is_reserved_for_keepalives(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner, gateway = await RawClient.with_session(server, nonce=NONCE), await RawClient.with_session(server)
    monkeypatch.setattr(read_barrier, "READS_PENDING_MAX", 0)
    assert (await relay(gateway, owner.session, [1, 0, ADD], b"2" * 16))[0] == Code.BUSY
    assert (await gateway.ask([-1, "keep_alive"]))[1] == Code.OK
    assert (await relay(gateway, owner.session, [1, 0, ADD]))[1][0] == Code.OK


async def test_relayed_close_releases_the_lock_and_keeps_the_senders_session(server: ReplicaServer) -> None:
    owner, gateway = await RawClient.with_session(server, nonce=NONCE), await RawClient.with_session(server)
    await owner.ask([1, 0, lock.Acquire([NAME])])
    assert (await relay(gateway, owner.session, [2, 0, CloseSession()]))[1][0] == Code.OK
    assert (await gateway.ask([2, 0, lock.Acquire([NAME], wait=False)]))[1] == Code.OK


async def test_only_valid_writes_are_relayed(server: ReplicaServer) -> None:
    owner, gateway = await RawClient.with_session(server, nonce=NONCE), await RawClient.with_session(server)
    for request, code in [
        (b"", Code.MALFORMED),
        (b"\xc1" * 20_000, Code.MALFORMED),
        ([-1, "keep_alive"], Code.MALFORMED),
        ([0, 0, ADD], Code.MALFORMED),
        ([1, 0, variable.Get(NAME, wait=False)], Code.MALFORMED),
        ([1, 0, variable.Set(NAME, bytes(2**20 + 1))], Code.TOO_LARGE),
        ([1, 0, ExpireSessions([owner.session])], Code.UNKNOWN_OPERATION),
        ([1, 0, InSession(owner.session, NONCE, encode([1, 0, ADD]))], Code.UNKNOWN_OPERATION),
    ]:
        assert (await relay(gateway, owner.session, request))[0] == code, request
    observer = await RawClient.observer(server)
    assert (await relay(observer, owner.session, [1, 0, ADD]))[0] == Code.MALFORMED
    assert (await owner.ask([1, 0, ADD]))[2][0] == pack_value(1)


async def test_relayed_write_needs_the_sessions_token_and_is_authorized_and_audited(
    server: ReplicaServer, caplog: pytest.LogCaptureFixture
) -> None:
    admin = await administrator(server)
    for name, permissions in (("writer", ALL_PERMISSIONS), ("nobody", Permissions())):
        await asked(admin, "token_add", name, KEY, permissions)
    writer, _ = await connected(server, "writer")
    nobody, _ = await connected(server, "nobody")
    nonces = {entry.session_id: entry.nonce for entry in server.frontend.session_expirer.entries.values()}
    caplog.set_level(logging.INFO, audit_logger.name)
    caplog.clear()
    write = [5, 0, variable.Set(NAME, VALUE)]
    assert await relay(writer, nobody.session, write, nonces[nobody.session]) == [Code.OK, LOST]
    assert await relay(nobody, writer.session, write, nonces[writer.session]) == [Code.OK, LOST]
    assert (await relay(nobody, nobody.session, write, nonces[nobody.session]))[1][0] == Code.DENIED
    assert (await relay(writer, writer.session, write, nonces[writer.session]))[1][0] == Code.OK
    denial, written = (record.getMessage() for record in caplog.records if record.name == audit_logger.name)
    assert all(word in denial for word in ("nobody", "variable_set"))
    assert all(word in written for word in ("writer", "variable_set"))


async def test_relay_opens_a_session_by_nonce_whose_wait_is_finished_by_attaching(
    server: ReplicaServer,
) -> None:
    gateway = await RawClient.with_session(server)
    _, _, (fence, _) = await gateway.ask([7, 0, lock.Acquire([NAME])])
    acquire = [1, 0, lock.Acquire([NAME])]
    opening = [1, 0, InSession(0, NONCE, encode(acquire), 1, "worker")]
    _, _, (code, _, session, ttl_ms, _) = first = await gateway.ask(opening)
    assert (code, ttl_ms >= SESSION_TTL_MS_MIN) == (Code.WAITING, True)
    assert await gateway.ask(opening) == first
    await gateway.ask([8, 0, lock.Release(fence)])
    waiter = await RawClient.connect(server)
    await waiter.hello("session", session_options(NONCE, session=session))
    assert (await waiter.ask(acquire))[1] == Code.OK


async def test_relay_opens_no_session_beyond_the_tokens_share_or_with_another_tokens_nonce(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin = await administrator(server)
    for name in ("one", "two"):
        await asked(admin, "token_add", name, KEY, ALL_PERMISSIONS)
    (one, _), (two, _) = await connected(server, "one"), await connected(server, "two")
    assert (await relay(one, 0, [1, 0, ADD]))[1][0] == Code.OK
    assert await relay(two, 0, [1, 0, ADD]) == [Code.OK, LOST]
    monkeypatch.setattr(session_expiry, "SESSIONS_MAX", 5)
    assert await relay(one, 0, [1, 0, ADD], b"2" * 16) == [Code.OK, LOST]


async def test_relaying_requires_cluster_version_6(tmp_path: Path) -> None:
    older = Release("0.5.0", THIS_RELEASE.first_releases[:5])
    async with serving_three(tmp_path, (older,) * 3) as servers:
        client = await RawClient.with_session(leader_of(servers), nonce=NONCE)
        assert (await relay(client, client.session, [2, 0, ADD]))[0] == Code.UPGRADE_NEEDED


async def test_relayed_write_behind_deferred_waiters_can_be_retried(server, monkeypatch) -> None:
    monkeypatch.setattr("raftcoord.machine.serving.SERVED_PER_BATCH_MAX", 0)
    owner = await RawClient.with_session(server, nonce=NONCE)
    gateway = await RawClient.with_session(server)
    await owner.ask([1, 0, queue.Get(NAME, 1)])
    get = [3, 0, queue.Get(NAME, 1, wait=False)]
    relayed = [1, 0, InSession(owner.session, NONCE, encode(get))]
    gateway.send_bytes(encode_frame([2, 0, queue.Put(NAME, [VALUE, b"\x02"])]) + encode_frame(relayed))
    assert [(await gateway.receive())[1] for _ in range(2)] == [Code.OK, Code.BUSY]
    assert await owner.receive() == [1, Code.OK, [VALUE]]  # from an entry that the leader adds
    assert (await relay(gateway, owner.session, get))[1][:2] == [Code.OK, [b"\x02"]]


async def test_idle_relayed_session_expires_without_a_log_line(server: ReplicaServer, caplog) -> None:
    caplog.set_level(logging.INFO, session_expiry.__name__)
    gateway = await RawClient.with_session(server, ttl_ms=60_000)
    assert (await relay(gateway, 0, [1, 0, ADD], b"2" * 16))[1][0] == Code.OK
    assert (await relay(gateway, 0, [1, 0, lock.Acquire([NAME])], b"3" * 16))[1][0] == Code.OK
    await let_pass(30)
    assert server.counts()["sessions"] == 1
    assert [each.split()[1] for each in caplog.messages if "sessions_expiring" in each] == ["count=1"]
