"""Snooze, reject and the writes to one group over HTTP."""

import pytest

from raftcoord import Admin, Client, LocalCluster, Queue
from tests.support.gateway_process import GatewayProcess
from tests.support.old_cluster import cluster_at

HOUR_MS = 3_600_000
LONG = {"ttl_ms": 600_000}
GROUP_ROUTES = ("queue/skip", "queue/clear-group", "queue/requeue-group")
CONFLICT = 409, "conflict", "no"


@pytest.fixture
def call(gateway, name):
    """Call a route under `queue/` for the test's queue."""
    return lambda route, **fields: gateway.ok(f"queue/{route}", {"name": name, **fields})


@pytest.fixture
def jobs(client, name):
    queue = Queue(name)
    queue.configure(dead_letter=f"{name}-dead")
    return queue


def test_http_snooze_costs_no_delivery_and_holds_the_group(gateway, second_gateway, call, jobs):
    jobs.configure(deliveries_max=1)
    jobs.put_many([1, 2], group="anna")
    for delay_ms in (0, 0, HOUR_MS):
        claim = call("claim", **LONG)
        assert (claim["value"], claim["deliveries"]) == (1, 1)
        for each in (gateway, second_gateway):  # a retry gets the same response
            each.ok("claim/snooze", {"lease": claim["lease"], "delay_ms": delay_ms})
        assert gateway.post("claim/ack", {"lease": claim["lease"]}).error[1] == "lease_lost"
    status = call("status")
    assert [status["ready"], status["delayed"], status["parked"]] == [0, 1, 1]


def test_http_snooze_beyond_the_ttl_keeps_the_claim_for_a_shorter_one(gateway, call, jobs):
    jobs.put(1, ttl="30m")
    lease = call("claim", **LONG)["lease"]
    refused = gateway.post("claim/snooze", {"lease": lease, "delay_ms": HOUR_MS})
    assert (refused.error, "expires in" in refused.body["message"]) == (CONFLICT, True)
    gateway.ok("lease/renew", {"lease": lease})
    gateway.ok("claim/snooze", {"lease": lease, "delay_ms": 60_000})
    assert call("status")["delayed"] == 1


def test_http_reject_needs_a_dead_letter_queue(gateway, second_gateway, call, client, name):
    call("put", value=1)
    body = {"lease": call("claim", **LONG)["lease"], "reason": "gone"}
    refused = gateway.post("claim/reject", body)
    assert (refused.error, "--dead-letters" in refused.body["message"]) == (CONFLICT, True)
    Queue(name).configure(dead_letter=f"{name}-dead")
    for each in (gateway, second_gateway):
        each.ok("claim/reject", body, key="again")
    (letter,) = Queue(f"{name}-dead").items()
    assert (letter.last_failure.cause, letter.last_failure.message) == ("rejected", "gone")


def test_http_skip_is_safe_to_repeat_with_a_blocker_id_or_a_key(gateway, call, jobs, name):
    jobs.put_many([1, 2, 3], group="anna")
    assert call("skip", group="anna") == {"skipped": False}
    gateway.ok("claim/snooze", {"lease": call("claim", **LONG)["lease"], "delay_ms": HOUR_MS})
    blocker_id = call("groups")["groups"][0]["blocker_id"]
    assert call("skip", group="anna", blocker_id=blocker_id) == {"skipped": True}
    hung = call("claim", **LONG)
    assert call("skip", group="anna", blocker_id=blocker_id) == {"skipped": False}
    assert gateway.ok("queue/skip", {"name": name, "group": "anna"}, key=name) == {"skipped": True}
    assert gateway.post("claim/ack", {"lease": hung["lease"]}).error[1] == "lease_lost"
    running = call("claim", **LONG)
    assert gateway.ok("queue/skip", {"name": name, "group": "anna"}, key=name) == {"skipped": True}
    gateway.ok("claim/ack", {"lease": running["lease"]})
    assert [(item.value, item.last_failure.cause) for item in jobs.dead_letters().items()] == [
        (1, "skipped"),
        (2, "skipped"),
    ]


def test_http_skip_without_a_dead_letter_queue_drops_only_on_request(gateway, call, name):
    call("put", value=1, group="anna")
    call("claim", **LONG)
    for route in ("queue/skip", "queue/requeue-group"):
        assert gateway.post(route, {"name": name, "group": "anna"}).error == CONFLICT
    assert call("skip", group="anna", drop=True) == {"skipped": True}


@pytest.mark.parametrize("has_key", [False, True])
def test_http_clear_group_finishes_a_long_queue_once(gateway, second_gateway, jobs, name, has_key):
    jobs.put_many(range(1500))
    jobs.put_many(range(2500), group="anna")
    body, key = {"name": name, "group": "anna"}, name if has_key else None
    assert gateway.ok("queue/clear-group", body, key=key) == {"cleared": 2500}
    jobs.put("later", group="anna")
    assert second_gateway.ok("queue/clear-group", body, key=key) == {"cleared": 2500 if has_key else 1}
    assert jobs.qsize() == 1500 + has_key


def test_http_items_of_one_group_span_pages(call, jobs):
    jobs.put_many(["x", "y"])
    jobs.put_many([1, 2, 3], group="anna")
    pages = [call("items", group="anna", count=2)]
    while pages[-1]["next_after"]:
        pages.append(call("items", group="anna", count=2, after=pages[-1]["next_after"]))
    assert [[item["value"] for item in page["items"]] for page in pages] == [[1, 2], [3]]


def dead_letter(queue, value, group):
    queue.put(value, group=group)
    queue.claim(0).nack(delay="1h")
    assert queue.skip(group)


def test_http_requeue_group_takes_one_group_and_reports_a_partial_move(gateway, call, jobs, name):
    jobs.dead_letters().put_many(range(1500))
    for value, group in enumerate(["anna", "ben", "anna"]):
        dead_letter(jobs, value, group)
    jobs.configure(maxsize=1)
    body = {"name": name, "group": "anna"}
    partial = gateway.post("queue/requeue-group", body, key=name)
    assert (partial.error, "changed 1 of" in partial.body["message"]) == ((409, "full", "unknown"), True)
    assert gateway.post("queue/requeue-group", body).error == (409, "full", "no")
    with jobs.claim(0) as claim:
        assert claim.value == 0
    assert call("requeue-group", group="anna") == {"requeued": 1}
    assert (call("claim")["value"], jobs.dead_letters().qsize()) == (2, 1501)


@pytest.mark.slow
@pytest.mark.parametrize("prefix", ["*", "shop/"])
def test_http_requeue_group_refuses_a_shared_dead_letter_queue_unless_forced(prefix):
    with LocalCluster(1) as cluster, GatewayProcess(cluster.address) as gateway:
        token = Admin(cluster.address, secret=cluster.secret).add_token("shop", write=[prefix])
        with Client(cluster.address, token=token):
            Queue("shop/mails").configure(dead_letter="shop/failed")
            dead_letter(Queue("shop/refunds", dead_letter="shop/failed"), "refund", "anna")
        body = {"name": "shop/mails", "group": "anna"}
        refused = gateway.post("queue/requeue-group", body, token=token)
        assert (refused.error, "shop/refunds" in refused.body["message"]) == (CONFLICT, True)
        assert gateway.ok("queue/requeue-group", {**body, "force": True}, token=token) == {"requeued": 1}


@pytest.mark.parametrize("group", [{}, {"group": ""}, {"group": None}])
def test_http_missing_group_never_means_all_items(gateway, jobs, name, group):
    jobs.dead_letters().put(1)
    jobs.put(2)
    for route in (*GROUP_ROUTES, *["queue/items"] * len(group)):
        assert gateway.post(route, {"name": name, **group}).error == (400, "bad_request", "no")
    assert (jobs.qsize(), jobs.dead_letters().qsize()) == (1, 1)


@pytest.mark.slow
def test_http_cluster_version_9_names_the_upgrade_and_keeps_the_claim(tmp_path, name):
    with cluster_at(9, tmp_path) as address, GatewayProcess(address) as gateway, Client(address):
        Queue(name, deliveries_max=5, dead_letter="dead").put_many([1, 2], group="anna")
        lease, body = (
            gateway.ok("queue/claim", {"name": name, **LONG})["lease"],
            {"name": name, "group": "anna"},
        )
        calls = [("claim/snooze", {"lease": lease, "delay_ms": 1}), ("claim/reject", {"lease": lease})]
        for route, request in (*calls, *((route, body) for route in GROUP_ROUTES)):
            for key in (None, name):
                reply = gateway.post(route, request, key=key)
                assert reply.error == (409, "upgrade_needed", "no"), route
                assert "`raftcoord upgrade`" in reply.body["message"]
        assert [item["value"] for item in gateway.ok("queue/items", body)["items"]] == [2]
        gateway.ok("claim/ack", {"lease": lease})
