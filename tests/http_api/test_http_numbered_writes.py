"""Numbered writes, and the other writes that a gateway relays into a caller's session."""

from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from raftcoord import LocalCluster
from raftcoord.http_api.leases import parse_once
from tests.support.gateway_process import GatewayProcess

pytestmark = pytest.mark.slow

LOST = (410, "session_lost", "unknown")


@pytest.fixture
def session(gateway):
    opened = gateway.ok("session/open", {"holder": "shop"})
    assert opened["ttl_ms"] == 60_000
    return opened["session"]


@pytest.mark.parametrize(
    ("route", "body"),
    [
        ("variable/set", {"value": 1}),
        ("variable/compare-and-set", {"value": 1, "expected_revision": 0}),
        ("variable/add", {}),
        ("queue/put", {"value": 1, "deduplication_key": "k"}),
        ("topic/publish", {"value": 1}),
        ("rate-limit/acquire", {"limit": 1, "per_ms": 60_000}),
    ],
)
def test_retry_at_another_gateway_gets_the_stored_response(
    gateway, second_gateway, session, name, route, body
):
    body = {**body, "name": name}
    first = gateway.ok(route, {**body, "once": f"{session}.1.0"})
    assert second_gateway.ok(route, {**body, "once": f"{session}.1.0"}) == first
    assert gateway.post(route, {**body, "once": f"{session}.2.0"}).body != first


def test_numbered_writes_apply_in_any_order_until_acknowledged(gateway, session, name):
    def add(numbers):
        return gateway.post("transaction", {"add": [{"name": name}], "once": f"{session}.{numbers}"})

    assert [add(each).body["add"][0]["value"] for each in ("3.0", "1.0", "3.1", "4.3")] == [1, 2, 1, 3]
    assert [add(late).error for late in ("1.0", "2.0", "3.0")] == [LOST] * 3
    assert gateway.ok("variable/get", {"name": name})["value"] == 3


def test_cancellation_of_a_numbered_write_tells_whether_it_applied(gateway, session, name):
    def put(sequence):
        return {"name": name, "value": sequence, "once": f"{session}.{sequence}.0"}

    def cancel(sequence, numbers):
        body = {"route": "queue/put", "request": put(sequence), "once": f"{session}.{numbers}"}
        return gateway.post("wait/cancel", body)

    gateway.ok("queue/put", put(1))
    assert [cancel(1, "2.0").body["cancelled"], cancel(3, "4.0").body["cancelled"]] == [False, True]
    assert gateway.post("queue/put", put(3)).status == 409
    assert gateway.ok("queue/size", {"name": name})["size"] == 1
    assert cancel(1, "5.4").error == LOST


def test_invalid_uses_of_once_are_refused(gateway, session, name):
    lease, once = gateway.ok("lock/acquire", {"name": name})["lease"], f"{session}.1.0"
    put = {"name": name, "value": 1}
    for route, body, key in [
        *(("queue/put", {**put, "once": session + end}, None) for end in ("", ".1", ".1.1", ".0.-1", ".a.0")),
        ("queue/put", {**put, "once": f"{session}.{2**62 + 1}.0"}, None),
        ("queue/put", {**put, "once": f"{lease}.9.8"}, None),
        ("queue/put", {**put, "once": once}, "key"),
        ("queue/put", {**put, "once": once, "wait_ms": 1}, None),
        ("transaction", {"put": [{**put, "once": once}]}, None),
        ("transaction", {"put": [put], "lease": lease, "once": once}, None),
        ("wait/cancel", {"route": "queue/put", "request": {**put, "once": once}}, "key"),
        ("wait/cancel", {"route": "queue/put", "request": {**put, "once": once}}, None),
        ("wait/cancel", {"route": "queue/put", "request": {**put, "once": once}, "once": once}, None),
        ("wait/cancel", {"route": "queue/put", "request": put, "once": once}, None),
        ("wait/cancel", {"route": "queue/put", "request": put, "once": once}, "key"),
        ("queue/claim", {"name": name, "once": once}, None),
        ("lease/release", {"lease": session}, None),
    ]:
        assert gateway.post(route, body, key=key).error == (400, "bad_request", "no"), (route, body)
    assert gateway.ok("queue/size", {"name": name})["size"] == 0


@pytest.mark.parametrize("change", [{"cluster": "other"}, {"nonce": bytes(16)}, {"session": 2**60}])
def test_write_in_an_unknown_session_has_no_effect(gateway, session, name, change):
    other = msgspec.structs.replace(parse_once(f"{session}.1.0")[0], **change)
    assert gateway.post("variable/add", {"name": name, "once": f"{other.text}.1.0"}).error == LOST
    assert gateway.ok("variable/get", {"name": name})["revision"] == 0


def test_numbered_writes_count_exactly_through_a_failover_in_one_session():
    with LocalCluster(3) as cluster, GatewayProcess(cluster.address) as gateway:
        session, leader = gateway.ok("session/open", {})["session"], cluster.leader()

        def add(sequence):
            if sequence == 40:
                cluster.kill(leader)
            return gateway.ok("variable/add", {"name": "count", "once": f"{session}.{sequence}.0"})["value"]

        with ThreadPoolExecutor(8) as threads:
            values = list(threads.map(add, range(1, 101)))
        assert sorted(values) == list(range(1, 101))
        assert gateway.ok("variable/add", {"name": "count", "once": f"{session}.1.0"})["value"] == values[0]


@pytest.mark.parametrize(("holder", "shown"), [("w" * 253, "w" * 128), ("x" + "é" * 100, "x" + "é" * 63)])
def test_long_holder_is_truncated(gateway, name, holder, shown):
    gateway.ok("session/open", {"holder": holder})
    gateway.ok("lock/acquire", {"name": name, "holder": holder})
    assert gateway.ok("lock/holders", {"name": name})["holders"] == [shown]


@pytest.fixture(scope="module")
def small_sessions(tmp_path_factory):
    """A cluster whose sessions store only 5 responses."""
    directory = tmp_path_factory.mktemp("site")
    (directory / "sitecustomize.py").write_text(
        "import raftcoord.machine.session as session\nsession.OPEN_SEQUENCES_MAX = 5\n"
    )
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(directory), prepend=":")
        cluster = LocalCluster(1)
    with cluster:
        yield cluster


def test_full_lease_is_refused_with_429_and_held_until_released(small_sessions, name):
    with GatewayProcess(small_sessions.address) as gateway:
        lease = {"lease": gateway.ok("lock/acquire", {"name": name})["lease"]}
        replies = [gateway.post("transaction", {**lease, "add": [{"name": name}]}) for _ in range(5)]
        assert [reply.status for reply in replies[:4]] == [200] * 4
        assert replies[4].error == (429, "limit_reached", "no")
        assert replies[4].body["message"].startswith("this lease has had its 100,000 transactions")
        assert gateway.post("lock/acquire", {"name": name}).error == (409, "held", "no")
        gateway.ok("lease/release", lease)
        gateway.ok("lock/acquire", {"name": name})


def test_full_session_takes_writes_again_after_an_acknowledgement(small_sessions, name):
    with GatewayProcess(small_sessions.address) as gateway:
        session = gateway.ok("session/open", {})["session"]
        replies = [
            gateway.post("variable/add", {"name": name, "once": f"{session}.{n}.0"}) for n in range(1, 7)
        ]
        assert replies[5].error == (429, "limit_reached", "no")
        assert gateway.ok("variable/add", {"name": name, "once": f"{session}.6.5"})["value"] == 6
