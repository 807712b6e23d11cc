"""A wait ends when its caller disconnects or cancels it, and a grant that came first is never undone."""

import pytest

from raftcoord import Lock, Queue
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

LONG = {"ttl_ms": 3_600_000, "wait_ms": 50_000}
CANCELLED = (409, "cancelled", "no")


def cancel(gateway, route, request, key):
    return gateway.ok("wait/cancel", {"route": route, "request": request}, key=key)


def await_waiters(client, name, count):
    assert eventually(lambda: sum(info.waiting for info in client.names() if info.name == name) == count)


def test_http_disconnect_ends_lock_wait_unless_keep_position_is_set(gateway, client, name):
    lock = Lock(name, client)
    calls = {None: {}, "plain": {}, "kept": {"keep_position": True}}
    bodies = {key: {"name": name, "holder": f"{key}", **LONG, **more} for key, more in calls.items()}
    with lock:
        requests = [gateway.send("lock/acquire", body, key=key) for key, body in bodies.items()]
        assert eventually(lambda: len(lock.waiters()) == 3)
        for request in requests:
            request.hang_up()
        assert eventually(lambda: [holder for _, holder in lock.waiters()] == ["kept"])
        retry = gateway.send("lock/acquire", bodies["plain"], key="plain")
        assert eventually(lambda: [holder for _, holder in lock.waiters()] == ["kept", "plain"])
    assert lock.holder()[1] == "kept"
    gateway.ok("lease/release", {"lease": gateway.ok("lock/acquire", bodies["kept"], key="kept")["lease"]})
    assert retry.reply().status == 200


def test_late_http_disconnect_does_not_undo_claim_received_by_retry(gateway, second_gateway, client, name):
    body = {"name": name, **LONG}
    first = gateway.send("queue/claim", body, key=name)
    await_waiters(client, name, 1)
    with gateway.paused():
        first.hang_up()
        Queue(name, client=client).put("job")
        lease = {"lease": second_gateway.ok("queue/claim", body, key=name)["lease"]}
    gateway.await_requests(0)
    assert gateway.ok("queue/claim", body, key=name)["lease"] == lease["lease"]  # runs after the withdrawal
    gateway.ok("claim/ack", lease)


@pytest.mark.parametrize("hangs_up", [False, True])
@pytest.mark.parametrize("is_same_gateway", [False, True])
def test_cancelled_http_claim_takes_no_item(gateway, second_gateway, client, name, is_same_gateway, hangs_up):
    body = {"name": name, **LONG}
    claim = gateway.send("queue/claim", body, key=name)
    await_waiters(client, name, 1)
    if hangs_up:
        claim.hang_up()
    for _ in range(2):
        through = gateway if is_same_gateway else second_gateway
        assert cancel(through, "queue/claim", body, name) == {"cancelled": True}
    if not hangs_up:
        assert claim.reply().error == CANCELLED
    Queue(name, client=client).put("job")
    for _ in range(2):  # late duplicates
        assert gateway.post("queue/claim", body, key=name).error == CANCELLED
    assert gateway.ok("queue/claim", body)["deliveries"] == 1


@pytest.mark.parametrize(
    ("route", "fields", "error"),
    [
        ("lock/acquire", {}, "cancelled"),
        ("semaphore/acquire", {"max_leases": 1}, "cancelled"),
        ("rate-limit/acquire", {"limit": 1, "per_ms": 3_600_000}, "cancelled"),
        ("queue/put", {"value": [1.0, {"a": 2**63}]}, "full"),
    ],
)
def test_http_cancel_either_prevents_call_or_reports_its_grant(gateway, name, route, fields, error):
    body = {"name": name, **fields}
    assert cancel(gateway, route, body, "early") == {"cancelled": True}
    assert gateway.post(route, {**body, "wait_ms": 1}, key="early").error == (409, error, "no")
    result = gateway.ok(route, body, key="late")
    lease = {"lease": result["lease"]} if "lease" in result else {}
    assert cancel(gateway, route, body, "late") == {"cancelled": False, **lease}
    if lease:
        assert gateway.post(route, body).error == (409, "held", "no")
        gateway.ok("lease/release", lease)


def test_http_cancel_gives_up_kept_wait_queue_position(gateway, client, name):
    body = {"name": name, **LONG, "wait_ms": 1, "keep_position": True}
    with Lock(name, client):
        assert gateway.post("lock/acquire", body, key=name).error[1] == "waiting"
        assert cancel(gateway, "lock/acquire", body, name) == {"cancelled": True}
        assert not Lock(name, client).waiters()


@pytest.mark.parametrize(
    ("route", "request_body", "key"),
    [("lock/acquire", {"name": "a"}, None), ("lock/acquire", {}, "k"), ("variable/add", {"name": "a"}, "k")],
)
def test_invalid_http_cancel_request_returns_400(gateway, route, request_body, key):
    reply = gateway.post("wait/cancel", {"route": route, "request": request_body}, key=key)
    assert reply.error == (400, "bad_request", "no")
