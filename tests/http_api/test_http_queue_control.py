"""Inspecting and controlling a queue over HTTP, and what a worker sees after its claim was revoked."""

import pytest

from raftcoord import Queue
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

HOUR_MS = 3_600_000
LONG = {"ttl_ms": 600_000}


@pytest.fixture
def call(gateway, name):
    """Call a route under `queue/` for the test's queue."""
    return lambda route, **fields: gateway.ok(f"queue/{route}", {"name": name, **fields})


def pages(call, route, **fields):
    listed = [call(route, **fields)]
    while listed[-1]["next_after"] is not None:
        listed.append(call(route, **fields, after=listed[-1]["next_after"]))
    return [[item["value"] for item in page["items"]] for page in listed]


def test_http_queue_status_and_claims_show_workers(call):
    counts = {"ready": 0, "delayed": 0, "claimed": 0, "idle_consumers": 0}
    assert call("status") == {"exists": False, **counts, "paused": False, "stalled": False}
    for value in range(6):
        call("put", value=value, delay_ms=HOUR_MS * (value == 5))
    first = call("claim", holder="first", **LONG)
    call("configure", time_limit_ms=HOUR_MS)
    for _ in range(2):
        call("claim", **LONG)

    status = call("status")
    assert [status[key] for key in ("exists", *counts, "time_limit_ms")] == [True, 2, 1, 3, 0, HOUR_MS]
    assert status.keys() >= {"oldest_ready_ms", "oldest_claim_ms", "unfinished_ms"}
    unlimited, limited, _ = call("claimed")["items"]
    assert unlimited.pop("age_ms") >= 0
    content = {"value": 0, "deliveries": 1, "priority": 0, "headers": {}}
    content |= {field: first[field] for field in ("job_id", "enqueued_at_ms")}
    assert unlimited == {"fencing_token": first["fencing_token"], "worker": "first", **content}
    assert 0 < limited["time_left_ms"] <= HOUR_MS
    assert pages(call, "claimed", count=2) == [[0, 1], [2]]
    call("configure", time_limit_ms=0)
    assert "time_limit_ms" not in call("status")


def test_http_items_have_the_ids_that_python_lists(call, client, name):
    call("put", value="later", delay_ms=HOUR_MS)
    Queue(name).put(b"python", key=("not", "text"), ttl="1h")
    call("put", value="urgent", priority=1, headers={"a": "b"}, deduplication_key="k")
    urgent, python, later = items = call("items")["items"]
    assert [item.pop("id") for item in items] == [item.id for item in Queue(name).items()]
    assert [item.pop("job_id") for item in items] == [item.job_id for item in Queue(name).items()]
    assert all(item.pop("enqueued_at_ms") for item in items)
    content = {"value": "urgent", "deliveries": 0, "priority": 1, "headers": {"a": "b"}}
    assert urgent == {**content, "deduplication_key": "k"}
    assert python.keys() - content.keys() == {"expires_in_ms"}
    assert later.keys() - content.keys() == {"due_in_ms"}
    assert pages(call, "items", count=2) == [["urgent", {"base64": "cHl0aG9u"}], ["later"]]
    assert pages(call, "items", delayed=True) == [["later"]]


@pytest.mark.parametrize("field", ["id", "deduplication_key"])
def test_http_cancel_and_reschedule_report_when_it_is_too_late(call, field):
    for value in "abc":
        call("put", value=value, deduplication_key=value)
    a, b, c = ({field: item[field]} for item in call("items")["items"])
    call("claim", **LONG)
    assert call("cancel", **a) == {"cancelled": False}
    assert call("reschedule", **a, delay_ms=0) == {"rescheduled": False}
    assert call("reschedule", **b, delay_ms=HOUR_MS) == {"rescheduled": True}
    assert [call("cancel", **c)["cancelled"] for _ in range(2)] == [True, False]
    assert pages(call, "items") == pages(call, "items", delayed=True) == [["b"]]


@pytest.mark.parametrize("fields", [{}, {"id": "1.0.0.0", "deduplication_key": "k"}, {"id": "1.10.0.0"}])
def test_http_cancel_needs_exactly_one_valid_selector(gateway, name, fields):
    assert gateway.post("queue/cancel", {"name": name, **fields}).error == (400, "bad_request", "no")


def test_http_paused_queue_accepts_puts_and_delivers_after_resume(gateway, call, name):
    assert [call("pause")["changed"] for _ in range(2)] == [True, False]
    call("put", value=1)
    assert gateway.post("queue/claim", {"name": name}).error[1] == "empty"
    assert (call("status")["paused"], call("status")["idle_consumers"]) == (True, 0)
    waiting = gateway.send("queue/claim", {"name": name, "wait_ms": 50_000})
    assert eventually(lambda: call("status")["idle_consumers"] == 1)
    assert call("status")["paused"]
    assert [call("resume")["changed"] for _ in range(2)] == [True, False]
    assert waiting.reply().body["value"] == 1


@pytest.mark.parametrize("is_numbered", [False, True])
def test_http_retried_control_write_gets_its_first_result(gateway, second_gateway, call, name, is_numbered):
    session = gateway.ok("session/open", {})["session"]
    call("put", value=1, deduplication_key="k")
    fence = call("claim", **LONG)["fencing_token"]
    call("put", value=2, deduplication_key="k")
    writes = [
        ("take-back", {"fencing_token": fence, "delay_ms": HOUR_MS}, "taken_back"),
        ("cancel", {"deduplication_key": "k"}, "cancelled"),
        ("reschedule", {"id": None, "delay_ms": 0}, "rescheduled"),
        ("pause", {}, "changed"),
        ("resume", {}, "changed"),
    ]
    for sequence, (route, fields, result) in enumerate(writes, 1):
        body = {"name": name, **fields, **({"once": f"{session}.{sequence}.0"} if is_numbered else {})}
        if "id" in body:
            body["id"] = call("items")["items"][0]["id"]
        for each in (gateway, second_gateway):
            assert each.ok(f"queue/{route}", body, key=None if is_numbered else name) == {result: True}
    assert pages(call, "items") == [[1]]


def test_http_extend_postpones_the_time_limit_each_time(gateway, call, name):
    def left_after(route, **fields):
        gateway.ok(route, {"lease": lease, **fields}, key=name)
        return call("claimed")["items"][0]["time_left_ms"]

    call("configure", time_limit_ms=HOUR_MS)
    call("put", value=1)
    lease = call("claim", **LONG)["lease"]
    call("configure", time_limit_ms=2 * HOUR_MS)
    assert left_after("lease/renew") <= HOUR_MS < left_after("claim/extend") <= 2 * HOUR_MS
    assert left_after("claim/extend", time_limit_ms=3 * HOUR_MS) > 2 * HOUR_MS
    assert left_after("claim/extend", time_limit_ms=1) > 2 * HOUR_MS
    lock = gateway.ok("lock/acquire", {"name": name})["lease"]
    assert gateway.post("claim/extend", {"lease": lock}).error == (400, "bad_request", "no")


@pytest.mark.parametrize("cause", ["timed_out", "taken_back"])
def test_http_refuses_every_call_under_a_revoked_claim(gateway, second_gateway, call, client, name, cause):
    Queue(name).configure(retry_delay=0, time_limit=0.001 if cause == "timed_out" else "1h")
    call("put", value=1)
    claim = call("claim", holder="slow", **LONG)
    call("configure", time_limit_ms=0)
    lease = {"lease": claim["lease"]}
    if cause == "taken_back":
        gateway.ok("claim/extend", lease, key=name)  # its response must not be replayed below
        taken = [call("take-back", fencing_token=claim["fencing_token"]) for _ in range(2)]
        assert taken == [{"taken_back": True}, {"taken_back": False}]
    assert eventually(lambda: call("status")["ready"] == 1)
    assert call("items")["items"][0]["last_failure"]["cause"] == cause
    again = call("claim", **LONG)
    assert (again["last_failure"]["cause"], again["last_failure"]["worker"]) == (cause, "slow")

    change = {"set": [{"name": name, "value": 1}]}
    late = [("transaction", change), ("transaction", {**change, "ack": True}), ("lease/renew", {})]
    late += [(f"claim/{route}", {}) for route in ("extend", "ack", "nack", "return")]
    for each in (gateway, second_gateway):  # the retries get stored responses
        for route, fields in late:
            reply = each.post(route, {**lease, **fields}, key=name)
            assert reply.error == (410, "lease_lost", "no"), route
            assert "timed out or was taken back" in reply.body["message"], route
    assert gateway.ok("variable/get", {"name": name})["revision"] == 0
    (listed,) = call("claimed")["items"]
    assert (listed["deliveries"], listed["last_failure"]["cause"]) == (2, cause)
    gateway.ok("claim/ack", {"lease": again["lease"]})
