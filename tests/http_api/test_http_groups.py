"""Queue groups over HTTP, also in a cluster whose version has none."""

import pytest

from raftcoord import Queue
from raftcoord.protocol.versions import OLDEST_SERVED_VERSION
from tests.support.gateway_process import GatewayProcess
from tests.support.old_cluster import cluster_at
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
LONG = {"ttl_ms": 600_000}


@pytest.fixture
def call(gateway, name):
    """Call a route under `queue/` for the test's queue."""
    return lambda route, **fields: gateway.ok(f"queue/{route}", {"name": name, **fields})


def test_http_group_is_delivered_in_order_beside_other_groups(gateway, call, client, name):
    call("put", value=1, group="7")
    Queue(name).put(2, group=7)
    puts = [{"name": name, "value": 3, "group": "7"}, {"name": name, "value": 4, "group": "8"}]
    gateway.ok("transaction", {"put": puts})
    call("put", value=5, group="7", delay_ms=HOUR_MS)
    listed = [(item["value"], item["group"], item.get("is_parked")) for item in call("items")["items"]]
    assert listed == [(1, "7", None), (4, "8", None), (5, "7", None), (2, "7", True), (3, "7", True)]
    status = call("status")
    assert [status["ready"], status["delayed"], status["parked"], call("size")["size"]] == [2, 1, 2, 5]

    first, other = call("claim", **LONG), call("claim", **LONG)
    assert [(claim["value"], claim["group"]) for claim in (first, other)] == [(1, "7"), (4, "8")]
    assert [item["group"] for item in call("claimed")["items"]] == ["7", "8"]
    assert gateway.post("queue/claim", {"name": name}).error[1] == "empty"
    gateway.ok("claim/nack", {"lease": first["lease"], "delay_ms": 0})
    for value in (1, 2, 3):
        claim = call("claim", **LONG)
        assert claim["value"] == value
        gateway.ok("claim/ack", {"lease": claim["lease"]})
    assert "parked" not in call("status")


def test_http_configure_changes_only_the_given_limits(gateway, call, name):
    def state():
        status = call("status")
        return [status.get(key) for key in ("ready", "parked", "group_limit", "time_limit_ms")]

    for value in range(4):
        call("put", value=value, group="7")
    assert state() == [1, 3, None, None]
    call("configure", group_limit=2, time_limit_ms=HOUR_MS)
    assert eventually(lambda: state() == [2, 2, 2, HOUR_MS])
    call("configure", time_limit_ms=2 * HOUR_MS)
    assert state() == [2, 2, 2, 2 * HOUR_MS]
    call("configure", group_limit=0)
    assert eventually(lambda: state() == [4, None, 0, 2 * HOUR_MS])
    assert gateway.post("queue/configure", {"name": name}).error == (400, "bad_request", "no")


def test_http_groups_lists_a_blocked_group_first_with_what_unblocks_it(gateway, call):
    assert call("groups") == {"groups": []}
    for group in ("small", "small", "large", "large", "large"):
        call("put", value=group, group=group)
    small, large = {"name": "small", "parked": 1, "active": 1}, {"name": "large", "parked": 2, "active": 1}
    assert call("groups")["groups"] == [large, small]
    claim, _ = call("claim", **LONG), call("claim", **LONG)
    for _ in range(5):
        gateway.ok("claim/nack", {"lease": claim["lease"], "delay_ms": 0})
        claim = call("claim", **LONG)
    (blocked,) = call("groups", count=1)["groups"]
    assert blocked.pop("blocker_id")
    fence = blocked.pop("blocking_claim")["fencing_token"]
    assert (blocked, fence) == (small, claim["fencing_token"])

    call("take-back", fencing_token=fence, delay_ms=HOUR_MS)
    item = call("groups")["groups"][0]["blocking_item"]
    assert (item["last_failure"]["cause"], item["group"], "is_parked" in item) == (
        "taken_back",
        "small",
        False,
    )
    assert call("cancel", id=item["id"]) == {"cancelled": True}
    assert call("groups")["groups"] == [large]


def test_http_forwarded_header_makes_no_group(gateway, call, name):
    call("put", value=1, group="7", headers={"trace": "x"})
    headers = call("claim", **LONG)["headers"]
    call("put", value=2, headers=headers)
    gateway.ok("transaction", {"put": [{"name": name, "value": 3, "headers": headers}]})
    call("put", value=4, headers=headers, group="8")
    claims = [call("claim", **LONG) for _ in range(3)]
    assert [claim.get("group") for claim in claims] == [None, None, "8"]
    assert claims[0]["headers"] == headers


@pytest.mark.parametrize("group", ["", None, 7, "x" * 256])
def test_http_refuses_an_invalid_group(gateway, call, name, group):
    reply = gateway.post("queue/put", {"name": name, "value": 1, "group": group})
    assert (reply.error, call("size")) == ((400, "bad_request", "no"), {"size": 0})


def writes_with_groups(name):
    plain = {"name": name, "value": 1}
    put = {**plain, "group": "7"}
    configure = {"name": name, "group_limit": 2, "time_limit_ms": HOUR_MS}
    return [("queue/put", put), ("transaction", {"put": [plain, put]}), ("queue/configure", configure)]


def test_http_cluster_version_8_refuses_groups_on_every_write_path(tmp_path, name):
    with cluster_at(8, tmp_path) as address, GatewayProcess(address) as gateway:
        session = gateway.ok("session/open", {})["session"]
        lease = gateway.ok("lock/acquire", {"name": name, **LONG})["lease"]
        replies = []
        for number, (route, body) in enumerate(writes_with_groups(name), 1):
            replies += [gateway.post(route, body), gateway.post(route, body, key=name)]
            replies.append(gateway.post(route, {**body, "once": f"{session}.{number}.0"}))
            if extra := {"queue/put": {"wait_ms": 1000}, "transaction": {"lease": lease}}.get(route):
                replies.append(gateway.post(route, {**body, **extra}, key=f"{name}-extra"))
        for reply in replies:
            assert reply.error == (409, "upgrade_needed", "no"), reply.body
            assert "cluster version 9" in reply.body["message"]
            assert "`raftcoord upgrade`" in reply.body["message"]
        assert gateway.ok("queue/groups", {"name": name}) == {"groups": []}
        assert not gateway.ok("queue/status", {"name": name})["exists"]
        gateway.ok("queue/put", {"name": name, "value": 1, "once": f"{session}.9.8"})
        gateway.ok("lease/release", {"lease": lease})


def test_http_gateway_names_the_upgrade_below_the_oldest_served_version(tmp_path, name):
    with cluster_at(OLDEST_SERVED_VERSION - 1, tmp_path) as address, GatewayProcess(address) as gateway:
        for route, body in ("session/open", {}), ("variable/get", {"name": name}), *writes_with_groups(name):
            reply = gateway.post(route, body)
            assert reply.error == (409, "upgrade_needed", "no"), route
            assert "`raftcoord upgrade`" in reply.body["message"]
