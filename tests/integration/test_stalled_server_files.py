"""Replicas and a gateway keep serving while nothing reads their logs, or their certificate files stall."""

import contextlib
import http.client
import json
import os
import signal
import subprocess
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftcoord import Client, LocalCluster, Lock, Queue, Variable
from raftcoord.admin.observer import fetch_status
from raftcoord.local.ports import reserve
from tests.integration.processes import CLI
from tests.support.company_ca import Company, flags_of
from tests.support.gateway_process import GatewayProcess
from tests.support.stalled_streams import StalledStream
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

NAMES = ("r1", "r2", "r3")


def request(address, path, body=None, key=""):
    """Return the status and the body of a response, or (0, None) if there is none."""
    with contextlib.closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        try:
            if body is None:
                connection.request("GET", path)
            else:
                connection.request("POST", path, json.dumps(body), {"Idempotency-Key": key} if key else {})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except OSError:
            return 0, None


class Deployment:
    """Three replicas and a gateway. The standard streams of each process are one full pipe."""

    def __init__(self, directory, stack):
        self._directory, self._stack = directory, stack
        ports = reserve([0] * 10)
        for port in ports:
            stack.callback(port.close)
        self.gateway, *addresses = (port.address for port in ports)
        self._listen, self._peers, self._ops = (
            dict(zip(NAMES, addresses[at::3], strict=True)) for at in range(3)
        )
        self.address = ",".join(self._listen.values())
        self.processes = {}
        self.start("gateway", "http", "--address", self.address, "--listen", self.gateway)
        for name in NAMES:
            self.start_replica(name)

    def start(self, name, *arguments):
        log = self._stack.enter_context(StalledStream())
        process = self._stack.enter_context(
            subprocess.Popen([*CLI, *arguments], stdout=log.sink, stderr=log.sink)
        )
        self._stack.callback(process.kill)
        self.processes[name] = process

    def start_replica(self, name):
        self.start(
            name,
            *("serve", "--name", name, "--data-dir", str(self._directory / name), "--found", "true"),
            *("--listen", self._listen[name], "--ops-listen", self._ops[name]),
            *(f"--peer={peer}={address}" for peer, address in self._peers.items()),
        )

    def wait_ready(self):
        probed = (*self._ops.values(), self.gateway)
        assert eventually(lambda: all(request(address, "/readyz")[0] == 200 for address in probed))

    def leader(self):
        def find():
            rows = {name: fetch_status(address) for name, address in self._listen.items()}
            leaders.extend(name for name, status in rows.items() if status["role"] == "leader")
            return bool(leaders)

        leaders = []
        assert eventually(find)
        return leaders[0]


def work(gateway, finished, stopping):
    """Claim and acknowledge jobs over HTTP, and retry as the manual says."""

    def call(route, body, key=""):
        while (response := request(gateway, f"/v1/{route}", body, key))[0] >= 500 and not stopping.is_set():
            pass
        assert response[0] == 200 or stopping.is_set(), response
        return json.loads(response[1])

    while not stopping.wait(0.02):
        claim = call("queue/claim", {"name": "jobs", "ttl_ms": 60_000}, uuid.uuid4().hex)
        if "lease" in claim:
            call("claim/ack", {"lease": claim["lease"]})
            finished.append(claim["value"])


def test_lock_holder_and_http_workers_survive_restarts_with_unread_logs(tmp_path):
    finished, stopping = [], threading.Event()
    with contextlib.ExitStack() as servers, contextlib.ExitStack() as stack:
        deployment = Deployment(tmp_path, servers)
        deployment.wait_ready()
        client = stack.enter_context(Client(deployment.address))
        Queue("jobs", client=client).put_many(range(10_000))
        stack.enter_context(Lock("report", client, fenced=True))
        pool = stack.enter_context(ThreadPoolExecutor())
        stack.callback(stopping.set)
        workers = [pool.submit(work, deployment.gateway, finished, stopping) for _ in range(2)]

        def check_progress():
            Variable("progress", client).add(1)  # fenced, so it fails if the lock was lost
            before = len(finished)
            assert eventually(lambda: len(finished) > before + len(workers))

        for name in NAMES:
            deployment.processes[name].terminate()
            check_progress()
            assert deployment.processes[name].wait(60) == 0
            deployment.start_replica(name)
            deployment.wait_ready()
        deployment.processes[deployment.leader()].kill()
        check_progress()
        stopping.set()
        for worker in workers:
            worker.result()
        assert len(set(finished)) == len(finished)
        deployment.processes["gateway"].terminate()
        assert deployment.processes["gateway"].wait(60) == 0


def test_replica_and_gateway_accept_tls_connections_while_their_certificate_file_stalls(tmp_path):
    company = Company(tmp_path)
    path = company.server["tls_cert"]
    with (
        LocalCluster(1, host="127.0.0.1", **company.server) as cluster,
        GatewayProcess(cluster.address, *flags_of(company.server)) as gateway,
    ):
        gateway.token, gateway.tls = cluster.token, company.context()
        os.mkfifo(tmp_path / "stalled")  # opening it blocks, as on a stalled mount
        os.replace(tmp_path / "stalled", path)

        def both_warn():
            gateway.ok("variable/add", {"name": "calls"})
            assert gateway.get("/metrics").status == 200
            with Client(cluster.address, token=cluster.token) as client:
                Variable("calls", client).add(1)
            texts = gateway.log, cluster.logs(0), str(cluster.status(0, timeout=30))
            return all(f"reading {path} has stalled" in text for text in texts)

        assert eventually(both_warn)
        os.kill(cluster.pid(0), signal.SIGTERM)
        assert eventually(lambda: cluster.exit_code(0) == 0)
        assert gateway.stop() == 0
