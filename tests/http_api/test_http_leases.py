"""Leases and idempotency keys belong to the caller, whichever gateway serves it and whatever is retried."""

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from raftcoord import LocalCluster, Lock, Queue, Semaphore, Variable
from raftcoord.http_api.leases import parse_lease
from tests.support.gateway_process import GatewayProcess
from tests.support.loopback import free_addresses
from tests.support.tcp_relay import Balancer
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

LONG = {"wait_ms": 50_000}


@contextlib.contextmanager
def counting_relay(target):
    """Yield an address that leads to `target`, and the list of the connections that it has relayed."""
    address, balancer, loop = free_addresses(1)[0], Balancer(lambda: target), asyncio.new_event_loop()
    listening = balancer.listening(address)
    loop.run_until_complete(listening.__aenter__())
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield address, balancer.chosen
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.run_until_complete(listening.__aexit__(None, None, None))
        loop.run_until_complete(asyncio.sleep(0))  # lets the transports close
        loop.close()


def test_idempotency_key_deduplicates_write_across_gateways(gateway, second_gateway, name):
    first = gateway.ok("variable/add", {"name": name, "delta": 2}, key=name)
    assert second_gateway.ok("variable/add", {"delta": 2, "ttl_ms": 0, "name": name}, key=name) == first
    assert gateway.ok("variable/add", {"name": name, "delta": 2}, key="other")["value"] == 4
    assert gateway.ok("variable/add", {"name": name, "delta": 3}, key=name)["value"] == 7  # another call
    assert gateway.ok("variable/add?namespace=n", {"name": name, "delta": 3}, key=name)["value"] == 3
    assert gateway.ok("variable/get", {"name": name}, key=name)["value"] == 7


def test_concurrent_http_writes_with_same_idempotency_key_apply_once(gateway, second_gateway, name):
    copies = [each.send("variable/add", {"name": name}, key=name) for each in (gateway, second_gateway) * 4]
    assert [copy.reply().body["value"] for copy in copies] == [1] * 8


def test_idempotency_key_replays_failed_compare_and_set(gateway, client, name):
    swap = {"name": name, "expected_value": "a", "value": "b"}
    assert gateway.post("variable/compare-and-set", swap, key=name).status == 409
    Variable(name, client).set("a")
    assert gateway.post("variable/compare-and-set", swap, key=name).status == 409
    assert gateway.post("variable/compare-and-set", swap, key="new").status == 200


@pytest.mark.parametrize("wait_ms", [0, 20])
def test_refused_http_acquire_can_be_retried_with_same_idempotency_key(gateway, client, name, wait_ms):
    body = {"name": name, "wait_ms": wait_ms}
    with Lock(name, client):
        assert gateway.post("lock/acquire", body, key=name).error == (409, "held", "no")
    assert (
        gateway.ok("lock/acquire", body, key=name)["lease"]
        == gateway.ok("lock/acquire", body, key=name)["lease"]
    )


def test_http_lease_survives_gateway_crash(cluster, gateway, client, name):
    Queue(name, client=client).put_many(["first", "second"])
    with GatewayProcess(cluster.address) as doomed:
        grant = doomed.ok("lock/acquire", {"name": name})
        claim = doomed.ok("queue/claim", {"name": name}, key=name)
        doomed.kill()
    assert not Lock(name, client).acquire(blocking=False)
    assert gateway.ok("queue/claim", {"name": name}, key=name)["lease"] == claim["lease"]
    gateway.ok("claim/ack", {"lease": claim["lease"]})
    gateway.ok("lease/renew", {"lease": grant["lease"]})
    gateway.ok("lease/release", {"lease": grant["lease"]})
    assert Queue(name, client=client).qsize() == 1


def test_http_lease_expires_unless_renewed_but_not_while_waiting(gateway, client, name):
    Queue(name, client=client, retry_delay=0).put("job")
    first = gateway.ok("queue/claim", {"name": name, "ttl_ms": 2500})
    sent_at = time.monotonic()
    second = gateway.ok("queue/claim", {"name": name, "ttl_ms": 2000, **LONG})
    assert (second["value"], second["deliveries"]) == ("job", 2)
    assert 2000 < second["valid_ms"] <= (time.monotonic() - sent_at) * 1000 + 2000
    late = {"lease": first["lease"]}
    assert gateway.post("lease/renew", late).error == (410, "lease_lost", "no")
    assert gateway.post("claim/ack", late).error == (410, "lease_lost", "unknown")
    write = {**late, "set": [{"name": name, "value": "stale"}]}
    assert gateway.post("transaction", write).error == (410, "lease_lost", "unknown")
    assert gateway.ok("variable/get", {"name": name})["revision"] == 0


def test_http_lease_of_closed_semaphore_fails_transactions_but_renews(gateway, client, name):
    lease = {"lease": gateway.ok("semaphore/acquire", {"name": name, "max_leases": 2})["lease"]}
    Semaphore(2, name, client=client).delete()
    gateway.ok("lease/renew", lease)
    write = {**lease, "set": [{"name": name, "value": "stale"}]}
    assert gateway.post("transaction", write).error[:2] == (410, "lease_lost")
    assert gateway.ok("variable/get", {"name": name})["revision"] == 0


def test_http_keep_position_preserves_lock_wait_order_across_polls(gateway, second_gateway, client, name):
    lock, body = Lock(name, client), {"name": name, "wait_ms": 20, "keep_position": True}
    assert gateway.post("lock/acquire", body).error == (400, "bad_request", "no")
    with lock:
        for key in ("first", "second", "third"):
            assert gateway.post("lock/acquire", body, key=key).error == (409, "waiting", "unknown")
        assert second_gateway.post("lock/acquire", {"name": name}, key="third").error == (409, "held", "no")
        assert len(lock.waiters()) == 2
    assert second_gateway.post("lock/acquire", body, key="second").error == (409, "waiting", "unknown")
    gateway.ok("lease/release", {"lease": second_gateway.ok("lock/acquire", body, key="first")["lease"]})
    gateway.ok("lock/acquire", body, key="second")


@pytest.mark.parametrize("has_waited", [False, True])
@pytest.mark.parametrize("route", ["claim/ack", "claim/nack", "transaction"])
def test_finished_http_claim_retains_no_copy_of_item(cluster, gateway, client, name, route, has_waited):
    queue, claim = Queue(name, client=client), {"name": name, "ttl_ms": 3_600_000}
    before_bytes = cluster.status(0)["store_bytes"]
    if has_waited:
        assert (
            gateway.post("queue/claim", {**claim, "wait_ms": 1, "keep_position": True}, key=name).status
            == 409
        )
    queue.put("x" * 500_000)
    lease = {"lease": gateway.ok("queue/claim", claim, key=name)["lease"]}
    cancel = {"route": "queue/claim", "request": claim}
    assert gateway.ok("wait/cancel", cancel, key=name) == {"cancelled": False, **lease}
    gateway.ok("lease/renew", lease)
    assert gateway.ok("queue/claim", claim, key=name)["lease"] == lease["lease"]
    for _ in range(2):  # the repeated claim does not end the session, which answers this retry
        gateway.ok(route, {**lease, "ack": True} if route == "transaction" else lease, key=name)
        assert gateway.post("queue/claim", claim, key=name).error == (410, "lease_lost", "no")
    assert gateway.ok("wait/cancel", cancel, key=name) == {"cancelled": False}
    queue.delete()
    assert cluster.status(0)["store_bytes"] < before_bytes + 100_000


def test_idempotency_key_outlasts_low_session_ttl_limit(name):
    limits = {"session_ttl_ms_max": 1000, "session_ttl_ms_default": 1000, "session_ttl_ms_min": 1000}
    with LocalCluster(1, limits=limits) as cluster, GatewayProcess(cluster.address) as gateway:
        first = gateway.ok("variable/add", {"name": name}, key=name)
        for _ in range(2):  # the second acquire succeeds once a younger session has expired
            assert eventually(lambda: gateway.post("lock/acquire", {"name": name}).status == 200)
        assert gateway.ok("variable/add", {"name": name}, key=name) == first


def test_item_for_disconnected_http_caller_counts_no_delivery(gateway, client, name):
    queue = Queue(name, client=client)
    claim = gateway.send("queue/claim", {"name": name, "ttl_ms": 3_600_000, **LONG})
    assert eventually(
        lambda: [info.waiting for info in client.names(kind="queue") if info.name == name] == [1]
    )
    # If earlier data from the leader were still unread, the gateway would see the item before the hang-up.
    for _ in range(20):  # more round trips than the gateway needs to attach to the waiting claim
        gateway.ok("variable/set", {"name": name, "value": 1})
    with gateway.paused():  # the gateway learns of the hang-up and of the item together
        claim.hang_up()
        queue.put("job")
    assert gateway.ok("queue/claim", {"name": name, **LONG})["deliveries"] == 1


def test_concurrent_http_requests_on_one_lease_all_succeed(gateway, second_gateway, name):
    lease = {"lease": gateway.ok("lock/acquire", {"name": name})["lease"]}
    calls = [("lease/renew", lease), ("transaction", {**lease, "add": [{"name": name}]})]
    requests = [each.send(*call) for _ in range(3) for call in calls for each in (gateway, second_gateway)]
    assert [request.reply().status for request in requests] == [200] * 12
    assert gateway.ok("variable/get", {"name": name})["value"] == 6


def test_duplicate_lock_waits_at_two_gateways_get_same_lease(gateway, second_gateway, client, name):
    with Lock(name, client):
        copies = [
            each.send("lock/acquire", {"name": name, **LONG}, key=name)
            for each in (gateway, second_gateway) * 2
        ]
        gateway.await_requests(2)
        second_gateway.await_requests(2)
        assert eventually(lambda: len(Lock(name, client).waiters()) == 1)
    assert len({copy.reply().body["lease"] for copy in copies}) == 1


@pytest.mark.parametrize("change", [{"nonce": bytes(16)}, {"session": 1}, {"cluster": "another"}])
def test_gateway_rejects_tampered_lease(gateway, client, name, change):
    lease = parse_lease(gateway.ok("lock/acquire", {"name": name})["lease"])
    altered = {"lease": msgspec.structs.replace(lease, **change).text}
    for route in ("lease/renew", "lease/release", "transaction"):
        assert gateway.post(route, altered).error[:2] == (410, "lease_lost")
    for text in (lease.text[:-2], "é", "AAAA", msgspec.structs.replace(lease, session=0).text):
        assert gateway.post("lease/release", {"lease": text}).error == (400, "bad_request", "no")
    assert Lock(name, client).holder()[0] == lease.session


def test_http_lock_excludes_callers_sharing_pooled_connections(gateway, second_gateway, name):
    def increment(through):
        for _ in range(5):
            lease = {"lease": through.ok("lock/acquire", {"name": name, **LONG})["lease"]}
            count = through.ok("variable/get", {"name": name})["value"] or 0
            through.ok("variable/set", {"name": name, "value": count + 1}, key=f"{name}{count}")
            through.ok("lease/release", lease)

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(increment, (gateway, second_gateway) * 4))
    assert gateway.ok("variable/get", {"name": name})["value"] == 40


def use_every_kind_of_session(gateway, name):
    lease = {"lease": gateway.ok("lock/acquire", {"name": name})["lease"]}
    assert gateway.post("lock/acquire", {"name": name, "wait_ms": 1}).status == 409
    gateway.ok("lease/renew", lease)
    gateway.ok("lease/release", lease)
    assert gateway.post("lease/release", lease).status == 410
    for _ in range(2):
        gateway.ok("queue/put", {"name": name, "value": 1}, key=lease["lease"])
    gateway.ok("claim/ack", {"lease": gateway.ok("queue/claim", {"name": name})["lease"]})
    assert gateway.ok("queue/size", {"name": name})["size"] == 0


def test_gateway_reuses_connections_to_leader(cluster, name):
    with counting_relay(cluster.address) as (address, accepted), GatewayProcess(address) as gateway:
        for _ in range(10):
            use_every_kind_of_session(gateway, name)
        assert len(accepted) < 10  # without reuse, 90
