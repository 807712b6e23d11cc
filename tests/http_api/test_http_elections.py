"""HTTP callers and Python clients stand in the same elections, and register with the same services."""

import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftcoord import Election, Lock, RWLock, Service, Variable
from tests.support.gateway_process import TIMEOUT_S, GatewayProcess
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("client")]
LONG = {"ttl_ms": 600_000}


def lead(gateway, name, value, **options):
    lease = gateway.ok("lock/acquire", {"name": name, "holder": "go", **LONG, **options})["lease"]
    gateway.ok("election/announce", {"lease": lease, "value": value})
    return lease


def leader(gateway, name):
    """Return the leader's name and value, and check that Python sees the same value."""
    found = gateway.ok("election/leader", {"name": name})
    assert found["value"] == Election(name).leader()
    return found["holder"], found["value"]


def test_http_lock_holders_lists_holders_and_waiters(gateway, name):
    def state():
        return gateway.ok("lock/holders", {"name": name})

    Variable(name).set("another kind of object")
    assert state() == {"holders": [], "waiters": []}
    with RWLock(name).read():
        gateway.ok("lock/acquire", {"name": name, "holder": "reader", "shared": True, **LONG})
        body = {"name": name, "holder": "writer", "wait_ms": 1, "keep_position": True, **LONG}
        assert gateway.post("lock/acquire", body, key=name).error[1] == "waiting"
        assert state() == {"holders": ["python", "reader"], "waiters": ["writer"]}


def test_election_leadership_passes_between_python_and_http_clients(gateway, second_gateway, name):
    assert leader(gateway, name) == (None, None)
    with ThreadPoolExecutor(1) as pool:
        with Election(name, {"port": 1}):
            successor = pool.submit(lead, gateway, name, {"port": 2}, wait_ms=50_000)
            assert eventually(Lock(name).waiters)
            assert leader(gateway, name) == ("python", {"port": 1})
        lease = successor.result(TIMEOUT_S)
    assert leader(gateway, name) == ("go", {"port": 2})
    assert Variable(name).get() == {"port": 2}
    assert not Election(name).acquire(blocking=False)
    second_gateway.ok("lease/release", {"lease": lease})
    assert (leader(gateway, name), Variable(name).get(default="unset")) == ((None, None), "unset")
    with Election(name, "next"):
        assert gateway.post("election/announce", {"lease": lease, "value": 3}).error[1] == "lease_lost"
        assert leader(gateway, name) == ("python", "next")


def test_late_retry_of_http_announce_does_not_revert_leader_value(gateway, second_gateway, name):
    lease = gateway.ok("lock/acquire", {"name": name, "holder": "go", **LONG})["lease"]
    assert leader(gateway, name) == ("go", None)
    first = gateway.ok("election/announce", {"lease": lease, "value": 1}, key=name)
    assert first == {"revision": Variable(name).get_versioned().revision}
    gateway.ok("election/announce", {"lease": lease, "value": 2})
    assert second_gateway.ok("election/announce", {"lease": lease, "value": 1}, key=name) == first
    assert leader(gateway, name) == ("go", 2)
    gateway.ok("election/announce", {"lease": lease, "value": None})
    assert leader(gateway, name) == ("go", "go")


@pytest.mark.parametrize("is_ephemeral", [False, True])
def test_http_announce_never_overwrites_value_of_another_client(gateway, name, is_ephemeral):
    Variable(name).set("mine", ephemeral=is_ephemeral)
    lease = gateway.ok("lock/acquire", {"name": name, **LONG})["lease"]
    assert gateway.post("election/announce", {"lease": lease, "value": 1}).error == (409, "conflict", "no")
    if not is_ephemeral:
        assert gateway.post("election/leader", {"name": name}).error[:2] == (409, "conflict")
    gateway.ok("lease/renew", {"lease": lease})
    gateway.ok("lease/release", {"lease": lease})
    assert Variable(name).get() == "mine"


def test_http_announce_waits_for_previous_leader_value_to_be_removed(cluster, name):
    Variable(name).set("previous", ephemeral=True)
    constants = {"PREDECESSOR_GRACE_S": TIMEOUT_S, "METRICS_CACHE_S": 0}
    with GatewayProcess(cluster.address, constants=constants) as gateway:
        lease = gateway.ok("lock/acquire", {"name": name, **LONG})["lease"]
        announcing = gateway.send("election/announce", {"lease": lease, "value": "next"})
        gateway.await_requests(1)
        Variable(name).delete()
        assert announcing.reply().status == 200
    assert Election(name).leader() == "next"


def test_http_announce_rejects_non_lock_lease(gateway, name):
    lease = gateway.ok("semaphore/acquire", {"name": name, "max_leases": 1})["lease"]
    assert gateway.post("election/announce", {"lease": lease, "value": 1}).error == (400, "bad_request", "no")


def test_python_and_http_service_instances_discover_each_other(gateway, second_gateway, name):
    body = {"name": f"{name}/{uuid.uuid4().hex}", "value": "go:80", **LONG}
    grant = gateway.ok("variable/set-ephemeral", body, key=name)
    assert second_gateway.ok("variable/set-ephemeral", body, key=name)["lease"] == grant["lease"]
    assert grant["fencing_token"] == Variable(body["name"]).get_versioned().revision
    with Service(name).register("python:80") as service:
        listed = gateway.ok("prefix/list", {"prefix": f"{name}/"})["variables"]
        assert (
            sorted(service.addresses()) == sorted(each["value"] for each in listed) == ["go:80", "python:80"]
        )
        second_gateway.ok("lease/renew", {"lease": grant["lease"]})
        second_gateway.ok("lease/release", {"lease": grant["lease"]})
        assert service.addresses() == ["python:80"]


def test_http_ephemeral_variable_expires_with_lease(gateway, name):
    lease = gateway.ok("variable/set-ephemeral", {"name": name, "value": 1, "ttl_ms": 1000})["lease"]
    assert eventually(lambda: Variable(name).get(default=None) is None)
    assert gateway.post("lease/renew", {"lease": lease}).error[1] == "lease_lost"


def test_overwrite_detaches_http_ephemeral_variable_from_lease(gateway, name):
    lease = gateway.ok("variable/set-ephemeral", {"name": name, "value": 1, **LONG})["lease"]
    Variable(name).set(2)
    gateway.ok("lease/release", {"lease": lease})
    assert Variable(name).get() == 2


def test_http_ephemeral_set_can_be_cancelled_by_idempotency_key(gateway, name):
    route, body = "variable/set-ephemeral", {"name": name, "value": 1, **LONG}
    cancel = {"route": route, "request": body}
    assert gateway.ok("wait/cancel", cancel, key="overtaken") == {"cancelled": True}
    for _ in range(2):
        assert gateway.post(route, body, key="overtaken").error == (409, "cancelled", "no")
    assert Variable(name).get(default=None) is None
    lease = gateway.ok(route, body, key="granted")["lease"]
    assert gateway.ok("wait/cancel", cancel, key="granted") == {"cancelled": False, "lease": lease}
