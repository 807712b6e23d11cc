"""Runs curl and the programs in `examples/http` beside a Python client, on a cluster that requires tokens."""

import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
from http.client import HTTPException
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import yaml

from raftcoord import Admin, Client, Election, LocalCluster, Lock, Queue, Variable
from raftcoord.objects.variable.history import CHANGES_MAX
from tests.support.gateway_process import TIMEOUT_S, GatewayProcess
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
EXAMPLES = ROOT / "examples" / "http"
LONGER_THAN_TTL_S = 12  # the examples' leases have a TTL of 10 s


def needs(*programs):
    missing = [program for program in programs if shutil.which(program) is None]
    return pytest.mark.skipif(bool(missing), reason=f"needs {' and '.join(missing)}")


class LossyBalancer(ThreadingHTTPServer):
    """Passes requests to the gateways in turn. It responds 502 for a dead gateway, as real balancers do.

    Attributes:
        lose_next: the routes whose next successful response is lost.
        ignore_next: the routes whose next request gets no response, as from a hanging gateway.
        lost_keys: the idempotency keys of the lost responses, until a retry with that key arrives.
        forwards_keys: False removes the idempotency keys.
        errors: the error codes that callers have received.
    """

    def __init__(self, gateways):
        super().__init__(("127.0.0.1", 0), Forwarder)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.gateways = gateways
        self.turns = itertools.cycle(gateways)
        self.lose_next, self.ignore_next, self.lost_keys = set(), set(), set()
        self.forwards_keys, self.errors = True, []

    def is_every_loss_retried(self):
        return eventually(lambda: not self.lose_next and not self.lost_keys)


class Forwarder(BaseHTTPRequestHandler):
    def do_POST(self):
        balancer, route = self.server, self.path.removeprefix("/v1/")
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if route in balancer.ignore_next:
            balancer.ignore_next.discard(route)
            with contextlib.suppress(OSError):
                self.rfile.read()  # until the caller gives up
            return
        key = self.headers["Idempotency-Key"] if balancer.forwards_keys else None
        balancer.lost_keys.discard(key)
        headers = {"Authorization": self.headers["Authorization"]}
        try:
            reply = next(balancer.turns).post(route, body, key=key, headers=headers)
            status, data = reply.status, json.dumps(reply.body).encode()
        except OSError, HTTPException:
            status, data = 502, b"Bad Gateway"
        if status == 200 and route in balancer.lose_next:
            balancer.lost_keys.add(key or "no key")
            balancer.lose_next.discard(route)
            return
        if status not in (200, 502):
            balancer.errors.append(reply.body["error"])
        with contextlib.suppress(OSError):  # the caller may have gone
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

    def log_message(self, *arguments):
        pass


@pytest.fixture(scope="module")
def cluster():
    with LocalCluster(3) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def token(cluster):
    return Admin(cluster.address, secret=cluster.secret).add_token("examples", write=["*"])


@pytest.fixture(scope="module")
def gateway(cluster):
    with GatewayProcess(cluster.address) as gateway:
        yield gateway


@pytest.fixture(autouse=True)
def client(cluster, token):
    with Client(cluster.address, token=token, name="python", session_ttl="1m") as client:
        yield client


@pytest.fixture
def balancer(cluster, gateway):
    with GatewayProcess(cluster.address) as doomed, LossyBalancer([doomed, gateway]) as balancer:
        threading.Thread(target=balancer.serve_forever, daemon=True).start()
        yield balancer
        balancer.shutdown()


@pytest.fixture
def start(token, tmp_path):
    """Start a program that calls a URL. It is killed after the test."""
    with contextlib.ExitStack() as stack:

        def start(url, *command):
            environment = {**os.environ, "RAFTCOORD_HTTP_URLS": url, "RAFTCOORD_TOKEN": token}
            process = subprocess.Popen(
                list(map(str, command)), cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        yield start


def kill_gateway_and_leader(balancer, cluster):
    balancer.gateways[0].kill()
    leader = cluster.leader(TIMEOUT_S)
    cluster.kill(leader)
    cluster.restart(leader, wait=False)


# curl


def curl(url, token, route, body, *flags):
    command = ["curl", "-sS", "--noproxy", "*", "--fail-with-body", "--oauth2-bearer", token, *flags]
    done = subprocess.run(
        [*command, "--data-binary", "@-", f"{url}/v1/{route}"],
        input=json.dumps(body),
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
    )
    return done.returncode, json.loads(done.stdout)


@needs("curl")
def test_curl_shares_objects_with_python_and_exits_nonzero_on_refusal(gateway, token, name):
    large = "x" * (1024 * 1024 - 8)  # the body exceeds 1 MiB, so curl sends `Expect: 100-continue`
    assert curl(gateway.url, token, "variable/set", {"name": name, "value": large})[0] == 0
    assert Variable(name).get() == large
    with Lock(name) as lock:
        code, refusal = curl(gateway.url, token, "lock/acquire", {"name": name})
        assert (code, refusal["error"], refusal["applied"]) == (22, "held", "no")
        fence = lock.fence
    code, grant = curl(gateway.url, token, "lock/acquire", {"name": name, "ttl_ms": 600_000})
    assert code == 0
    assert grant["fencing_token"] > fence
    assert not Lock(name).acquire(blocking=False)
    assert curl(gateway.url, token, "lease/release", {"lease": grant["lease"]}) == (0, {})
    assert not Lock(name).locked()


@needs("curl")
@pytest.mark.parametrize(("forwards_keys", "total"), [(True, 1), (False, 2)])
def test_curl_retry_is_deduplicated_only_with_idempotency_key(balancer, token, name, forwards_keys, total):
    balancer.lose_next, balancer.forwards_keys = {"variable/add"}, forwards_keys
    flags = "--retry", "5", "--retry-all-errors", "-H", f"Idempotency-Key: {name}"
    assert curl(balancer.url, token, "variable/add", {"name": name}, *flags)[0] == 0
    assert Variable(name).get() == total


# Go


@pytest.fixture(scope="module")
def go_examples(tmp_path_factory):
    directory = tmp_path_factory.mktemp("go")
    subprocess.run(
        ["go", "build", "-buildvcs=false", "-o", directory, "./..."], cwd=EXAMPLES / "go", check=True
    )
    return directory


@needs("go")
def test_go_example_worker_stores_each_result_once_and_stops_cleanly(go_examples, balancer, start):
    balancer.lose_next = {"queue/claim", "transaction"}
    worker = start(balancer.url, go_examples / "worker")
    Queue("jobs").put_many(["a", "b"])
    assert [Queue("results").get(timeout=TIMEOUT_S) for _ in range(2)] == ["A", "B"]
    worker.terminate()
    assert worker.wait(TIMEOUT_S) == 0
    assert (Queue("jobs").unfinished(), Queue("results").unfinished()) == (0, 0)


@needs("go")
def test_go_example_waits_for_lock_held_by_python(go_examples, gateway, start):
    with Lock("report") as lock:
        program = start(gateway.url, go_examples / "lock")
        assert eventually(lock.waiters)
        Variable("reports").set(41)
    assert program.wait(TIMEOUT_S) == 0
    assert (Variable("reports").get(), Lock("report").locked()) == (42, False)


# TypeScript


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """A project outside the checkout, in which the manual's commands have built the examples."""
    if not all(map(shutil.which, ("node", "npm"))):
        pytest.skip("needs node and npm")
    project, clone = tmp_path_factory.mktemp("project"), tmp_path_factory.mktemp("clone")
    built = shutil.ignore_patterns("node_modules", "build")
    shutil.copytree(ROOT / "clients" / "typescript", clone / "clients" / "typescript", ignore=built)
    shutil.copytree(EXAMPLES / "typescript", project, dirs_exist_ok=True)
    page = (ROOT / "docs" / "integrations" / "typescript.md").read_text("utf-8")
    script = "".join(re.findall(r"(?ms)^```sh\n(.+?)^```", page)).replace("$HOME/raftcoord", str(clone))
    options = {"npm_config_audit": "false", "npm_config_prefer_offline": "true"}
    subprocess.run(["sh", "-ec", f"npm init -y\n{script}"], cwd=project, env=os.environ | options, check=True)
    shutil.rmtree(clone)
    return project


def test_typescript_example_takes_over_election_from_python(project, balancer, start):
    balancer.lose_next = {"lock/acquire", "election/announce"}
    with Election("scheduler", "python") as election:
        node = start(balancer.url, "node", project / "leader.mjs")
        assert eventually(election.waiters)
        fence = election.fence
    assert int(node.stdout.readline().split()[-1]) > fence
    assert election.leader() == "10.0.0.5:8000"
    assert balancer.is_every_loss_retried()
    node.terminate()
    assert node.wait(TIMEOUT_S) == 0
    assert not Lock("scheduler").locked()  # it has resigned


def test_typescript_example_worker_stores_each_result_once_and_stops(project, balancer, start):
    balancer.lose_next = {"queue/claim", "transaction"}
    Queue("jobs").put_many(["a", "b"])
    node = start(balancer.url, "node", project / "worker.mjs")
    assert [Queue("results").get(timeout=TIMEOUT_S) for _ in range(2)] == ["A", "B"]
    node.terminate()
    assert node.wait(TIMEOUT_S) == 0
    assert (Queue("jobs").unfinished(), Queue("results").unfinished()) == (0, 0)


def test_typescript_lock_survives_renewal_without_response(project, balancer, start):
    Variable("reports").set(0)
    balancer.ignore_next = {"lease/renew"}
    balancer.lose_next = {"lock/acquire", "transaction", "lease/release"}
    node = start(balancer.url, "node", project / "lock.mjs", LONGER_THAN_TTL_S)
    fence = int(node.stdout.readline().split()[-1])
    with Lock("report") as lock:
        assert (Variable("reports").get(), lock.fence > fence) == (1, True)
    assert node.wait(TIMEOUT_S) == 0
    assert not balancer.ignore_next
    assert balancer.is_every_loss_retried()


@pytest.mark.parametrize("work_s", [3, 3600], ids=["work ends in the pause", "work is aborted"])
def test_paused_typescript_lock_holder_is_fenced_from_writing(project, gateway, start, work_s):
    node = start(gateway.url, "node", project / "lock.mjs", work_s)
    assert node.stdout.readline()
    node.send_signal(signal.SIGSTOP)
    with Lock("report"):
        Variable("reports").set(-1)
    node.send_signal(signal.SIGCONT)
    assert node.wait(TIMEOUT_S) == 1
    assert Variable("reports").get() == -1


def test_typescript_prefix_watch_relists_after_revision_too_old(project, balancer, client, start):
    def shows(expected):
        return any(json.loads(line) == expected for line in node.stdout)

    Variable("config/a").set(1)
    node = start(balancer.url, "node", project / "watch.mjs")
    assert shows({"config/a": 1})
    Variable("config/b").set(None)
    Variable("config/a").delete()
    assert shows({"config/b": None})

    node.send_signal(signal.SIGSTOP)
    Variable("config/b").set(2)  # ends the watch that is in progress
    Variable("config/b").delete()
    # Several pages, and too many changes even if that watch responds late and includes some of them.
    many = {f"config/{number}": number for number in range(2 * CHANGES_MAX + 1)}
    with client.pipeline() as pipeline:
        for name, value in many.items():
            pipeline.set(Variable(name), value)
    node.send_signal(signal.SIGCONT)
    assert shows(many)
    assert "revision_too_old" in balancer.errors


# Compose


def test_compose_http_gateway_serves_requests_and_passes_health_check(cluster, token, name):
    service = yaml.safe_load((ROOT / "cluster" / "compose.yaml").read_text())["services"]["http"]
    image = dict(re.findall(r"(RAFTCOORD_\w+)=(\S+)", (ROOT / "cluster" / "Dockerfile").read_text()))
    assert (service["command"], service["ports"]) == (["http"], ["127.0.0.1:7403:7403"])
    assert image.pop("RAFTCOORD_HTTP_LISTEN") == "[::]:7403"
    environment = {**image, **service["environment"], "RAFTCOORD_ADDRESS": cluster.address}
    with GatewayProcess(None, environment=environment) as gateway:
        gateway.ok("variable/set", {"name": name, "value": 1}, token=token)
        assert Variable(name).get() == 1
        *runner, script = service["healthcheck"]["test"]
        assert runner == ["CMD-SHELL"]
        check = script.replace(":7403/", f":{gateway.port}/").replace("python3", '"$0"')
        assert subprocess.run(["sh", "-c", check, sys.executable]).returncode == 0
