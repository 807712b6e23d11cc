"""A gateway's memory stays bounded, whatever its callers send, and however slowly they read."""

import asyncio
import contextlib
import json
import os
import re
import resource
import socket
import ssl
import sys
from http.client import HTTPResponse
from pathlib import Path
from unittest import mock

import pytest
import yaml
from aiohttp import HttpVersion11

from raftcoord import Admin, Client, LocalCluster, Queue, Variable
from raftcoord.cli.commands.http import CONNECTIONS_DEFAULT
from raftcoord.http_api.buffers import REQUEST_FREE_BYTES, REQUESTS_BYTES_MAX, RESPONSES_BYTES_MAX
from raftcoord.http_api.capacity import WAITING_CALLS_MAX
from raftcoord.http_api.connections import (
    BODY_BYTES_MAX,
    SEND_TIMEOUT_S,
    ConnectionTable,
    HttpConnection,
)
from raftcoord.http_api.framing import json_response
from raftcoord.http_api.token_clients import TOKENS_MAX
from raftcoord.runtime.tls import _generate_self_signed
from tests.support import autojump_loop
from tests.support.gateway_process import TIMEOUT_S, GatewayProcess
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

CHART_VALUES = Path(__file__).parents[2] / "cluster/chart/values.yaml"
UNSENT = "raftcoord_http_response_buffer_bytes"
IN_PROGRESS = "raftcoord_http_requests_in_progress"
# The limits and the memory cap are divided by this. `make gateway-limits` runs the test at its full size.
DIVISOR = 1 if "RAFTCOORD_TEST_FULL_SIZE" in os.environ else 8
CONNECTIONS = CONNECTIONS_DEFAULT // DIVISOR
LIMITS = {
    "REQUESTS_BYTES_MAX": REQUESTS_BYTES_MAX // DIVISOR,
    "RESPONSES_BYTES_MAX": RESPONSES_BYTES_MAX // DIVISOR,
    "BODY_BYTES_MAX": BODY_BYTES_MAX // DIVISOR,
    "WAITING_CALLS_MAX": WAITING_CALLS_MAX // DIVISOR,
    "TOKENS_MAX": TOKENS_MAX // DIVISOR,
}
# Each of these timeouts would shed load, and so lower the peak.
NO_SHEDDING = {
    **dict.fromkeys(("IDLE_TIMEOUT_S", "SEND_TIMEOUT_S", "SESSION_TTL_S", "KEEP_ALIVE_INTERVAL_MAX_S"), 3600),
    "WAIT_TTL_MS": 3_600_000,
    "LEADER_TIMEOUT_S": 60,
    "SILENT_TICKS_MAX": 240,
}
ESCAPED = "\x01" * 1_000_000  # 6 MB as JSON, which is more than the kernel buffers


def compact(body):
    return json.dumps(body, separators=(",", ":")).encode()


class Caller:
    """A connection that reads only when it is told to."""

    def __init__(self, stack, gateway, token=""):
        self._token = token
        self._socket = socket.create_connection((gateway.host, gateway.port), TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if gateway.tls is not None:
            self._socket = gateway.tls.wrap_socket(self._socket)
        stack.enter_context(self._socket)

    def send(self, route, body):
        head = f"POST /v1/{route} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {self._token}\r\n"
        self._socket.sendall(b"%sContent-Length: %d\r\n\r\n%s" % (head.encode(), len(body), body))

    def begin(self, stack, route, body):
        """Send a request, and read only the head of the response."""
        self.send(route, body)
        response = stack.enter_context(HTTPResponse(self._socket))
        response.begin()
        return response

    def post(self, route, body):
        with contextlib.ExitStack() as stack:
            response = self.begin(stack, route, body)
            response.read()
            return response.status


@contextlib.contextmanager
def stalled_reader(cluster, client, name, **constants):
    """Yield a gateway whose whole response budget one caller has taken, and that caller's response."""
    Variable(name, client).set(ESCAPED)
    constants = {"RESPONSES_BYTES_MAX": 6_100_000, "METRICS_CACHE_S": 0, **constants}
    with GatewayProcess(cluster.address, constants=constants) as gateway, contextlib.ExitStack() as stack:
        response = Caller(stack, gateway).begin(stack, "variable/get", compact({"name": name}))
        assert response.status == 200
        yield gateway, response


def is_cut_off(response):
    try:
        return len(b"".join(iter(lambda: response.read(65536), b""))) < 6_000_000
    except ConnectionResetError:
        return True


def test_gateway_aborts_unread_response_after_send_timeout(cluster, client, name):
    with stalled_reader(cluster, client, name, SEND_TIMEOUT_S=0.5) as (gateway, response):
        gateway.await_requests(0)
        assert is_cut_off(response)
        assert gateway.metric(UNSENT) == 0


def test_gateway_sends_whole_response_to_slow_reader():
    async def main():
        writer, response = mock.AsyncMock(), json_response("x" * 1_000_000)
        writer.drain = lambda: asyncio.sleep(SEND_TIMEOUT_S / 2)
        request, body = mock.Mock(writer=writer, keep_alive=True, version=HttpVersion11), response.body
        await HttpConnection(mock.Mock(), ConnectionTable(1)).send_large(request, response, may_refuse=True)
        assert b"".join(call.args[0] for call in writer.write.call_args_list).endswith(b"\r\n\r\n" + body)

    autojump_loop.run(main())


def test_small_response_waits_until_paused_transport_drains():
    async def main():
        request = mock.Mock(writer=mock.AsyncMock(), keep_alive=True, version=HttpVersion11)
        request.protocol.transport.is_closing.return_value = False
        for is_paused in (False, True):
            request.protocol.writing_paused = is_paused
            await json_response("small").prepare(request)
            assert request.writer.drain.await_count == is_paused

    autojump_loop.run(main())


def test_gateway_evicts_stalled_reader_to_free_response_budget(cluster, client, name):
    with stalled_reader(cluster, client, name, STALL_S=0, SEND_TIMEOUT_S=600) as (gateway, response):
        assert gateway.ok("variable/get", {"name": name})["value"] == ESCAPED
        assert is_cut_off(response)


def test_full_gateway_response_budget_refuses_large_read_but_not_claim(cluster, client, name):
    with stalled_reader(cluster, client, name, STALL_S=600, SEND_TIMEOUT_S=600) as (gateway, response):
        assert gateway.post("variable/get", {"name": name}).error == (503, "unavailable", "no")
        assert gateway.ok("variable/get", {"name": f"{name}-small"})["revision"] == 0
        Queue(name, client=client).put(ESCAPED)
        assert gateway.ok("queue/claim", {"name": name})["value"] == ESCAPED
        assert is_cut_off(response)


def memory_bytes(process, field):
    return int(re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())[1]) << 10


@contextlib.contextmanager
def capped_gateway(cluster, directory):
    """Yield an HTTPS gateway that can allocate only its share of the chart's memory limit."""
    chart_bytes = int(yaml.safe_load(CHART_VALUES.read_text())["http"]["memory"].removesuffix("Gi")) << 30
    for file, content in zip(("cert", "key"), _generate_self_signed(), strict=True):
        (directory / file).write_bytes(content)
    flags = "--tls-cert", directory / "cert", "--tls-key", directory / "key", "--connections-max", CONNECTIONS
    constants = {**LIMITS, **NO_SHEDDING, "METRICS_CACHE_S": 0}
    with GatewayProcess(cluster.address, *flags, constants=constants) as gateway:
        gateway.tls = ssl.create_default_context(cafile=directory / "cert")
        gateway.tls.check_hostname, gateway.tls.verify_flags = False, ssl.VERIFY_X509_PARTIAL_CHAIN
        idle_bytes = memory_bytes(gateway.process, "VmRSS")
        cap_bytes = idle_bytes + (chart_bytes - idle_bytes) // DIVISOR
        cap_bytes = min(cap_bytes + 5 * 6_000_000, chart_bytes)  # converting `ESCAPED` does not scale down
        resource.prlimit(gateway.process.pid, resource.RLIMIT_DATA, (cap_bytes, cap_bytes))
        yield gateway
        peak_bytes = memory_bytes(gateway.process, "VmHWM")
        print(f"MiB: {idle_bytes >> 20} idle, {peak_bytes >> 20} at the peak, {cap_bytes >> 20} allowed")
        assert peak_bytes < cap_bytes


@pytest.fixture
def many_files():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if hard < 2 * CONNECTIONS:
        pytest.skip(f"needs {2 * CONNECTIONS} open files")
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * CONNECTIONS), hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def waiting_put(size_bytes):
    """Return a put whose value takes twelve times its size as Python objects."""
    return compact({"name": "full", "value": ["ab"] * (size_bytes // 5), "wait_ms": 50_000})


def fill_waiting_calls(gateway, callers, pacer):
    """Give every caller a waiting request, as large as the budgets allow."""
    large, small = waiting_put(1_700_000 // DIVISOR), waiting_put(REQUEST_FREE_BYTES - 1000)
    large_count = (LIMITS["REQUESTS_BYTES_MAX"] - LIMITS["BODY_BYTES_MAX"]) // len(large)
    put_count = LIMITS["WAITING_CALLS_MAX"] - 16  # a token never has more than it leaves free
    watch = compact({"name": "unset", "revision": 0, "wait_ms": 50_000}).ljust(len(small))
    already_count = gateway.metric(IN_PROGRESS)
    for number, caller in enumerate(callers):
        if number < put_count:
            caller.send("queue/put", large if number < large_count else small)
        else:
            caller.send("variable/watch", watch)
        if number < large_count or number % 50 == 0:  # a burst would keep the leader from responding in time
            assert pacer.post("variable/add", b'{"name": "pace"}') == 200
    assert eventually(lambda: gateway.metric(IN_PROGRESS) == already_count + len(callers))


@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
def test_gateway_at_all_limits_fits_helm_chart_memory_limit(tmp_path, many_files):
    with (
        LocalCluster(1) as cluster,
        capped_gateway(cluster, tmp_path) as gateway,
        contextlib.ExitStack() as stack,
    ):
        with Client(cluster.address):
            Queue("full", maxsize=1).put("item")
            Variable("escaped").set(ESCAPED)
            Variable("medium").set("x" * 60_000)
        admin = Admin(cluster.address, secret=cluster.secret)
        tokens = [admin.add_token(f"t{number}", write=["*"]) for number in range(LIMITS["TOKENS_MAX"])]
        callers = [Caller(stack, gateway, tokens[number % len(tokens)]) for number in range(CONNECTIONS - 1)]
        for caller in callers:  # every connection's buffers grow to their largest size
            assert caller.post("variable/get", compact({"name": "medium"}).ljust(40_000)) == 200
        last = callers.pop()

        for _ in range(30):
            assert callers.pop().begin(stack, "variable/get", b'{"name": "escaped"}').status in (200, 503)
        assert gateway.metric(UNSENT) > LIMITS["RESPONSES_BYTES_MAX"] - 7_000_000
        fill_waiting_calls(gateway, callers, last)

        nested = b"[" * 60 + b"]" * 60  # the JSON that takes the most memory to decode
        value = b",".join([nested] * (LIMITS["BODY_BYTES_MAX"] // len(nested + b",") - 10))
        status = last.post("variable/set", b'{"name": "a", "value": [%s]}' % value)
        assert status == (413 if len(value) > 2**21 else 200)
        assert last.post("lock/acquire", b'{"name": "still-works"}') == 200
