"""The client handshake: admission, error responses, and the rule of one connection per session."""

from pathlib import Path
from typing import Any

import pytest

from raftcoord.machine import Machine
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION
from raftcoord.protocol.requests import tag_of
from raftcoord.protocol.sessions import SessionOrigins
from raftcoord.raft.interface import TurnEvents
from raftcoord.server.api.handshake import Phase
from raftcoord.server.replica import ReplicaServer
from tests.support.server_harness import NAME, VALUE, RawClient, serving, session_options

HELLO = [MAGIC, PROTOCOL_VERSION]


async def greeted(server: ReplicaServer, kind: str = "session", **options: Any) -> tuple[RawClient, Any]:
    """Connect and send a hello. Return the client and the response."""
    client = await RawClient.connect(server)
    return client, await client.hello(kind, (session_options() if kind == "session" else {}) | options)


async def test_hello_opens_new_session(server: ReplicaServer) -> None:
    _, answer = await greeted(server, ttl_ms=3000)
    assert answer[:3] == [MAGIC, PROTOCOL_VERSION, Code.OK]
    assert answer[3]["session"] > 0
    assert (answer[3]["ttl_ms"], answer[3]["server"]) == (3000, "r1")
    assert answer[3]["frame_bytes_max"] == server.config.limits.frame_bytes_max


async def test_requested_session_ttl_is_clamped_to_limits(server: ReplicaServer) -> None:
    for asked_ms, given_ms in ((0, 10_000), (1, 500), (10**9, 3_600_000)):
        _, answer = await greeted(server, nonce=asked_ms.to_bytes(16), ttl_ms=asked_ms)
        assert answer[3]["ttl_ms"] == given_ms


async def test_retried_hello_with_same_nonce_opens_one_session(server: ReplicaServer) -> None:
    first = await RawClient.with_session(server, nonce=b"a" * 16)
    again = await RawClient.with_session(server, nonce=b"a" * 16)
    other = await RawClient.with_session(server, nonce=b"b" * 16)
    assert first.session == again.session != other.session
    assert server.counts()["sessions"] == 2
    assert await first.rest() == []  # the newest connection has taken over
    for client in (again, other):
        await client.close()


async def test_session_reattach_closes_older_connection(server: ReplicaServer) -> None:
    older = await RawClient.with_session(server)
    assert (await older.ask([1, 0, variable.Set(NAME, VALUE)]))[:2] == [1, Code.OK]
    newer = await RawClient.with_session(server, session=older.session)
    assert await older.rest() == []
    repeated = await newer.ask([1, 0, variable.Set(NAME, VALUE)])
    assert repeated[:2] == [1, Code.OK]


async def test_hello_with_other_cluster_id_is_rejected(
    server: ReplicaServer, caplog: pytest.LogCaptureFixture
) -> None:
    for kind in ("session", "observer"):
        own = (await greeted(server, kind))[1][3]["cluster"]
        assert own
        for cluster, code in ((own, Code.OK), ("", Code.OK), ("another", Code.OTHER_CLUSTER)):
            assert (await greeted(server, kind, cluster=cluster))[1][2] == code
    server.frontend.serve(TurnEvents(leadership_lost=True))
    assert (await greeted(server, cluster="another"))[1][2] == Code.OTHER_CLUSTER
    warnings = [each for each in caplog.messages if each.startswith("client_of_another_cluster ")]
    assert len(warnings) == 1, "the warning must be logged only once"


async def test_hello_with_cluster_id_gets_busy_until_cluster_has_identity(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Machine, "identity", None)
    for cluster, code in (("another", Code.BUSY), ("", Code.OK)):
        assert (await greeted(server, cluster=cluster))[1][2] == code


async def test_hello_with_cluster_id_is_rejected_by_cluster_without_identity(tmp_path: Path) -> None:
    async with serving(tmp_path, count_from=10**15) as server:
        assert (await greeted(server, cluster="another"))[1][2] == Code.OTHER_CLUSTER


async def test_hello_for_unknown_session_returns_session_lost(server: ReplicaServer) -> None:
    client, answer = await greeted(server, session=12345)
    assert answer[2] == Code.SESSION_LOST
    assert await client.rest() == []


async def test_session_attach_with_wrong_nonce_is_rejected(server: ReplicaServer) -> None:
    owner = await RawClient.with_session(server, nonce=b"a" * 16)
    _, answer = await greeted(server, nonce=b"b" * 16, session=owner.session)
    assert answer[2] == Code.SESSION_LOST
    assert (await owner.ask([-1, "keep_alive"])) == [-1, Code.OK, None]


async def test_hello_ignores_the_origin_fields_of_a_later_release(server: ReplicaServer) -> None:
    origin = {"host": "web1", "pid": 4711}
    client, answer = await greeted(server, origin=origin | {"container": "c1"})
    assert answer[2] == Code.OK
    assert await client.ask([1, 0, [tag_of(SessionOrigins), [answer[3]["session"]]]]) == [
        1,
        Code.OK,
        [origin],
    ]


BAD_HELLOS: list[tuple[Any, Code]] = [
    (["raftcoord", PROTOCOL_VERSION - 1, "session", session_options()], Code.UNSUPPORTED_VERSION),
    (["raftcoord", str(PROTOCOL_VERSION), "session", session_options()], Code.UNSUPPORTED_VERSION),
    (["raftcoord", float(PROTOCOL_VERSION), "session", session_options()], Code.UNSUPPORTED_VERSION),
    ([*HELLO, "spectator", {}], Code.MALFORMED),
    ([*HELLO, {}, {}], Code.MALFORMED),
    ([*HELLO, "session"], Code.MALFORMED),
    ([*HELLO, "observer", []], Code.MALFORMED),
    ([*HELLO, "session", 5], Code.MALFORMED),
    ([*HELLO, "session", session_options(b"short")], Code.MALFORMED),
    ([*HELLO, "session", {**session_options(), "session": -1}], Code.MALFORMED),
    ([*HELLO, "session", {**session_options(), "session": 2**63}], Code.MALFORMED),
    ([*HELLO, "session", {**session_options(), "ttl_ms": 1.5}], Code.MALFORMED),
    ([*HELLO, "session", {**session_options(), "name": "x" * 129}], Code.MALFORMED),
    ([*HELLO, "session", {**session_options(), "name": b"x"}], Code.MALFORMED),
    ([*HELLO, "session", {**session_options(), "origin": ["web1", 1]}], Code.MALFORMED),
    ([*HELLO, "session", {**session_options(), "origin": {"host": "web1"}}], Code.MALFORMED),
    (["raftcoord"], Code.MALFORMED),
    (["zookeeper", PROTOCOL_VERSION, "session", {}], Code.MALFORMED),
    ([], Code.MALFORMED),
    ({"raftcoord": 1}, Code.MALFORMED),
    (17, Code.MALFORMED),
    (None, Code.MALFORMED),
]


async def test_malformed_hello_is_rejected_and_connection_closed(server: ReplicaServer) -> None:
    for count, (message, code) in enumerate(BAD_HELLOS, 1):
        client = await RawClient.connect(server)
        answer = await client.ask(message)
        assert answer[:3] == [MAGIC, PROTOCOL_VERSION, code], message
        assert isinstance(answer[3], str)
        assert await client.rest() == []
        assert sum(server.metrics.rejected.values()) == count
    assert server.counts()["sessions"] == 0


async def test_request_before_hello_response_closes_connection(server: ReplicaServer) -> None:
    client = await RawClient.connect(server)
    client.send([*HELLO, "session", session_options()])
    client.send([1, 0, variable.Set(NAME, VALUE)])
    assert await client.rest() == []
    assert server.metrics.rejected == {"early": 1}


async def test_hello_during_shutdown_returns_shutting_down(server: ReplicaServer) -> None:
    client = await RawClient.connect(server)
    observer = await RawClient.observer(server)
    server.frontend.set_phase(Phase.STOPPING)
    answer = await client.hello("session", session_options())
    assert answer[2] == Code.SHUTTING_DOWN
    assert await client.rest() == []
    await server.stop()
    assert await observer.rest() == []


async def test_hello_to_non_leader_returns_not_leader(server: ReplicaServer) -> None:
    server.frontend.serve(TurnEvents(leadership_lost=True))
    client, answer = await greeted(server)
    assert answer[:3] == [MAGIC, PROTOCOL_VERSION, Code.NOT_LEADER]
    assert await client.rest() == []
