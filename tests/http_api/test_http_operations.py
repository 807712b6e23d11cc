"""Health endpoints, metrics, draining, and failures of the cluster."""

import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftcoord import Admin, Client, LocalCluster, Lock, Queue, Variable
from raftcoord.backup.restore import restore
from raftcoord.local.replica_process import ReplicaProcess
from tests.support.full_store import STORE_BYTES_MAX, full_store
from tests.support.gateway_process import TIMEOUT_S, GatewayProcess
from tests.support.waiting import eventually

LONG = {"wait_ms": 50_000}
IMPATIENT = {"LEADER_TIMEOUT_S": 2, "METRICS_CACHE_S": 0}


def test_gateway_metrics_count_requests_by_route_and_status(gateway, name):
    samples = [
        'raftcoord_http_requests_total{route="queue/size",status="200"}',
        'raftcoord_http_requests_total{route="queue/size",status="400"}',
        'raftcoord_http_requests_total{route="unknown",status="404"}',
        'raftcoord_http_request_duration_seconds_count{route="queue/size"}',
    ]
    before = [gateway.metric(sample) for sample in samples]
    for route, body in (("queue/size", {"name": name}), ("queue/size", {}), (name, {})):
        gateway.post(route, body)
    assert [gateway.metric(sample) - old for sample, old in zip(samples, before, strict=True)] == [1, 1, 1, 2]
    assert name not in gateway.get("/metrics").body


@pytest.mark.slow
def test_gateway_without_cluster_is_healthy_but_not_ready(refused_address):
    with GatewayProcess(refused_address, constants={"LEADER_TIMEOUT_S": 0.2}) as gateway:
        assert (gateway.get("/healthz").status, gateway.get("/readyz").status) == (200, 503)
        reply = gateway.post("variable/add", {"name": "a"})
        assert (reply.error, reply.headers["Retry-After"]) == ((503, "unavailable", "no"), "1")
        assert refused_address not in reply.body["message"]
        assert eventually(lambda: refused_address in gateway.log)


@pytest.mark.slow
def test_abandoned_request_counts_as_503_only_while_the_gateway_has_no_leader():
    def abandon_request():
        request = gateway.send("queue/claim", {"name": "empty", **LONG})
        gateway.await_requests(1)
        request.hang_up()
        gateway.await_requests(0)
        sample = 'raftcoord_http_requests_total{{route="queue/claim",status="{}"}}'
        return [gateway.metric(sample.format(status)) for status in (499, 503)]

    with (
        LocalCluster(1) as cluster,
        GatewayProcess(cluster.address, constants={"METRICS_CACHE_S": 0}) as gateway,
    ):
        gateway.ok("queue/size", {"name": "empty"})
        assert abandon_request() == [1, 0]
        cluster.kill(cluster.leader())
        assert eventually(lambda: gateway.get("/readyz").status == 503)
        assert abandon_request() == [1, 1]
        cluster.heal()


@pytest.mark.slow
def test_gateway_reports_port_in_use_and_exits_1(cluster, gateway):
    listen = ["--listen", f"{gateway.host}:{gateway.port}", "--address", cluster.address]
    command = [sys.executable, "-m", "raftcoord.cli", "http", *listen]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, done.stderr.count("\n"), "cannot listen" in done.stderr) == (1, 1, True)


def test_gateway_sigterm_ends_waits_and_keeps_leases(cluster, gateway, client, name):
    Queue(name, client=client, maxsize=1).put("old")
    lock, body = Lock(name, client), {"name": name, **LONG}
    with GatewayProcess(cluster.address, constants={"METRICS_CACHE_S": 0}) as draining:
        assert draining.ready_line == f"The HTTP API is at http://127.0.0.1:{draining.port}\n"
        lease = draining.ok("lock/acquire", body)["lease"]
        revision = draining.ok("prefix/list", {"prefix": f"{name}/"})["revision"]
        kept = draining.send("lock/acquire", {**body, "keep_position": True}, key="kept")
        changes = draining.send("prefix/watch", {"prefix": f"{name}/", "revision": revision, **LONG})
        waits = [
            draining.send("lock/acquire", body),
            draining.send("lock/acquire", body, key="cut"),
            draining.send("queue/put", {**body, "value": "new"}, key="cut"),
            draining.send("variable/watch", {**body, "revision": 0}),
            draining.send("topic/read", body),
        ]
        draining.await_requests(7)
        assert draining.stop() == 0
    assert [wait.reply().error for wait in waits] == [(503, "unavailable", "no")] * 5
    assert (kept.reply().error, changes.reply().body["changes"]) == ((409, "waiting", "unknown"), [])
    assert len(lock.waiters()) == 1
    assert Queue(name, client=client).get() == "old"
    gateway.ok("queue/put", {**body, "value": "new"}, key="cut")
    gateway.ok("lease/release", {"lease": lease})
    gateway.ok("lock/acquire", {"name": name}, key="kept")


@pytest.mark.slow
def test_gateway_sigterm_finishes_in_flight_write(cluster, name):
    with GatewayProcess(cluster.address, constants={"METRICS_CACHE_S": 0}) as gateway:
        gateway.ok("variable/add", {"name": name})
        cluster.pause(0)
        try:
            write = gateway.send("variable/add", {"name": name})
            gateway.await_requests(1)
            gateway.process.send_signal(signal.SIGTERM)
            assert eventually(lambda: "http_draining requests=1" in gateway.log)
        finally:
            cluster.resume(0)
        reply = write.reply()
        assert (reply.body["value"], reply.headers["Connection"]) == (2, "close")
        assert gateway.process.wait(TIMEOUT_S) == 0


@pytest.mark.parametrize("fault", ["kill", pytest.param("pause", marks=pytest.mark.slow)])
def test_http_calls_leases_and_waits_survive_leader_failover(fault):
    # A silent link is never given up, so only the shared client's failover can end a stall.
    with (
        LocalCluster(3) as cluster,
        GatewayProcess(cluster.address, constants={"SILENT_TICKS_MAX": 10**6}) as gateway,
    ):
        lease = {"lease": gateway.ok("lock/acquire", {"name": "lock"})["lease"]}
        waiting = gateway.send("lock/acquire", {"name": "lock", **LONG})

        def add(thread):
            for number in range(20):
                if (thread, number) == (0, 5):
                    getattr(cluster, fault)(leader)
                gateway.ok("variable/add", {"name": "count"}, key=f"{thread}-{number}" if thread else None)

        leader = cluster.leader()
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(add, range(4)))
        assert gateway.ok("variable/get", {"name": "count"})["value"] == 80
        gateway.ok("lease/renew", lease)
        gateway.ok("lease/release", lease)
        assert waiting.reply().status == gateway.get("/readyz").status == 200


@pytest.mark.slow
def test_http_errors_state_whether_call_may_have_been_applied():
    with LocalCluster(1) as cluster, GatewayProcess(cluster.address, constants=IMPATIENT) as gateway:
        assert eventually(lambda: gateway.post("variable/get", {"name": "a"}).status == 200)
        put = {"name": "full", "value": 1, **LONG}
        with Client(cluster.address) as client:
            Queue("full", client=client, maxsize=1).put(0)
            waiting = gateway.send("queue/put", put, key="k")
            assert eventually(lambda: [info.waiting for info in client.names(kind="queue")] == [1])
        cluster.pause(0)
        write, read = gateway.send("variable/add", {"name": "a"}), gateway.send("variable/get", {"name": "a"})
        assert write.reply().error == waiting.reply().error == (504, "outcome_unknown", "unknown")
        assert read.reply().error == (503, "unavailable", "no")
        assert eventually(lambda: gateway.get("/readyz").status == 503)
        for route, key in (("variable/add", None), ("variable/add", "k"), ("lock/acquire", None)):
            assert gateway.post(route, {"name": "b"}, key=key).error == (503, "unavailable", "no")
        cluster.resume(0)
        assert eventually(lambda: gateway.get("/readyz").status == 200)
        assert gateway.ok("variable/get", {"name": "b"})["revision"] == 0


@pytest.mark.slow
def test_full_store_refuses_http_put_but_allows_claim_and_ack():
    limits = {"store_bytes_max": STORE_BYTES_MAX, "frame_bytes_max": 2 * 2**20}
    with LocalCluster(1, limits=limits) as cluster, GatewayProcess(cluster.address) as gateway:
        gateway.ok("queue/put", {"name": "jobs", "value": 1})
        for key in (None, "k"):
            beyond_a_frame = {"put": [{"name": "jobs", "value": "x" * 1_000_000}] * 3}
            assert gateway.post("transaction", beyond_a_frame, key=key).error == (413, "too_large", "no")
        with Client(cluster.address) as client, full_store(client):
            for key in (None, "k"):
                assert gateway.post("queue/put", {"name": "jobs", "value": 2}, key=key).error == (
                    507,
                    "store_full",
                    "no",
                )
            lease = {"lease": gateway.ok("queue/claim", {"name": "jobs"})["lease"]}
            gateway.ok("lease/renew", lease)
            gateway.ok("claim/ack", lease)


@pytest.mark.slow
def test_http_lease_is_invalid_in_restored_or_different_cluster(cluster, tmp_path):
    # A restore gives a local cluster an id, as a production cluster has from the start.
    Admin(cluster.address).backup(tmp_path / "seed")
    restore(str(tmp_path / "seed"), str(tmp_path / "old/replica-0/data"), "replica-0")
    old = LocalCluster(1, tmp_path / "old")
    with old, GatewayProcess(old.address, constants=IMPATIENT) as gateway:
        port = int(old.address.rpartition(":")[2])
        assert eventually(lambda: gateway.post("variable/get", {"name": "a"}).status == 200)
        grant = gateway.ok("lock/acquire", {"name": "lock", "ttl_ms": 3_600_000}, key="k")
        lease = {"lease": grant["lease"]}
        Admin(old.address).backup(tmp_path / "backup")
        old.close()
        restore(str(tmp_path / "backup"), str(tmp_path / "restored/replica-0/data"), "replica-0")
        with LocalCluster(1, tmp_path / "restored", port=port):
            assert eventually(lambda: gateway.post("lease/renew", lease).error[0] == 410)
            again = gateway.ok("lock/acquire", {"name": "lock", "ttl_ms": 3_600_000}, key="k")
            assert again["fencing_token"] > grant["fencing_token"]
            assert gateway.post("lease/release", lease).error[0] == 410  # although the nonce is the same
        with LocalCluster(1, tmp_path / "old", port=port):  # the predecessor, where the lease is still alive
            assert gateway.post("lease/renew", lease).error == (503, "unavailable", "no")
        with LocalCluster(1, tmp_path / "other", port=port) as other, GatewayProcess(other.address) as new:
            assert gateway.post("variable/get", {"name": "a"}).error == (503, "unavailable", "no")
            new.ok("lock/acquire", {"name": "lock", "ttl_ms": 3_600_000}, key="k")
            assert new.post("lease/renew", lease).error == (410, "lease_lost", "no")


@pytest.mark.slow
def test_gateways_cannot_exhaust_sessions_needed_by_python_clients(monkeypatch):
    small_table = (
        "import runpy; from raftcoord.server.leader import session_expiry; session_expiry.SESSIONS_MAX = 40; "
        "runpy.run_module('raftcoord.server', run_name='__main__')"
    )
    command = ReplicaProcess._command
    monkeypatch.setattr(
        ReplicaProcess, "_command", lambda each: [sys.executable, "-c", small_table, *command(each)[3:]]
    )
    with (
        LocalCluster(1) as cluster,
        GatewayProcess(cluster.address) as first,
        GatewayProcess(cluster.address) as second,
    ):
        first.token = second.token = Admin(cluster.address, secret=cluster.secret).add_token(
            "app", write=["*"]
        )
        for gateway in (first, second) * 15:
            gateway.ok("queue/put", {"name": "jobs", "value": 1})
            lease = gateway.ok("queue/claim", {"name": "jobs", "ttl_ms": 3_600_000})["lease"]
            gateway.ok("claim/ack", {"lease": lease})
        replies = [
            gateway.post("variable/add", {"name": "count"}, key=str(number))
            for number, gateway in enumerate((first, second) * 15)
        ]
        admitted = sum(reply.status == 200 for reply in replies)
        assert 5 <= admitted <= 10
        assert {reply.error for reply in replies[admitted:]} == {(429, "limit_reached", "no")}
        assert second.ok("variable/add", {"name": "count"}, key="0") == replies[0].body
        first.ok("lock/acquire", {"name": "lock"})
        with Client(cluster.address, token=first.token) as client:
            assert Variable("count", client).get() == admitted
