"""The manual's nginx and HAProxy configurations work, in front of real gateways."""

import contextlib
import copy
import os
import re
import shutil
import socket
import ssl
import subprocess
from pathlib import Path

import pytest

from raftcoord import Admin, Client, LocalCluster, Queue
from raftcoord.http_api.capacity import LEADER_TIMEOUT_S
from raftcoord.http_api.connections import BODY_BYTES_MAX
from raftcoord.http_api.routes.base import WAIT_MS_MAX
from raftcoord.runtime.tls import _generate_self_signed
from tests.support.gateway_process import GatewayProcess
from tests.support.loopback import free_addresses
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

PAGE = Path(__file__).parents[2] / "docs/operations/http-proxies.md"
BLOCKS = re.findall(r"```\w+\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
CONFIGS = dict(zip(("nginx", "haproxy"), BLOCKS, strict=True))
NGINX_PATHS = "access_log off; " + "".join(
    f"{kind}_temp_path {kind}; " for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
)
NGINX_FLAGS = "-e", "stderr", "-p", ".", "-g", "daemon off; master_process off; pid nginx.pid;", "-c"


@pytest.fixture(scope="module")
def site():
    """A cluster with a token, and two gateways."""
    with (
        LocalCluster(1) as cluster,
        GatewayProcess(cluster.address, "--behind-proxy") as first,
        GatewayProcess(cluster.address, "--behind-proxy") as second,
    ):
        first.token = Admin(cluster.address, secret=cluster.secret).add_token("caller", write=["*"])
        yield cluster, first, second


def accepts_connections(host, port):
    with contextlib.suppress(ConnectionError), socket.create_connection((host, port)):
        return True
    return False


@pytest.fixture(scope="module", params=CONFIGS)
def proxy(request, site, tmp_path_factory):
    """The first gateway's test client, pointed at the proxy."""
    program = shutil.which(request.param) or shutil.which(request.param, path="/usr/sbin")
    if program is None:
        pytest.skip(f"{request.param} is missing (Debian: {request.param})")
    directory, (address,) = tmp_path_factory.mktemp("proxy"), free_addresses(1)
    (directory / "proxy.pem").write_bytes(b"".join(_generate_self_signed()))
    config = (
        CONFIGS[request.param].replace("10.0.0.100:443", address).replace("/etc/raftcoord", str(directory))
    )
    for number, gateway in enumerate(site[1:], 1):
        config = config.replace(f"10.0.0.{number}:7403", f"{gateway.host}:{gateway.port}")
    assert "10.0.0." not in config
    (directory / "config").write_text(config.replace("http {", "http { " + NGINX_PATHS))
    caller = copy.copy(site[1])
    caller.port = int(address.rpartition(":")[2])
    caller.tls = ssl.create_default_context(cafile=directory / "proxy.pem")
    caller.tls.check_hostname, caller.tls.verify_flags = False, ssl.VERIFY_X509_PARTIAL_CHAIN
    flags = NGINX_FLAGS if request.param == "nginx" else ("-db", "-f")
    with subprocess.Popen([program, *flags, directory / "config"], cwd=directory) as process:
        try:
            assert eventually(lambda: accepts_connections(caller.host, caller.port))
            yield caller
        finally:
            process.kill()


def test_reverse_proxy_config_passes_maximum_body_size(proxy, name):
    value = "x" * (2**20 - 5)
    proxy.ok("variable/set", f'{{"name": "{name}", "value": "{value}"}}'.encode().ljust(BODY_BYTES_MAX))
    assert proxy.ok("variable/get", {"name": name}, headers={"Host": "api.example.com"})["value"] == value


def test_disconnect_behind_reverse_proxy_cancels_waiting_claim(site, proxy, name):
    def waiting():
        return sum(info.waiting for info in client.names() if info.name == name)

    with Client(site[0].address, token=proxy.token) as client:
        stopped = proxy.send("queue/claim", {"name": name, "wait_ms": WAIT_MS_MAX}, key=name)
        assert eventually(lambda: waiting() == 1)
        stopped.hang_up()
        assert eventually(lambda: waiting() == 0, within_s=WAIT_MS_MAX / 1000 - 10)
        Queue(name, client=client).put("job")
    assert proxy.ok("queue/claim", {"name": name})["deliveries"] == 1


@pytest.mark.parametrize(("protocol", "status"), [("TLSv1.2", 502), ("TLSv1.3", 200)])
def test_nginx_reaches_an_https_gateway_only_with_tls_1_3(site, tmp_path, protocol, status):
    program = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
    if program is None:
        pytest.skip("nginx is missing (Debian: nginx)")
    pem, (address,) = tmp_path / "gateway.pem", free_addresses(1)
    pem.write_bytes(b"".join(_generate_self_signed()))
    with GatewayProcess(site[0].address, "--tls-cert", pem, "--tls-key", pem) as gateway:
        location = f"location / {{ proxy_pass {gateway.url}; proxy_ssl_protocols {protocol}; }}"
        (tmp_path / "config").write_text(
            f"events {{}} http {{ {NGINX_PATHS} server {{ listen {address}; {location} }} }}"
        )
        caller = copy.copy(gateway)
        caller.port = int(address.rpartition(":")[2])
        with subprocess.Popen([program, *NGINX_FLAGS, tmp_path / "config"], cwd=tmp_path) as process:
            try:
                assert eventually(lambda: accepts_connections(caller.host, caller.port))
                assert caller.get("/healthz").status == status
            finally:
                process.kill()


@pytest.mark.parametrize("program", CONFIGS)
def test_reverse_proxy_timeouts_exceed_longest_http_call(program):
    timeouts = re.findall(r"(?:proxy_read_timeout|timeout client|timeout server) (\d+)s", CONFIGS[program])
    assert min(map(int, timeouts)) > WAIT_MS_MAX / 1000 + LEADER_TIMEOUT_S


@pytest.mark.skipif("RAFTCOORD_TEST_FULL_SIZE" not in os.environ, reason="`make gateway-limits` runs it")
def test_longest_http_wait_completes_through_reverse_proxy(proxy, name):
    assert proxy.post("queue/claim", {"name": name, "wait_ms": WAIT_MS_MAX}).error == (409, "empty", "no")
