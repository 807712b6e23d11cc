"""Authorization on a replica: denials, their messages, and the effects of revoking a permission."""

import logging
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.store.operations import Find, List
from raftcoord.objects.topic import operations as topic
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.authentication import NONCE_BYTES, PROVE
from raftcoord.protocol.authorization import Access
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION, encode_frame
from raftcoord.protocol.permissions import Permissions
from raftcoord.protocol.requests import Command
from raftcoord.protocol.tokens import SECRET_PRINCIPAL
from raftcoord.protocol.values import pack_name
from raftcoord.raft.interface import TurnEvents
from raftcoord.runtime import Runtime
from raftcoord.server.api import reads
from raftcoord.server.auth.authorizer import Authorizer
from raftcoord.server.config.settings import ServerConfig
from raftcoord.server.leader import session_expiry
from raftcoord.server.metrics import Metrics
from raftcoord.server.net import connection
from raftcoord.server.net.connection_table import RESERVED_SLOTS_PER_TOKEN
from raftcoord.server.proposals.batcher import Batch, Batcher
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import until
from tests.support.server_harness import (
    NAME,
    LoopClock,
    RawClient,
    leader_and_followers,
    make_config,
    serving,
    serving_three,
    session_options,
)
from tests.support.token_helpers import (
    CONFIG,
    JOB,
    KEY,
    SECRET,
    _trust_claimed_principal,  # noqa: F401
    administrator,
    asked,
    connected,
)

TOPIC = pack_name("topic")


@pytest.fixture
def server(tmp_path: Path) -> AbstractAsyncContextManager[ReplicaServer]:
    return serving(tmp_path, secret=SECRET)


async def test_token_permissions_allow_or_deny_each_request(server: ReplicaServer) -> None:
    admin = await administrator(server)
    await asked(admin, "token_add", "worker", KEY, Permissions(("config/",), ("jobs/",)))
    client, _ = await connected(server, "worker")
    assert (await client.ask([1, 0, variable.Set(JOB, b"\x01")]))[1] == Code.OK
    assert (await client.ask([2, 0, variable.Get(CONFIG, wait=False)]))[1] == Code.UNSET
    assert await client.ask([3, 0, variable.Set(CONFIG, b"\x01")]) == [
        3,
        Code.DENIED,
        "the token 'worker' may not write 'config/x'; an administrator can allow it with "
        "`raftcoord token grant worker --write config/x`",
    ]
    _, code, text = await client.ask([4, 0, variable.Get(NAME, wait=False)])
    assert code == Code.DENIED
    assert "Its prefixes are 'jobs/', 'config/': check the client's namespace" in text
    read = topic.Read(NAME, 0, 1)
    assert (await client.ask([-5, "follow", read]))[1] == Code.DENIED
    _, code, text = await client.ask([-6, "snapshot"])
    assert (code, "--admin" in text) == (Code.DENIED, True)
    await asked(admin, "token_grant", "worker", Permissions((), ("config/x",)))
    assert (await client.ask([7, 0, variable.Set(CONFIG, b"\x01")]))[1] == Code.OK
    assert await asked(admin, "token_list") == [
        {
            "name": "worker",
            "read": ["config/"],
            "write": ["jobs/", "config/x"],
            "admin": False,
            "secrets": 1,
            "sessions": 1,
        }
    ]


async def test_stale_reads_are_limited_to_token_permissions_and_denials_recorded(
    server: ReplicaServer,
) -> None:
    admin = await administrator(server)
    await asked(admin, "token_add", "worker", KEY, Permissions(("config/",), ("jobs/1",)))
    worker = await administrator(server, "worker")
    assert await asked(worker, "rights") == [["config/"], ["jobs/1"], False]
    assert (await asked(worker, "look", List(None, "config/", None, "", 9)))[1][2] == []
    assert (await asked(worker, "look", Find([JOB])))[1] == []
    for question in (List(None, "", None, "", 9), List(None, "jobs/", None, "", 9), Find([NAME])):
        assert (await worker.ask([-1, "look", question]))[1] == Code.DENIED
    assert (await worker.ask([-1, "refusals"]))[1] == Code.DENIED
    await worker.ask([-1, "refusals"])
    assert [refusal[1:] for refusal in await asked(admin, "refusals")] == [
        ["worker", "", "store_list", "--read '*'", 1],
        ["worker", "", "store_list", "--read jobs/", 1],
        ["worker", "", "store_find", "--read 'a name'", 1],
        ["worker", "", "refusals", "--admin", 2],
    ]


async def test_token_removal_releases_locks_and_closes_sessions_and_connections(
    tmp_path: Path,
) -> None:
    async with serving_three(tmp_path, secret=SECRET) as servers:
        leader = next(server for server in servers if server.frontend.is_serving)
        admin = await administrator(leader)
        for name in ("worker", "other"):
            await asked(admin, "token_add", name, KEY, Permissions((), ("*",)))
        thief, other = (await connected(leader, "worker"))[0], (await connected(leader, "other"))[0]
        assert (await thief.ask([1, 0, lock.Acquire([JOB])]))[1] == Code.OK
        assert (await other.ask([1, 0, lock.Acquire([JOB])]))[1] == Code.WAITING
        follower = next(server for server in servers if server is not leader)
        await until(lambda: follower._machine.tokens.find("other") is not None)
        reader = await administrator(follower, "worker")
        reader.send([-1, "follow", topic.Read(JOB, 10**9, 1)])
        await until(lambda: not follower.frontend.subscribers.is_at_rest)
        assert await asked(admin, "token_remove", "worker")
        assert (await thief.receive())[:2] == [0, Code.SESSION_LOST]
        assert (await other.receive())[:2] == [1, Code.OK]
        assert await reader.receive() is None
        assert follower.frontend.subscribers.is_at_rest
        assert not await asked(admin, "token_remove", "worker")


async def test_session_attach_requires_same_token(server: ReplicaServer) -> None:
    admin = await administrator(server)
    for name in ("worker", "other"):
        await asked(admin, "token_add", name, KEY, Permissions((), ("*",)))
    client, _ = await connected(server, "worker", nonce=b"n" * 16)
    for session in (client.session, 0):
        _, answer = await connected(server, "other", nonce=b"n" * 16, session=session)
        assert answer[2] in (Code.SESSION_LOST, Code.UNAUTHENTICATED)
    _, answer = await connected(server, "worker", nonce=b"n" * 16, session=client.session)
    assert answer[2] == Code.OK


async def test_token_rotation_forces_reauthentication_but_keeps_session(
    server: ReplicaServer,
) -> None:
    admin, keys_of = await administrator(server), server.frontend._keyring.keys_of
    await asked(admin, "token_add", "worker", KEY, Permissions((), ("*",)))
    client, _ = await connected(server, "worker")
    await asked(admin, "token_rotate", "worker", b"2" * 32, 60_000)
    assert keys_of("worker") == (b"2" * 32, KEY)
    assert (await client.ask([1, 0, variable.Set(JOB, b"\x01")]))[1] == Code.OK
    await asked(admin, "token_rotate", "worker", b"3" * 32, 0)
    assert keys_of("worker") == (b"3" * 32,)
    assert await client.receive() is None
    _, answer = await connected(server, "worker", session=client.session)
    assert answer[2] == Code.OK


async def test_loopback_cluster_allows_anonymous_clients_until_first_token(server: ReplicaServer) -> None:
    client, _ = await connected(server, "")
    assert (await client.ask([1, 0, variable.Set(NAME, b"\x01")]))[1] == Code.OK
    anonymous = await administrator(server, "")
    await asked(anonymous, "snapshot")
    _, code, text = await anonymous.ask([-2, "token_add", "mine", KEY, Permissions((), (), admin=True)])
    assert code == Code.DENIED
    assert text.startswith("a token is required to administer the cluster")
    assert "Create the first one with `raftcoord token add NAME --admin --config FILE`" in text
    assert len(text) <= 190  # clients truncate longer messages
    await asked(await administrator(server), "token_add", "worker", KEY, Permissions())
    assert (await client.receive())[1] == Code.SESSION_LOST
    assert await anonymous.receive() is None
    _, answer = await connected(server, "")
    assert answer[2] == Code.UNAUTHENTICATED
    assert len(answer[3]) <= 190


async def test_token_add_requires_cluster_secret(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        request = [-1, "token_add", "worker", KEY, Permissions()]
        _, code, text = await (await administrator(server)).ask(request)
        assert (code, "`secret`" in text) == (Code.REFUSED, True)


async def test_permissive_mode_allows_requests_and_records_would_be_denials(
    server: ReplicaServer,
) -> None:
    admin = await administrator(server)
    earlier = await RawClient.connect(server)  # it may never connect again
    await earlier.hello("session", {**session_options(), "name": "earlier", "as": ""})
    assert await asked(admin, "access", "observe") == "observed"
    await asked(admin, "token_add", "worker", KEY, Permissions((), ("jobs/",)))
    for principal in ("", "worker"):
        client, _ = await connected(server, principal)
        for sequence, name in ((1, JOB), (2, CONFIG)):
            assert (await client.ask([sequence, 0, variable.Set(name, b"\x01")]))[1] == Code.OK
    assert await asked(admin, "access_notes") == [
        ["earlier at 127.0.0.1", "a token", 1],
        ["test at 127.0.0.1", "a token", 1],
        ["token 'worker'", "--write config/x", 1],
    ]
    assert await asked(admin, "access", "observe") == "observed"  # resets the notes
    assert "--write config/x" not in str(await asked(admin, "access_notes"))
    assert await asked(admin, "access", "on") == "closed"
    assert server._machine.tokens.access is Access.CLOSED
    assert server.counts()["sessions"] == 1


async def test_audit_log_records_denials_and_admin_changes_without_secrets(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    async with serving(tmp_path, secret=SECRET) as server:
        admin = await administrator(server)
        await asked(admin, "token_add", "worker", KEY, Permissions(("a/",) * 100))
        client, _ = await connected(server, "worker")
        await client.ask([1, 0, variable.Set(NAME, b"\x01")])
    entries = [record.args for record in caplog.records if record.name == "raftcoord.audit"]
    events = [(entry["event"], entry["token"], entry.get("request", entry.get("what"))) for entry in entries]
    assert events == [("operator", SECRET_PRINCIPAL, "token_add"), ("refused", "worker", "variable_set")]
    assert entries[0]["arguments"] == ["worker", "<32 bytes>", [["a/"] * 100, [], False]]
    for secret in (SECRET, repr(KEY), KEY.hex(), repr(KEY)[2:20]):
        assert secret not in caplog.text


async def test_invalid_token_name_in_handshake_is_never_logged(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    monkeypatch.setattr(RawClient, "speaks_tls", True)
    admin = await administrator(server)
    question = {"nonce": bytes(NONCE_BYTES)}
    for name in ("x; echo planted >planted #", "$(planted)", "a\nplanted", "-planted", "", "planted" * 10):
        anonymous = await RawClient.connect(server)
        anonymous.send([MAGIC, PROTOCOL_VERSION, PROVE, {"token": name, **question}])
        assert await anonymous.rest() == []
    assert await asked(admin, "refusals") == []
    assert "planted" not in caplog.text
    anonymous = await RawClient.connect(server)  # a valid name, which may be a typo
    answer = await anonymous.ask([MAGIC, PROTOCOL_VERSION, PROVE, {"token": "worker-1", **question}])
    assert answer[2:] == [Code.UNAUTHENTICATED, "the cluster has no token 'worker-1'"]
    assert [refusal[1:4] for refusal in await asked(admin, "refusals")] == [["worker-1", "", "connect"]]


async def test_connection_limit_reserves_slots_for_other_tokens(tmp_path: Path) -> None:
    async with serving(tmp_path, secret=SECRET, limits={"connections_max": 12}) as server:
        ops = await administrator(server)
        for index, name in enumerate(("greedy", "modest")):
            rights = [[], ["jobs/"], False]
            await asked(ops, "token_add", name, bytes([index]) * 32, rights)
        clients = [await connected(server, "greedy", nonce=bytes([number]) * 16) for number in range(11)]
        assert {answer[2] for _, answer in clients} == {Code.OK}
        _, refused = await connected(server, "greedy", nonce=b"g" * 16)
        assert refused[2] == Code.LIMIT
        for number in range(RESERVED_SLOTS_PER_TOKEN + 1):
            client, answer = await connected(server, "modest", nonce=bytes([100 + number]) * 16)
            clients.append((client, answer))
            assert answer[2] == (Code.OK if number < RESERVED_SLOTS_PER_TOKEN else Code.LIMIT)
        await administrator(server)


def leading_batcher(proposed: list[Batch], capacity_bytes: int) -> Batcher:
    batcher = Batcher(
        engine=mock.Mock(propose=lambda entry, batch: proposed.append(batch) or True, busy_s=0.0),
        clock=mock.Mock(now=lambda: 0.0),
        metrics=Metrics(),
        wake=lambda: None,
        pending_bytes_max=capacity_bytes,
        machine=mock.Mock(version=2, now_ms=0, waiter_count=0),
    )
    batcher.promote()
    return batcher


def test_proposal_buffer_is_shared_fairly_between_tokens() -> None:
    proposed: list[Batch] = []
    capacity_bytes = 100_000
    batcher = leading_batcher(proposed, capacity_bytes)
    command = Command(1, 1, 0, variable.Set(JOB, bytes(1000)))

    def fill(principal: str) -> int:
        before = batcher.pending_bytes
        while batcher.submit(lambda sequence, code, payload: None, command, principal=principal):
            pass
        return batcher.pending_bytes - before

    assert capacity_bytes / 2 - 1100 < fill("greedy") <= capacity_bytes / 2
    assert capacity_bytes / 4 - 1100 < fill("late") <= capacity_bytes / 4
    assert fill("") > capacity_bytes / 4 - 2200  # no fair share without a token: the cluster has one tenant
    while batcher.pending_bytes:
        batcher.propose()
        batcher.deliver_results(proposed[-1], [(0, 1)] * len(proposed[-1].submitted))
    assert batcher.is_at_rest
    assert capacity_bytes / 2 - 1100 < fill("late") <= capacity_bytes / 2


def test_proposal_buffer_admits_first_large_command_beyond_fair_share() -> None:
    batcher = leading_batcher([], 100_000)

    def submit(principal: str, size_bytes: int) -> bool:
        command = Command(1, 1, 0, variable.Set(JOB, bytes(size_bytes)))
        return batcher.submit(lambda sequence, code, payload: None, command, principal=principal)

    assert submit("one", 10_000)
    assert submit("other", 60_000)
    assert not submit("other", 10)


def test_batcher_interleaves_other_tokens_with_flooding_token() -> None:
    proposed: list[Batch] = []
    batcher = leading_batcher(proposed, 64 * 2**20)
    answered: list[tuple[str, int]] = []

    def submit(principal: str, sequence: int, size_bytes: int) -> None:
        def answer(sequence: int, code: int, payload: Any) -> None:
            answered.append((principal, sequence))

        command: Command[Any] = Command(ord(principal[0]), sequence, 0, variable.Set(JOB, bytes(size_bytes)))
        assert batcher.submit(answer, command, principal=principal)

    for sequence in range(30):
        submit("flood", sequence, 500_000)
    for sequence in range(8):
        submit("other", sequence, 500_000)
        submit("third", sequence, 100)
    while not batcher.is_at_rest:
        batcher.propose()
        batch = proposed.pop()
        batcher.deliver_results(batch, [(0, None)] * len(batch.submitted))
    for principal, count in (("flood", 30), ("other", 8), ("third", 8)):
        assert [sequence for each, sequence in answered if each == principal] == list(range(count))
    assert max(answered.index(("third", number)) for number in range(8)) < 12
    assert answered.index(("other", 7)) < answered.index(("flood", 14))


async def test_new_non_loopback_cluster_enforces_authentication(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ServerConfig, "is_on_loopback", False)
    async with serving(tmp_path, secret=SECRET) as server:
        for kind in ("observer", "session"):
            client = await RawClient.connect(server)
            answer = await client.hello(kind, {**session_options(), "as": ""})
            assert answer[2] == Code.UNAUTHENTICATED
        await asked(await administrator(server), "token_add", "worker", KEY, Permissions())
        _, answer = await connected(server, "worker")
        assert answer[2] == Code.OK


def test_authorizer_of_empty_replica_reports_missing_auth_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ServerConfig, "is_on_loopback", False)
    authorizer = Authorizer(Machine(KINDS), make_config(tmp_path, secret=SECRET))
    assert [authorizer.lacks_auth_state(principal) for principal in ("", "worker", SECRET_PRINCIPAL)] == [
        True,
        True,
        False,
    ]
    assert not Authorizer(Machine(KINDS), make_config(tmp_path)).lacks_auth_state("")  # always open


# No token can exhaust shared resources: sessions, waiting subscribers and request memory.


async def give_tokens(server: ReplicaServer) -> None:
    admin = await administrator(server)
    for name in ("greedy", "modest"):
        await asked(admin, "token_add", name, KEY, Permissions((), ("*",)))


async def test_one_token_cannot_exhaust_session_limit(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_expiry, "SESSIONS_MAX", 8)
    await give_tokens(server)
    codes = []
    for principal, count in (("greedy", 6), ("modest", 2)):
        for number in range(count):
            client, answer = await connected(server, principal, nonce=f"{principal}{number:010}".encode())
            codes.append(answer[2])
            await client.close()  # the session stays until its TTL expires
    assert codes == [Code.OK] * 4 + [Code.LIMIT] * 2 + [Code.OK] * 2
    _, answer = await connected(server, "greedy", nonce=b"greedy0000000000")
    assert answer[2] == Code.LIMIT


async def test_one_token_cannot_exhaust_subscriber_limit(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reads, "WAITS_IN_ALL_MAX", 8)
    await give_tokens(server)
    waiting = server.frontend.subscribers._waits
    greedy = [await administrator(server, "greedy") for _ in range(3)]
    for number, client in enumerate(greedy[:2], 1):
        for identifier in (-1, -2):
            client.send([identifier, "follow", topic.Read(TOPIC, 99, 1)])
        await until(lambda number=number: len(waiting) == 2 * number)
    assert (await greedy[2].ask([-1, "follow", topic.Read(TOPIC, 99, 1)]))[:2] == [-1, Code.BUSY]
    modest = await administrator(server, "modest")
    modest.send([-1, "follow", topic.Read(TOPIC, 99, 1)])
    await until(lambda: len(waiting) == 5)
    await greedy[0].close()
    await until(lambda: len(waiting) == 3)
    greedy[2].send([-2, "follow", topic.Read(TOPIC, 99, 1)])
    await until(lambda: len(waiting) == 4)


async def test_receive_buffer_limit_evicts_token_with_most_partial_requests(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "BUFFERED_BYTES_MAX", 900_000)
    await give_tokens(server)
    shared = server.frontend.connections.shared
    frame = encode_frame([1, 0, variable.Set(TOPIC, bytes(400_000))])
    clients: list[RawClient] = []
    for number in range(4):
        client, _ = await connected(server, "greedy", nonce=bytes([number]) * 16)
        client.send_bytes(frame[:200_000])
        clients.append(client)
        await until(lambda: shared.buffered_bytes == len(clients) * 200_000)
    modest, _ = await connected(server, "modest")
    modest.send_bytes(frame[:-1])
    await until(lambda: len(frame) <= shared.buffered_bytes + 1 <= 900_000)
    modest.send_bytes(frame[-1:])
    assert (await modest.receive())[:2] == [1, Code.OK]
    clients[-1].send_bytes(frame[200_000:])
    assert (await clients[-1].receive())[:2] == [1, Code.OK]


# Connections whose token has been revoked, or was never valid.


async def test_snapshot_that_enforces_auth_disconnects_anonymous_subscribers(
    server: ReplicaServer,
) -> None:
    machine = server._machine
    while_open = list(machine.begin_snapshot())
    admin = await administrator(server)
    await asked(admin, "token_add", "worker", KEY, Permissions((), ("*",)))
    worker, _ = await connected(server, "worker")
    _, code, payload = await worker.ask([1, 0, topic.Publish(TOPIC, 9, 10**9, 0, [b"\x01"])])
    assert code == Code.OK
    closed = list(machine.begin_snapshot())
    machine.restore(while_open)
    anonymous = await administrator(server, "")
    anonymous.send([-1, "follow", topic.Read(TOPIC, payload[0], 1)])
    await until(lambda: not server.frontend.subscribers.is_at_rest)
    machine.restore(closed)
    server.frontend.serve(TurnEvents(restored=True))
    assert await anonymous.rest() == []


async def test_snapshot_install_forces_token_reauthentication(server: ReplicaServer) -> None:
    """The replica cannot tell which tokens were revoked in the entries that the snapshot replaces."""
    admin = await administrator(server)
    await asked(admin, "token_add", "viewer", KEY, Permissions(("*",), ()))
    viewer = await administrator(server, "viewer")
    server.frontend.serve(TurnEvents(restored=True))
    assert await viewer.rest() == []
    assert len(await asked(admin, "token_list")) == 1  # the cluster secret stays valid


async def test_listing_subscribers_records_no_missing_permission_in_permissive_mode(
    server: ReplicaServer,
) -> None:
    """In permissive mode, an operator grants each token the permissions that were recorded as missing."""
    admin = await administrator(server)
    assert await asked(admin, "access", "observe") == "observed"
    for name in ("worker", "viewer"):
        await asked(admin, "token_add", name, KEY, Permissions((), (f"{name}/",)))
    (worker, _), viewer = await connected(server, "worker"), await administrator(server, "viewer")
    name = pack_name("worker/topic")
    for sequence, operation in enumerate(
        (topic.Publish(name, 9, 10**9, 0, [b"\x01"]), topic.Read(name, 0, 1)), 1
    ):
        assert (await worker.ask([sequence, 0, operation]))[1] == Code.OK
    assert len(await asked(viewer, "subscribers")) == 1
    assert await asked(admin, "access_notes") == []


async def test_restricted_token_lists_only_its_own_sessions(server: ReplicaServer) -> None:
    admin = await administrator(server)
    for name, grants in (("worker", ("jobs/",)), ("other", ("jobs/",)), ("viewer", ("*",))):
        await asked(admin, "token_add", name, KEY, Permissions(grants))
    (worker, _), (other, _) = await connected(server, "worker"), await connected(server, "other")
    own, others = await asked(worker, "sessions"), await asked(other, "sessions")
    assert (len(own), len(others)) == (1, 1)
    assert await asked(await administrator(server, "viewer"), "sessions") == own + others


@pytest.mark.parametrize(
    ("request_", "arguments", "answer"),
    [
        ("token_remove", (), True),
        ("token_revoke", (Permissions(admin=True),), True),
        ("token_rotate", (b"2" * 32, 0), None),
    ],
)
async def test_self_revocation_is_acknowledged_before_disconnect(
    request_: str, arguments: tuple[Any, ...], answer: Any, server: ReplicaServer
) -> None:
    await asked(await administrator(server), "token_add", "ops", KEY, Permissions(("*",), admin=True))
    ops = await administrator(server, "ops")
    ops.send([-2, "follow", topic.Read(TOPIC, 99, 1)])
    assert await asked(ops, request_, "ops", *arguments) == answer
    assert await ops.receive() is None
    assert server.frontend.subscribers.is_at_rest


async def test_restarted_leaderless_replica_serves_stale_reads_only_with_cluster_secret(
    tmp_path: Path,
) -> None:
    """Its snapshot may contain tokens that have since been revoked."""
    async with serving_three(tmp_path, secret=SECRET) as servers:
        leader, followers = await leader_and_followers(servers)
        admin = await administrator(leader)
        await asked(admin, "token_add", "worker", KEY, Permissions((), ("*",)))
        await until(lambda: followers[0]._machine.tokens.find("worker") is not None)
        shown = await (await administrator(followers[0], "worker")).ask([-1, "look", variable.Get(JOB)])
        assert shown[1] == Code.EMPTY
        await asked(await administrator(followers[0]), "snapshot")
        for server in servers:
            await server.stop(graceful=False)
        alone = ReplicaServer(followers[0].config, Runtime(clock=LoopClock()))
        await alone.start()
        try:
            assert alone._machine.tokens.find("worker") is not None
            for principal, code in (("worker", Code.BUSY), (SECRET_PRINCIPAL, Code.EMPTY)):
                observer = await administrator(alone, principal)
                assert (await observer.ask([-1, "look", variable.Get(JOB)]))[1] == code
        finally:
            await alone.stop(graceful=False)


async def test_dead_letter_targets_outside_token_permissions_are_reported(server: ReplicaServer) -> None:
    admin = await administrator(server)
    await asked(admin, "token_add", "worker", KEY, Permissions((), ("jobs/", "failed/")))
    client, _ = await connected(server, SECRET_PRINCIPAL)
    named = ("jobs/a", "failed/a"), ("jobs/b", "jobs/c"), ("other/a", "failed/a")
    for number, (name, letters) in enumerate(named, start=1):
        options = queue.Options(deliveries_max=3, dead_letters=pack_name(letters))
        put = queue.Configure(pack_name(name), options)
        assert (await client.ask([number, 0, put]))[1] == Code.OK
    assert await asked(admin, "token_buries", "worker") == []
    await asked(admin, "token_revoke", "worker", Permissions((), ("failed/",)))
    assert await asked(admin, "token_buries", "worker") == [["jobs/a", "failed/a"]]
    assert await asked(admin, "token_buries", "unknown") == []
