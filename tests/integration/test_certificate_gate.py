"""Real replicas and gateways that require client certificates, with their commands and clients."""

import contextlib
import json
import os
import re
import socket
import ssl
import subprocess
import sys
import urllib.request
from functools import partial
from pathlib import Path

import pytest

import raftcoord
from jepsen_tests.live.deployment import CannotStart, Deployment
from jepsen_tests.releases import PREVIOUS, is_in_git_history, unpack
from raftcoord import Admin, CertificateError, Client, LocalCluster, Variable
from raftcoord.http_api.routes import ROUTES
from raftcoord.protocol.authentication import CERTIFICATE_NEEDED, PROVE
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION, FrameDecoder, encode_frame
from raftcoord.protocol.tokens import SECRET_PRINCIPAL
from tests.support.company_ca import CLIENT_AUTH, Company, Issued, flags_of, install
from tests.support.gated_cluster import CLI, WAIT_S, GatedCluster
from tests.support.gateway_process import GatewayProcess
from tests.support.server_harness import session_options
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

PACKAGE = Path(raftcoord.__file__).parent
PROBES_AND_METRICS = {"/healthz", "/readyz", "/metrics"}
HELLOS = [
    ("session", session_options()),
    ("session", {**session_options(b"p" * 16), "pooled": True}),
    ("observer", {}),
    ("standby", {}),
    (PROVE, {"token": "app", "nonce": bytes(32)}),
    (PROVE, {"token": SECRET_PRINCIPAL, "nonce": bytes(32)}),
]


@pytest.fixture(scope="module")
def company(tmp_path_factory):
    return Company(tmp_path_factory.mktemp("company"))


@pytest.fixture(scope="module")
def cluster(company):
    with GatedCluster(company, 1, is_gated=True) as cluster:
        yield cluster


@contextlib.contextmanager
def gateway_of(cluster, own_certificate):
    company, environment = cluster.company, {"RAFTCOORD_CLIENT_CERT": own_certificate}
    with GatewayProcess(cluster.address, *flags_of(company.gated), environment=environment) as gateway:
        gateway.token, gateway.tls = cluster.token, company.context(company.client_file)
        yield gateway


def found_in(path: str, pattern: str) -> set[str]:
    return set(re.findall(pattern, (PACKAGE / path).read_text("utf-8")))


def response_to(address: str, context: ssl.SSLContext | None, kind: str, options: dict) -> list:
    host, port = address.split(":")
    connection, decoder = socket.create_connection((host, int(port)), WAIT_S), FrameDecoder()
    with context.wrap_socket(connection, server_hostname=host) if context else connection as connection:
        connection.sendall(encode_frame([MAGIC, PROTOCOL_VERSION, kind, options]))
        while data := connection.recv(65_536):
            for message in decoder.feed(data):
                return message[2:]
    return []


def test_every_connection_and_gateway_route_is_refused_without_a_certificate(cluster, company):
    listeners = {
        file.relative_to(PACKAGE).as_posix()
        for file in PACKAGE.rglob("*.py")
        if "network.listen(" in file.read_text("utf-8") and "testing" not in file.parts[-4:]
    }
    assert listeners == {
        "server/replica.py",
        "http_api/server.py",
        "server/ops/http_server.py",  # serves only the probes and metrics
        "peers/transport.py",  # serves only replicas, which `tls_ca` and the secret admit
    }
    assert found_in("server/ops/http_server.py", r'"(/[\w.]+)":') == PROBES_AND_METRICS
    kinds = found_in("server/api/handshake.py", r'kind == "(\w+)"') | {PROVE}
    assert kinds == {kind for kind, _ in HELLOS}

    without, certified = company.context(), company.context(company.client_file)
    for mode in ("observe", "on"):
        cluster.admin.access(mode)
        for kind, options in HELLOS:
            for context in (None, without):
                refusal = response_to(cluster.address, context, kind, options)
                assert refusal == [Code.UNAUTHENTICATED, CERTIFICATE_NEEDED], (mode, kind)
            code, payload = response_to(cluster.address, certified, kind, options)
            assert code == Code.OK or (mode == "on" and "a token is required" in payload), (mode, kind)
    assert "a client certificate" in {refusal.missing for refusal in cluster.admin.last_refusals()}

    for page in PROBES_AND_METRICS:
        for scheme in ("http", "https"):
            url = f"{scheme}://{cluster.ops_addresses[0]}{page}"
            with urllib.request.urlopen(url, timeout=WAIT_S, context=without) as response:
                assert response.status == 200

    with gateway_of(cluster, company.client_file) as gateway:
        routes = {route.path for route in ROUTES}
        described = {path for path in gateway.get("/openapi.json").body["paths"] if path.startswith("/v1/")}
        assert described == {f"/v1/{route}" for route in routes}
        pages = found_in("http_api/server.py", r'"(/[\w.]+)": self\.')
        assert pages > PROBES_AND_METRICS
        for context in (certified, without, None):
            gateway.tls, is_admitted = context, context is certified
            replies = {route: gateway.post(route, {}) for route in (*routes, "no/route")}
            replies |= {page: gateway.get(page) for page in pages}
            refused = {path for path, reply in replies.items() if reply.status == 401}
            assert refused == (set() if is_admitted else replies.keys() - PROBES_AND_METRICS)
            assert all("client certificate" in replies[path].body["message"] for path in refused)
            assert all(replies[page].status == 200 for page in PROBES_AND_METRICS)
        assert gateway.metric('raftcoord_certificate_left_seconds{setting="tls_client_ca"}') > 0
        gateway.tls = company.context(company.issue_client("foreign", Issued("other")))
        with contextlib.closing(gateway.connect()) as foreign:
            foreign.connect()
            with pytest.raises(ssl.SSLError, match="UNKNOWN_CA"):
                foreign.sock.recv(1)


def test_tls_sessions_are_never_resumed(cluster, company):
    """A resumed session would skip the current `tls_client_ca`."""
    context = company.context(company.client_file)
    with gateway_of(cluster, company.client_file) as gateway:
        hello = encode_frame([MAGIC, PROTOCOL_VERSION, "observer", {}])
        requests = {
            int(cluster.address.split(":")[1]): hello,
            gateway.port: b"GET /healthz HTTP/1.1\r\nHost: gateway\r\n\r\n",
        }
        for port, request in requests.items():
            plain = socket.create_connection(("127.0.0.1", port), WAIT_S)
            with context.wrap_socket(plain, server_hostname="127.0.0.1") as connection:
                connection.sendall(request)
                assert connection.recv(1024)  # tickets would have arrived before this response
                assert not connection.session.has_ticket


def test_gateway_with_a_bad_certificate_of_its_own_is_unavailable_until_renewed(cluster, company):
    own = company.issue_client("gateway", age_days=2, left_days=-1)
    with gateway_of(cluster, own) as gateway:
        assert gateway.post("variable/add", {"name": "visits"}).error == (503, "unavailable", "no")
        assert eventually(lambda: "it has expired" in gateway.log)  # another thread writes the log
        assert gateway.get("/readyz").status == 503
        assert gateway.post("variable/add", {"name": "visits"}, token="").status == 401
        company.issue_client("gateway")
        assert gateway.ok("variable/add", {"name": "visits"})["value"] == 1
        assert gateway.get("/readyz").status == 200
        install(Path(own), b"")  # a new token's connection uses the previous files too
        token = cluster.admin.add_token("later", write=["*"])
        assert gateway.ok("variable/add", {"name": "visits"}, token=token)["value"] == 2


def test_gateway_does_not_blame_a_cached_token_for_its_own_certificate(cluster, company):
    with gateway_of(cluster, company.issue_client("gateway")) as gateway:
        lease = gateway.ok("lock/acquire", {"name": "job", "ttl_ms": 600_000})["lease"]
        company.issue_client("gateway", age_days=2, left_days=-1)
        cluster.roll(is_gated=True)
        assert gateway.post("variable/get", {"name": "job"}).status == 503
        assert gateway.post("lease/renew", {"lease": lease}).status == 503
        company.issue_client("gateway")
        assert eventually(lambda: gateway.post("lease/release", {"lease": lease}).status == 200)


def run(*arguments, **environment):
    done = subprocess.run(
        [*CLI, *map(str, arguments)], env=os.environ | environment, capture_output=True, text=True
    )
    return done.returncode, " ".join((done.stdout + done.stderr).split())


def test_gateway_does_not_start_with_unusable_certificate_options(cluster, company):
    empty, own = install(company.directory / "empty", b""), flags_of(company.server)
    for flags, text in (
        ([*own, f"--tls-client-ca={empty}"], "empty is empty"),
        ([*own, "--tls-client-ca="], "--tls-client-ca is empty"),
        ([f"--tls-client-ca={company.root_file}"], "needs --tls-cert"),
        ([f"--client-cert={empty}"], "cannot load client_cert"),
    ):
        code, output = run("http", f"--address={cluster.address}", "--listen=127.0.0.1:0", *flags)
        assert (code, text in output) == (2, True), output


def test_admin_and_status_name_a_certificate_problem(cluster, company, tmp_path):
    foreign_ca = install(company.directory / "other.crt", Issued("other").pem)
    for files, cause in (
        ({}, "a client certificate is required"),
        ({"client_cert": company.issue_client("old", age_days=2, left_days=-1)}, "it has expired"),
        ({"client_cert": company.client_file, "server_ca": foreign_ca}, "a CA in server_ca"),
    ):
        for credential in ({"token": cluster.token}, {"secret": cluster.secret}):
            admin = Admin(cluster.address, **credential, **files)
            for call in (admin.members, admin.init, admin.tokens, partial(admin.backup, tmp_path / "backup")):
                with pytest.raises(CertificateError, match=cause):
                    call()
        code, output = run(
            "status", "--address", cluster.address, *flags_of(files), RAFTCOORD_TOKEN=cluster.token
        )
        assert code != 0
        assert re.search(f"Access denied.*{cause}.*Check --client-cert", output), output
        assert not re.search("unreachable|systemctl|RAFTCOORD_TOKEN", output)


def test_certificate_options_reach_the_command_and_its_children(cluster, company):
    own = Issued("split", company.issuing, CLIENT_AUTH)
    cert, key = (
        install(company.directory / name, pem) for name, pem in (("c", own.chain), ("k", own.key_pem))
    )
    environment = {"RAFTCOORD_ADDRESS": cluster.address, "RAFTCOORD_TOKEN": cluster.token}
    child = "--", *CLI, "variable", "add", "children", "1"
    assert run("--client-key", key, "lock", "--client-cert", cert, "x", *child, **environment) == (0, "1")
    assert run("--client-cert", company.client_file, "ls", RAFTCOORD_CLIENT_KEY=key, **environment)[0] == 0


def test_config_option_presents_the_certificate_of_the_replica(cluster, company):
    def members(text, *flags):
        return run(
            "member", "list", "--config", install(company.directory / "copy.toml", text.encode()), *flags
        )

    gated = cluster.config_file(0).read_text()
    ungated = re.sub("tls_client_ca.*\n", "", gated)  # as during a rolling restart
    assert members(ungated)[0] == 0
    assert "is required" in members(ungated.replace("server.pem", "absent.pem"))[1]  # it has connected
    assert "absent.pem" in members(gated.replace("server.pem", "absent.pem"))[1]
    assert members(gated.replace("server.pem", "absent.pem"), "--client-cert", company.client_file)[0] == 0
    code, output = run("status", "--json", "--config", cluster.config_file(0))
    assert json.loads(output)["leader"] == "r0"
    assert run("quota", "list", "--config", cluster.config_file(0))[0] == code == 0


@pytest.mark.skipif(not is_in_git_history(PREVIOUS), reason="needs a git checkout")
def test_client_of_previous_release_learns_that_it_needs_a_certificate(cluster, tmp_path):
    program = f"import raftcoord; raftcoord.Client({cluster.address!r}).connect()"
    environment = os.environ | {"RAFTCOORD_TOKEN": cluster.token}
    done = subprocess.run(
        [sys.executable, "-c", program],
        cwd=unpack(PREVIOUS, tmp_path),
        env=environment,
        capture_output=True,
        text=True,
    )
    assert f"CertificateError: {cluster.address}: {CERTIFICATE_NEEDED}" in done.stderr


def test_live_run_uses_the_certificate_variables(cluster, company, monkeypatch):
    monkeypatch.chdir(company.directory)
    monkeypatch.setenv("RAFTCOORD_TOKEN", cluster.token)
    deployment = Deployment(cluster.address, "jepsen/run")
    with pytest.raises(CannotStart, match=r"^cannot connect .* a client certificate is required"):
        deployment.check_access()
    monkeypatch.setenv("RAFTCOORD_CLIENT_CERT", "app.pem")
    deployment.check_access()
    assert deployment.environment_for("c1")["RAFTCOORD_CLIENT_CERT"] == company.client_file


def test_local_clusters_and_fixtures_ignore_the_certificate_variables(company, tmp_path, monkeypatch):
    monkeypatch.setenv("RAFTCOORD_CLIENT_CERT", company.client_file)
    monkeypatch.setenv("RAFTCOORD_SERVER_CA", company.root_file)
    with LocalCluster(1, host="127.0.0.1") as local, Client(local.address, token=local.token, server_ca=""):
        assert Variable("x").add(1) == 1
    with pytest.raises(TypeError, match="tls_client_ca"):  # its own status requests would be refused
        LocalCluster(1, **company.gated)
    (tmp_path / "test_app.py").write_text(
        "import raftcoord\n"
        "def test_client(raftcoord_client): raftcoord.Variable('x').set(1)\n"
        "def test_environment(raftcoord_env): raftcoord.Client().connect()\n"
    )
    private = "import raftcoord; raftcoord.Client(); raftcoord.Variable('x').set(1)"
    for arguments in (["-m", "pytest", "-q"], ["-c", private]):
        done = subprocess.run([sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
