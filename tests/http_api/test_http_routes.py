"""Every route, with HTTP and Python clients on the same objects."""

import datetime
import uuid

import jsonschema
import pytest

from raftcoord import Client as PythonClient
from raftcoord import Lock, Pub, Queue, RateLimit, RWLock, Semaphore, Variable
from raftcoord.http_api import json_values
from raftcoord.http_api.routes import ROUTES
from raftcoord.protocol.values import pack_value
from tests.support.gateway_process import GatewayProcess
from tests.support.old_cluster import cluster_at
from tests.support.waiting import eventually


def test_http_get_preserves_nan_infinity_and_colliding_keys(gateway, client, name):
    variable = Variable(name, client)
    for stored, expected in (
        (float("inf"), "Infinity"),
        ({"a": [float("nan"), -float("inf"), 1.5, None]}, {"a": ["NaN", "-Infinity", 1.5, None]}),
        ({1: "a", "1": "b"}, {"entries": [[1, "a"], ["1", "b"]]}),
    ):
        variable.set(stored)
        assert gateway.ok("variable/get", {"name": name})["value"] == expected


def test_gateway_caches_json_conversion_until_evicted(monkeypatch):
    monkeypatch.setattr(json_values, "CACHE_BYTES_MAX", 5000)
    convert = json_values.JsonValues().convert
    first, second, third = (pack_value([letter * 1000]) for letter in "abc")
    texts = [convert(blob) for blob in (first, second, first, third)]
    assert convert(bytes(bytearray(first))) is texts[0]
    assert convert(second) is not texts[1]


def test_http_variable_routes_set_get_delete_and_expire(gateway, client, name):
    assert gateway.ok("variable/get", {"name": name}) == {"value": None, "revision": 0}
    value = {"list": [1, 2.0, None, True], "text": "é"}
    revision = gateway.ok("variable/set", {"name": name, "value": value})["revision"]
    assert repr(Variable(name, client).get()) == repr(value)
    assert gateway.ok("variable/get", {"name": name}) == {"value": value, "revision": revision}
    stale = gateway.post("variable/delete", {"name": name, "expected_revision": revision - 1})
    assert (stale.error, stale.body["revision"]) == ((409, "conflict", "no"), revision)
    assert gateway.ok("variable/delete", {"name": name, "expected_revision": revision}) == {"deleted": True}
    assert gateway.ok("variable/delete", {"name": name}) == {"deleted": False}
    gateway.ok("variable/set", {"name": name, "value": 1, "ttl_ms": 1})
    assert eventually(lambda: gateway.ok("variable/get", {"name": name})["revision"] == 0)


def test_http_compare_and_set_requires_matching_revision_or_value(gateway, name):
    def swap(value, **expected):
        return gateway.post("variable/compare-and-set", {"name": name, "value": value, **expected})

    revision = swap(None, expected_revision=0).body["revision"]
    assert swap("b", expected_revision=0).body["revision"] == revision
    assert swap("b", expected_value="a").error == (409, "conflict", "no")
    revision = swap("b", expected_value=None).body["revision"]
    assert swap("c", expected_revision=revision).status == 200
    assert (
        swap("d").error
        == swap("d", expected_revision=0, expected_value=1).error
        == (400, "bad_request", "no")
    )
    assert gateway.ok("variable/get", {"name": name})["value"] == "c"


def test_http_add_increments_and_rejects_overflow_and_wrong_type(gateway, client, name):
    Variable(name, client).add(5)
    assert gateway.ok("variable/add", {"name": name})["value"] == 6
    assert gateway.post("variable/add", {"name": name, "delta": 2**63 - 1}).error == (409, "overflow", "no")
    assert gateway.ok("variable/add", {"name": name, "delta": -0.5})["value"] == 5.5
    Variable(name, client).set("text")
    assert gateway.post("variable/add", {"name": name}).error == (409, "wrong_type", "no")


def test_http_get_converts_python_only_types_to_json(gateway, client, name):
    Variable(name, client).set({1: (b"\xff", datetime.date(2030, 1, 2), {2, 1}, float("nan"))})
    expected = {"1": [{"base64": "/w=="}, "2030-01-02", [1, 2], "NaN"]}
    assert gateway.ok("variable/get", {"name": name})["value"] == expected


def test_gateway_reads_whole_floats_as_integers_except_in_values(gateway, client, name):
    body = {
        "conditions": [{"name": name, "revision": 0.0}],
        "set": [{"name": name, "value": [3.0], "ttl_ms": 6e5}],
    }
    gateway.ok("transaction", body)
    assert repr(Variable(name, client).get()) == "[3.0]"
    for ttl_ms in (0.5, "1", True):
        assert gateway.post("variable/set", {"name": name, "value": 1, "ttl_ms": ttl_ms}).status == 400


def test_http_namespace_parameter_matches_python_client_namespace(gateway, cluster, name):
    with PythonClient(cluster.address, namespace="shop/é", set_as_default=False) as shop:
        Variable(f"{name}/a", shop).set(1)
    assert gateway.ok("variable/get?namespace=shop/%C3%A9", {"name": f"{name}/a"})["value"] == 1
    assert gateway.ok("variable/get", {"name": f"{name}/a"})["value"] is None
    [listed] = gateway.ok("prefix/list?namespace=shop/%C3%A9", {"prefix": f"{name}/"})["variables"]
    assert listed["name"] == f"{name}/a"


def test_http_variable_watch_long_polls_until_change(gateway, client, name):
    for wait_ms in (0, 20):
        reply = gateway.post("variable/watch", {"name": name, "revision": 0, "wait_ms": wait_ms})
        assert reply.error == (409, "unchanged", "no")
    watch = gateway.send("variable/watch", {"name": name, "revision": 0, "wait_ms": 50_000})
    gateway.await_requests(1)
    Variable(name, client).set("x" * 100_000)  # too large for a stored response
    changed = watch.reply().body
    assert changed["value"] == "x" * 100_000
    Variable(name, client).delete()
    deleted = gateway.ok("variable/watch", {"name": name, "revision": changed["revision"]})
    assert deleted == {"value": None, "revision": 0}


def test_http_prefix_list_paginates_and_watch_reports_changes(gateway, client, name):
    prefix = f"{name}/"
    for key in "abc":
        Variable(prefix + key, client).set(key)
    first = gateway.ok("prefix/list", {"prefix": prefix, "count": 2})
    last = gateway.ok("prefix/list", {"prefix": prefix, "after": first["next_after"]})
    assert [each["value"] for each in first["variables"] + last["variables"]] == ["a", "b", "c"]
    assert last["next_after"] is None
    quiet = gateway.ok("prefix/watch", {"prefix": prefix, "revision": first["revision"], "wait_ms": 20})
    assert quiet["changes"] == []
    watch = gateway.send("prefix/watch", {"prefix": prefix, "revision": quiet["revision"], "wait_ms": 50_000})
    gateway.await_requests(1)
    Variable(prefix + "b", client).delete()
    assert watch.reply().body["changes"] == [{"name": prefix + "b", "value": None, "revision": 0}]


@pytest.mark.slow
def test_http_prefix_watch_reports_revision_too_old(gateway, name):
    revision = gateway.ok("prefix/list", {"prefix": f"{name}/"})["revision"]
    for _ in range(10_000 // 64 + 1):
        gateway.ok("transaction", {"set": [{"name": f"busy/{index}", "value": 0} for index in range(64)]})
    reply = gateway.post("prefix/watch", {"prefix": f"{name}/", "revision": revision})
    assert reply.error == (409, "revision_too_old", "no")


def test_http_put_honors_priority_delay_headers_and_deduplication(gateway, client, name):
    item = {"name": name, "value": "once", "deduplication_key": "k", "deduplication_window_ms": 60_000}
    assert gateway.ok("queue/put", item) == {"enqueued": True}
    gateway.ok("queue/put", {"name": name, "value": "urgent", "priority": 9, "headers": {"trace": "7"}})
    gateway.ok("queue/put", {"name": name, "value": "later", "delay_ms": 600_000})
    assert 0 < next(Queue(name, client=client).items(delayed=True)).due_in_s <= 600
    assert gateway.ok("queue/size", {"name": name}) == {"size": 3}
    claim = gateway.ok("queue/claim", {"name": name})
    assert (claim["value"], claim["headers"], claim["deliveries"]) == ("urgent", {"trace": "7"}, 1)
    assert Queue(name, client=client).get() == "once"
    assert gateway.ok("queue/put", item) == {"enqueued": False}
    assert gateway.post("queue/claim", {"name": name}).error == (409, "empty", "no")


@pytest.mark.parametrize("key", [None, "key"])
def test_http_put_waits_for_space_in_full_queue(gateway, client, name, key):
    queue = Queue(name, client=client, maxsize=1)
    queue.put(1)
    for wait_ms in (0, 20):
        reply = gateway.post("queue/put", {"name": name, "value": "refused", "wait_ms": wait_ms}, key=key)
        assert reply.error == (409, "full", "no")
    put = gateway.send("queue/put", {"name": name, "value": 2, "wait_ms": 50_000}, key=key)
    gateway.await_requests(1)
    assert queue.get() == 1
    assert put.reply().body == {"enqueued": True}
    assert (queue.get(), queue.qsize()) == (2, 0)


def test_http_nack_redelivers_and_ack_removes_claimed_item(gateway, client, name):
    waiting = gateway.send("queue/claim", {"name": name, "wait_ms": 50_000})
    gateway.await_requests(1)
    Queue(name, client=client).put("job")
    first = {"lease": waiting.reply().body["lease"]}
    assert gateway.ok("lease/renew", first)["valid_ms"] >= 30_000
    assert gateway.post("lease/release", first).error == (400, "bad_request", "no")
    for _ in range(2):
        gateway.ok("claim/nack", {**first, "delay_ms": 0})
    assert gateway.post("claim/ack", first).error == (410, "lease_lost", "no")
    claim = gateway.ok("queue/claim", {"name": name})
    assert (claim["value"], claim["deliveries"]) == ("job", 2)
    second = {"lease": claim["lease"]}
    for _ in range(2):
        gateway.ok("claim/ack", second)
    for route in ("lease/renew", "claim/nack"):
        assert gateway.post(route, second).error == (410, "lease_lost", "no")
    assert gateway.post("queue/claim", {"name": name, "wait_ms": 20}).error == (409, "empty", "no")


def test_http_claim_includes_reason_of_last_nack(gateway, client, name):
    Queue(name, client=client).put("job")
    first = gateway.ok("queue/claim", {"name": name, "holder": "go worker"})
    assert "last_failure" not in first
    gateway.ok("claim/nack", {"lease": first["lease"], "delay_ms": 0, "reason": "é" * 5000})
    failure = gateway.ok("queue/claim", {"name": name})["last_failure"]
    assert failure.pop("ago_ms") >= 0
    texts = {"error_type": "", "message": "é" * 510 + "…", "details": ""}
    assert failure == {"cause": "nack", "worker": "go worker", **texts}


def test_http_lock_and_python_lock_exclude_each_other(gateway, client, name):
    lock = Lock(name, client)
    grant = gateway.ok("lock/acquire", {"name": name, "holder": "go worker"})
    lease = {"lease": grant["lease"]}
    assert lock.holder()[1] == "go worker"
    assert not lock.acquire(blocking=False)
    assert gateway.post("claim/ack", lease).error == (400, "bad_request", "no")
    gateway.ok("lease/renew", lease)
    gateway.ok("lease/release", lease)
    assert gateway.post("lease/renew", lease).error == (410, "lease_lost", "no")
    assert gateway.post("lease/release", lease).error == (410, "lease_lost", "unknown")
    with lock:
        assert lock.fence > grant["fencing_token"]
        for wait_ms in (0, 20):
            assert gateway.post("lock/acquire", {"name": name, "wait_ms": wait_ms}).error == (
                409,
                "held",
                "no",
            )
        assert lock.waiters() == []


def test_http_shared_lock_admits_readers_and_excludes_writer(gateway, client, name):
    with RWLock(name, client).read():
        gateway.ok("lock/acquire", {"name": name, "shared": True})
        assert gateway.post("lock/acquire", {"name": name}).error == (409, "held", "no")


def test_http_semaphore_enforces_max_leases_shared_with_python(gateway, client, name):
    body = {"name": name, "max_leases": 2}
    with Semaphore(2, name, client=client):
        lease = gateway.ok("semaphore/acquire", body)["lease"]
        assert gateway.post("semaphore/acquire", body).error == (409, "held", "no")
        assert gateway.post("semaphore/acquire", {**body, "max_leases": 3}).error == (409, "conflict", "no")
        gateway.ok("lease/release", {"lease": lease})
        gateway.ok("semaphore/acquire", body)


def test_http_transaction_applies_all_changes_or_none(gateway, client, name):
    Variable(f"{name}/old", client).set(1)
    changes = {
        "set": [{"name": name, "value": "done"}],
        "add": [{"name": f"{name}/count", "delta": 2}],
        "delete": [{"name": f"{name}/old"}],
        "put": [{"name": name, "value": 1}, {"name": name, "value": 2}],
        "publish": [{"name": name, "value": "news"}],
    }
    refused = gateway.post("transaction", {"conditions": [{"name": f"{name}/old", "revision": 0}], **changes})
    assert refused.error == (409, "conflict", "no")
    assert refused.body["message"].startswith("conditions[0]: ")
    result = gateway.ok("transaction", {"conditions": [{"name": name, "revision": 0}], **changes})
    assert result["set"] == [{"revision": gateway.ok("variable/get", {"name": name})["revision"]}]
    assert (result["add"][0]["value"], result["delete"]) == (2, [{"deleted": True}])
    assert result["publish"] == [{"offset": gateway.ok("topic/status", {"name": name})["first_offset"]}]
    assert Queue(name, client=client).qsize() == len(result["put"]) == 2
    refused = gateway.post("transaction", {"put": changes["put"], "add": [{"name": name}]})
    assert (refused.error, refused.body["message"][:8]) == ((409, "wrong_type", "no"), "add[0]: ")
    assert Queue(name, client=client).qsize() == 2


def test_http_transaction_acks_claim_atomically_with_writes(gateway, client, name):
    Queue(name, client=client).put("job")
    body = {"lease": gateway.ok("queue/claim", {"name": name})["lease"], "ack": True, "add": [{"name": name}]}
    refused = gateway.post("transaction", {**body, "conditions": [{"name": name, "revision": 1}]})
    assert (refused.error, refused.body["message"][:13]) == ((409, "conflict", "no"), "conditions[0]")
    assert gateway.ok("transaction", body, key="k") == gateway.ok("transaction", body, key="k")
    assert gateway.post("transaction", body).error == (410, "lease_lost", "no")
    assert Variable(name, client).get() == 1


def test_http_topic_read_long_polls_and_reports_missed_messages(gateway, client, name):
    assert gateway.ok("topic/read", {"name": name, "wait_ms": 20}) == {
        "messages": [],
        "next_offset": 0,
        "missed": 0,
    }
    reading = gateway.send("topic/read", {"name": name, "wait_ms": 50_000})
    gateway.await_requests(1)
    Pub(name, client).put("first")
    first = reading.reply().body
    assert first["messages"] == ["first"]
    for value in "abc":
        offset = gateway.ok("topic/publish", {"name": name, "value": value, "retention_count": 2})["offset"]
    rest = gateway.ok("topic/read", {"name": name, "offset": first["next_offset"]})
    assert rest == {"messages": ["b", "c"], "next_offset": offset + 1, "missed": 1}
    assert gateway.ok("topic/status", {"name": name}) == {
        "first_offset": offset - 1,
        "next_offset": offset + 1,
    }


def test_http_rate_limit_returns_429_with_retry_after(gateway, client, name):
    body = {"name": name, "limit": 2, "per_ms": 3_600_000}
    RateLimit(name, 2, "1h", client=client).acquire()
    gateway.ok("rate-limit/acquire", body)
    for wait_ms in (0, 50_000):
        refused = gateway.post("rate-limit/acquire", {**body, "wait_ms": wait_ms})
        assert refused.error == (429, "rate_limited", "no")
        assert 0 <= int(refused.headers["Retry-After"]) * 1000 - refused.body["retry_after_ms"] < 1000
    for _ in range(3):
        gateway.ok(
            "rate-limit/acquire", {"name": f"{name}/fast", "limit": 1, "per_ms": 50, "wait_ms": 50_000}
        )


def test_http_rate_limit_has_a_bucket_for_each_period(gateway, name):
    hourly = {"name": name, "limit": 1, "per_ms": 3_600_000}
    for extra_ms in range(8):
        gateway.ok("rate-limit/acquire", {**hourly, "per_ms": 3_600_000 + extra_ms})
    assert gateway.post("rate-limit/acquire", hourly).error == (429, "rate_limited", "no")
    refused = gateway.post("rate-limit/acquire", {**hourly, "per_ms": 1000})
    assert refused.error == (409, "conflict", "no")
    assert "8 other periods" in refused.body["message"]


def test_http_rate_limit_has_one_bucket_at_cluster_version_9(tmp_path, name):
    body = {"name": name, "limit": 3, "per_ms": 3_600_000}
    with cluster_at(9, tmp_path) as address, GatewayProcess(address) as gateway:
        session = gateway.ok("session/open", {})["session"]
        gateway.ok("rate-limit/acquire", body)
        gateway.ok("rate-limit/acquire", {**body, "once": f"{session}.1.0"})
        assert gateway.post("rate-limit/acquire", body, key=name).status == 200
        refused = gateway.post("rate-limit/acquire", {**body, "per_ms": 7_200_000})
        assert refused.error == (429, "rate_limited", "no")


@pytest.mark.parametrize("route", ROUTES, ids=lambda route: route.path)
def test_openapi_example_of_each_route_works_and_matches_schema(cluster, gateway, route):
    document = gateway.get("/openapi.json").body
    operation = document["paths"][f"/v1/{route.path}"]["post"]
    request = operation["requestBody"]["content"]["application/json"]
    jsonschema.validate(request["example"], {**request["schema"], "components": document["components"]})
    namespace = str(uuid.uuid4())
    query, example = f"?namespace={namespace}", request["example"]
    if route.path in ("claim/reject", "queue/skip", "queue/requeue-group"):
        with PythonClient(cluster.address, namespace=namespace):
            Queue("jobs").configure(dead_letter="failed")
    gateway.ok(f"queue/put{query}", {"name": "jobs", "value": 1})
    revision = gateway.ok(f"variable/set{query}", {"name": "config/mode", "value": 1})["revision"]
    if route.path == "prefix/watch":
        example["revision"] = revision - 1
    if "lease" in example:
        assert gateway.post(route.path, example).status in (400, 410)
        granting = "queue/claim" if route.path.startswith("claim/") else "lock/acquire"
        example["lease"] = gateway.ok(granting + query, {"name": "jobs"})["lease"]
    schema = operation["responses"]["200"]["content"]["application/json"]["schema"]
    jsonschema.validate(
        gateway.ok(route.path + query, example, key="key" if route.path == "wait/cancel" else None),
        {**schema, "components": document["components"]},
    )


def test_http_claim_return_keeps_queue_position_and_delivery_count(gateway, second_gateway, client, name):
    queue = Queue(name, deliveries_max=1, dead_letter=False)
    queue.put_many(["first", "second"])
    for _ in range(2):
        claim = gateway.ok("queue/claim", {"name": name})
        assert (claim["value"], claim["deliveries"]) == ("first", 1)
        for each in (gateway, second_gateway):  # a retry gets the same response
            each.ok("claim/return", {"lease": claim["lease"]})
        assert gateway.post("claim/ack", {"lease": claim["lease"]}).error[1] == "lease_lost"
    assert queue.qsize() == 2


@pytest.mark.parametrize("route", ["topic/publish", "transaction"])
def test_http_keep_retention_sets_limits_only_for_new_topic(gateway, client, name, route):
    def publish(value, **options):
        body = {"name": name, "value": value, **options}
        gateway.ok(route, {"publish": [body]} if route == "transaction" else body)
        return gateway.ok("topic/read", {"name": name})["messages"]

    assert publish(1, keep_retention=True, retention_count=1) == [1]
    assert publish(2, keep_retention=True) == [2]
    Pub(name, retention_count=3).put_many([3, 4])
    assert publish(5, keep_retention=True, retention_count=1) == [3, 4, 5]
    assert publish(6, retention_count=1) == [6]
    assert publish(7, retention_count=None, retention_age_ms=3_600_000) == [7]
    assert publish(8, retention_count=2) == [7, 8]


@pytest.mark.parametrize("route", ["topic/publish", "transaction"])
def test_http_publish_keeps_omitted_retention_limits(gateway, client, name, route):
    def retained_after_publish(**limits):
        body = {"name": name, "value": "http", **limits}
        gateway.ok(route, {"publish": [body]} if route == "transaction" else body)
        status = gateway.ok("topic/status", {"name": name})
        return status["next_offset"] - status["first_offset"]

    for _ in range(2):
        Pub(name, retention_count=12_002).put_many(range(6_000))
    assert retained_after_publish() == 12_001
    assert retained_after_publish(retention_age_ms=3_600_000) == 12_002
    assert retained_after_publish(retention_bytes=2**26) == 12_002
    assert retained_after_publish(retention_count=10_000) == 10_000


@pytest.mark.parametrize("route", ["queue/configure", "queue/put"])
def test_http_cannot_set_a_delivery_limit_that_drops_jobs(gateway, name, route):
    body = {"name": name, "deliveries_max": 1} | (
        {"value": 1} if route == "queue/put" else {"group_limit": 1}
    )
    reply = gateway.post(route, body)
    assert (reply.error, "deliveries_max" in reply.body["message"]) == ((400, "bad_request", "no"), True)


@pytest.mark.parametrize("route", ["variable/add", "transaction"])
def test_http_add_keeps_a_variable_ephemeral(gateway, name, route):
    body = {"name": name}
    lease = gateway.ok("variable/set-ephemeral", {**body, "value": 1})["lease"]
    gateway.ok(route, {"add": [body]} if route == "transaction" else body)
    assert gateway.ok("variable/get", body)["value"] == 2
    gateway.ok("lease/release", {"lease": lease})
    assert eventually(lambda: gateway.ok("variable/get", body)["revision"] == 0)
