"""Bad input and every limit get a quick, clear refusal, and change nothing."""

import codecs
import contextlib
import gzip
import json
import socket
import subprocess
import sys
import zlib
from email.utils import parsedate_to_datetime
from http.client import parse_headers

import pytest

from raftcoord import Lock
from raftcoord.cli.app import run
from raftcoord.cli.commands import http as http_command
from raftcoord.http_api.connections import BODY_BYTES_MAX
from tests.support.gateway_process import TIMEOUT_S, GatewayProcess, PendingRequest, read_reply
from tests.support.waiting import eventually

BAD, LARGE = (400, "bad_request", "no"), (413, "too_large", "no")
PADDING = b"Padding: %s\r\n" % (b"x" * 8000)
SET = {"name": "refused", "value": 1}
HEAD = b"POST /v1/variable/set HTTP/1.1\r\nHost: gateway\r\n"


def nested(depth):
    return b'{"name": "refused", "value": ' + b"[" * depth + b"]" * depth + b"}"


@contextlib.contextmanager
def raw(gateway, data=b""):
    with socket.create_connection((gateway.host, gateway.port), TIMEOUT_S) as connection:
        connection.sendall(data)
        with connection.makefile("rb") as responses:
            yield connection, responses


def raw_error(responses):
    """Read a response after which the gateway closes the connection."""
    head, _, body = responses.read().partition(b"\r\n\r\n")
    return int(head.split()[1]), json.loads(body)["error"]


REFUSALS = {
    "empty body": ("variable/set", b"", BAD),
    "not JSON": ("variable/set", b"name=refused", BAD),
    "not an object": ("variable/set", b"[]", BAD),
    "invalid UTF-8": ("variable/set", b'{"name": "refused", "value": "\xff"}', BAD),
    "lone surrogate": ("variable/set", b'{"name": "\\ud800", "value": 1}', BAD),
    "NaN": ("variable/set", b'{"name": "refused", "value": NaN}', BAD),
    "huge float": ("variable/set", b'{"name": "refused", "value": 1e999}', BAD),
    "huge integer": ("variable/set", {**SET, "value": 2**64}, BAD),
    "missing field": ("variable/set", {"name": "refused"}, BAD),
    "unknown field": ("variable/set", {**SET, "ttl": 1}, BAD),
    "empty name": ("variable/set", {**SET, "name": ""}, BAD),
    "name of many characters": ("variable/set", {**SET, "name": "n" * 510}, BAD),
    "name of many bytes": ("variable/set", {**SET, "name": "é" * 300}, LARGE),
    "prefix of many bytes": ("prefix/list", {"prefix": "é" * 300 + "/"}, LARGE),
    "prefix without slash": ("prefix/list", {"prefix": "jobs"}, BAD),
    "prefix with newline": ("prefix/watch", {"prefix": "jobs/\n", "revision": 0}, BAD),
    "long namespace": (f"variable/set?namespace={'n' * 600}", SET, LARGE),
    "empty namespace": ("variable/set?namespace=", SET, BAD),
    "two namespaces": ("variable/set?namespace=a&namespace=b", SET, BAD),
    "misspelled namespace": ("variable/set?namspace=a", SET, BAD),
    "deep value": ("variable/set", nested(65), BAD),
    "very deep value": ("variable/set", nested(200_000), BAD),
    "large value": ("variable/set", {**SET, "value": "x" * 2**20}, LARGE),
    "large body": ("variable/set", json.dumps(SET).encode() + b" " * BODY_BYTES_MAX, LARGE),
    "large headers": ("queue/put", {**SET, "headers": {"a": "x" * 20_000}}, LARGE),
    "ack without lease": ("transaction", {"set": [SET], "ack": True}, BAD),
    "window without key": ("queue/put", {**SET, "deduplication_window_ms": 1}, BAD),
    "long wait": ("lock/acquire", {"name": "refused", "wait_ms": 50_001}, BAD),
    "short TTL": ("lock/acquire", {"name": "refused", "ttl_ms": 999}, BAD),
    "cost above limit": ("rate-limit/acquire", {"name": "refused", "limit": 1, "per_ms": 1, "cost": 2}, BAD),
    "two changes of a variable": ("transaction", {"set": [SET, SET]}, BAD),
    "many changes": ("transaction", {"set": [SET], "put": [SET] * 64}, BAD),
    "unknown route": ("variable/sett", SET, (404, "not_found", "no")),
}


@pytest.mark.parametrize("case", REFUSALS)
@pytest.mark.parametrize("key", [None, "key"])
def test_gateway_rejects_invalid_request_without_side_effects(gateway, case, key):
    route, body, error = REFUSALS[case]
    assert gateway.post(route, body, key=key).error == error
    assert gateway.ok("variable/get", {"name": "refused"})["revision"] == 0


def test_gateway_accepts_requests_at_size_limits(gateway, name):
    gateway.ok("variable/set", nested(64).replace(b"refused", name.encode()))
    gateway.ok("variable/set", {"name": "n" * 509, "value": "x" * (2**20 - 5)}, key="k" * 255)


def test_gateway_accepts_bom_and_rejects_compressed_body_with_415(gateway, name):
    body = json.dumps({"name": name}).encode()
    gateway.ok("variable/get", codecs.BOM_UTF8 + body)
    for harmless in ("identity", "UTF-8"):
        gateway.ok("variable/get", body, headers={"Content-Encoding": harmless})
    for encoding, compress in (("gzip", gzip.compress), ("deflate", zlib.compress)):
        reply = gateway.post("variable/get", compress(body), headers={"Content-Encoding": encoding})
        assert reply.error == (415, "unsupported_encoding", "no")
        assert reply.headers["Accept-Encoding"] == "identity"
    assert gateway.post("variable/get", gzip.compress(body)).error == (400, "bad_request", "no")
    invalid = gateway.post("variable/get", b'{"name": 7}', headers={"Content-Encoding": "UTF-8"})
    assert invalid.error == (400, "bad_request", "no")


BROWSER = {"User-Agent": "Mozilla/5.0"}


def test_gateway_rejects_tokenless_browser_request_to_public_host_name(gateway):
    def status(host, **headers):
        return gateway.post(
            "variable/get", {"name": "a"}, headers={"Host": host, **BROWSER, **headers}
        ).status

    for host in ("example.com", "Example.com.:7403", "localhost.example.com", "127.0.0.1.example.com:80"):
        assert status(host) == 403
        assert status(host, **{"User-Agent": "curl/8"}) == 200
        assert status(host, **{"X-Forwarded-For": "192.0.2.1"}) == 200
        assert gateway.get("/healthz", {"Host": host}).status == 200
    local = "localhost:1", "192.0.2.1", "[::1]:7403", "[::ffff:127.0.0.1]", "gateway", "host.docker.internal"
    for host in (*local, "raftcoord-http.default.svc:7403", "raftcoord-http.default.svc.cluster.local."):
        assert status(host) == 200


def test_gateway_allowed_hosts_option_admits_listed_host_names(cluster):
    def get(host):
        return gateway.post("variable/get", {"name": "a"}, headers={"Host": host, **BROWSER})

    with GatewayProcess(cluster.address, "--allowed-hosts", "a.example.com, B.example.com:7403") as gateway:
        assert get("A.example.com.:80").status == get("b.example.com").status == 200
        for host in ("example.com", "c.a.example.com"):
            assert get(host).status == 403
            assert "--allowed-hosts" in get(host).body["message"]


def test_gateway_rejects_bad_key_origin_method_and_path(gateway):
    for key in ("k" * 256, "two words", "é"):
        assert gateway.post("variable/set", SET, key=key).error == BAD
    for origin in ("https://example.com", "null"):
        assert gateway.post("variable/set", SET, headers={"Origin": origin}).error[:2] == (
            403,
            "permission_denied",
        )
        assert gateway.get("/metrics", {"Origin": origin}).status == 403
    reply = gateway.get("/v1/variable/set")
    assert (reply.error, reply.headers["Allow"]) == ((405, "method_not_allowed", "no"), "POST")
    assert gateway.get("/").error == (404, "not_found", "no")


@pytest.mark.parametrize(
    "data",
    [
        b"\x00\x00\x00\x05secret\r\n\r\n",
        HEAD + b"Authorization Bearer secret\r\n\r\n",
        HEAD + b"Authorization: Bearer secret" + b"x" * 9000 + b"\r\n\r\n",
        HEAD + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\nsecret",
        HEAD + b"Transfer-Encoding: chunked\r\n\r\nsecret\r\n",
    ],
    ids=["binary", "no colon", "long header", "two lengths", "bad chunk"],
)
def test_malformed_http_gets_json_error_and_is_not_logged(gateway, data):
    with raw(gateway, data) as (_, responses):
        assert raw_error(responses) == BAD[:2]
    assert "secret" not in gateway.log


@pytest.mark.parametrize(
    ("version", "asked", "told"),
    [("1.1", "", None), ("1.1", "close", "close"), ("1.0", "", None), ("1.0", "keep-alive", "keep-alive")],
)
@pytest.mark.parametrize("path", ["/healthz", "/openapi.json", "/missing"], ids=["small", "large", "error"])
@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_response_framing_follows_request_method_version_and_connection_header(
    gateway, method, path, version, asked, told
):
    header = f"Connection: {asked}\r\n" if asked else ""
    request = f"{method} {path} HTTP/{version}\r\nHost: gateway\r\n{header}\r\n".encode()
    stays_open = asked == "keep-alive" or (version, asked) == ("1.1", "")
    expected = gateway.get(path)
    with raw(gateway, request) as (connection, responses):
        assert responses.readline().startswith(f"HTTP/{version} {expected.status} ".encode())
        headers = parse_headers(responses)
        assert (headers["Connection"], headers["Content-Type"]) == (told, "application/json")
        assert headers["Content-Length"] == expected.headers["Content-Length"]
        assert parsedate_to_datetime(headers["Date"]) >= parsedate_to_datetime(expected.headers["Date"])
        if method == "GET":
            assert json.loads(responses.read(int(headers["Content-Length"]))) == expected.body
        if stays_open:
            connection.sendall(request)
        assert responses.read(5) == (b"HTTP/" if stays_open else b"")


def test_gateway_accepts_chunked_body_up_to_size_limit(gateway, name):
    body = json.dumps({"name": name, "value": 1}).encode()
    expecting = HEAD + b"Expect: 100-continue\r\nConnection: close\r\nTransfer-Encoding: chunked\r\n\r\n"
    with raw(gateway, expecting) as (connection, responses):
        assert responses.readline() + responses.readline() == b"HTTP/1.1 100 Continue\r\n\r\n"
        connection.sendall(b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body))
        assert responses.read().startswith(b"HTTP/1.1 200 ")
    endless = gateway.connect()
    endless.request("POST", "/v1/variable/set", iter([b" " * 2**20] * 5))
    assert PendingRequest(endless).reply().error == LARGE


@pytest.fixture(scope="module")
def small(cluster):
    limits = {
        "BODY_TIMEOUT_S": 1,
        "REQUESTS_BYTES_MAX": 100_000,
        "WAITING_CALLS_MAX": 4,
        "SHORT_CALLS_MAX": 1,
    }
    constants = {**limits, "LINGER_S": 0.1, "EVICTION_GRACE_S": 0, "METRICS_CACHE_S": 0}
    with GatewayProcess(cluster.address, "--connections-max", 8, constants=constants) as gateway:
        yield gateway


def test_gateway_returns_408_for_stalled_request_body(small):
    with raw(small, HEAD + b"Content-Length: 100\r\n\r\n{") as (_, responses):
        assert raw_error(responses) == (408, "request_timeout")


def test_gateway_returns_503_when_request_buffer_budget_is_used_up(small, name):
    watch = json.dumps({"name": name, "revision": 0, "wait_ms": 50_000}).encode().ljust(100_000)
    first = small.send("variable/watch", watch)
    small.await_requests(1)
    assert small.post("variable/watch", watch).error == (503, "unavailable", "no")
    small.ok("variable/set", {"name": name, "value": 1})
    assert first.reply().status == small.post("variable/watch", watch).status == 200


def test_gateway_request_budget_counts_only_received_bytes(small, name):
    watch = json.dumps({"name": name, "revision": 0, "wait_ms": 50_000}).encode()
    head = HEAD.replace(b"set", b"watch") + b"Transfer-Encoding: chunked\r\nExpect: 100-continue\r\n\r\n"
    with raw(small, head) as (connection, responses):
        assert responses.readline() + responses.readline() == b"HTTP/1.1 100 Continue\r\n\r\n"
        connection.sendall(b"%x\r\n%s\r\n0\r\n\r\n" % (len(watch), watch))
        small.ok("variable/set", {"name": name, "value": "x" * 100_000})
        assert responses.readline().startswith(b"HTTP/1.1 200 ")


def test_finished_pipelined_http_requests_free_buffer_budget(small, name):
    body = json.dumps({"name": name, "value": "x" * 30_000}).encode()
    request = HEAD + b"Content-Length: %d\r\n\r\n%s" % (len(body), body)
    with raw(small, request) as (connection, responses):
        for _ in range(20):
            connection.sendall(request)
            assert responses.readline().startswith(b"HTTP/1.1 200 ")
            responses.read(int(parse_headers(responses)["Content-Length"]))
        assert eventually(lambda: small.metric("raftcoord_http_request_buffer_bytes") == 0)


def test_pipelined_requests_beyond_parser_queue_get_responses_in_order(gateway, name):
    body = json.dumps({"name": name, "delta": 1}).encode()
    request = HEAD.replace(b"variable/set", b"variable/add") + b"Content-Length: %d\r\n\r\n%s" % (
        len(body),
        body,
    )
    with raw(gateway, request * 100) as (_, responses):  # aiohttp stops parsing at 32 queued requests
        for number in range(1, 101):
            assert responses.readline().startswith(b"HTTP/1.1 200 ")
            assert (
                json.loads(responses.read(int(parse_headers(responses)["Content-Length"])))["value"] == number
            )


def test_gateway_accepts_long_headers_arriving_in_parts(gateway, name):
    body = json.dumps({"name": name, "value": 1}).encode()
    with raw(gateway, HEAD + PADDING * 100) as (connection, responses):
        assert eventually(lambda: gateway.metric("raftcoord_http_request_buffer_bytes") > 700_000)
        connection.sendall(b"Content-Length: %d\r\n\r\n%s" % (len(body), body))
        assert responses.readline().startswith(b"HTTP/1.1 200 ")


def test_gateway_closes_connection_if_unfinished_headers_exceed_budget(small):
    head = HEAD + PADDING * 8
    with raw(small, head) as (_, responses), contextlib.suppress(ConnectionResetError):
        assert responses.read() == b""


def test_gateway_limits_waiting_calls_without_blocking_release(small, client, name):
    body = {"name": name, "wait_ms": 50_000, "shared": True}
    lease = small.ok("lock/acquire", {"name": name})["lease"]
    waits = [small.send("lock/acquire", body) for _ in range(2)]
    assert eventually(lambda: len(Lock(name, client).waiters()) == 2)
    refused = small.post("lock/acquire", body)
    assert (refused.error, refused.headers["Retry-After"]) == ((429, "limit_reached", "no"), "1")
    waits += [small.send("variable/add", {"name": name}, key=f"{number}") for number in range(3)]
    small.ok("lease/release", {"lease": lease})
    assert [wait.reply().status for wait in waits] == [200] * 5


def test_gateway_connection_limit_evicts_unauthenticated_connections(small):
    def connect():
        connection = stack.enter_context(contextlib.closing(small.connect()))
        connection.request("POST", "/v1/variable/get", b'{"name": "a"}')
        return read_reply(connection)

    with contextlib.ExitStack() as stack:
        for _ in range(8):
            stack.enter_context(raw(small, HEAD))
        assert eventually(lambda: small.metric("raftcoord_http_connections") == 8)
        assert [connect().status for _ in range(8)] == [200] * 8
        refused = connect()
        assert (refused.error, refused.headers["Connection"]) == ((503, "unavailable", "no"), "close")
        assert small.get("/healthz").status == 200
    assert eventually(lambda: small.post("variable/get", {"name": "a"}).status == 200)


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["http", "--listen", "0.0.0.0:0"], "--behind-proxy"),
        (["http", "--listen", "7403"], "expected host:port"),
        (["http", "--tls-cert", "cert.pem"], "together"),
        (["http", "--tls-cert", "missing.pem", "--tls-key", "missing.pem"], "missing.pem"),
        (["--namespace", "shop", "http"], "?namespace="),
    ],
)
def test_cli_http_rejects_invalid_options(capsys, monkeypatch, refused_address, arguments, advice):
    monkeypatch.setattr(http_command, "_run", lambda *_: pytest.fail("the gateway was started"))
    assert run([*arguments, "--address", refused_address]) == 2
    assert advice in capsys.readouterr().err


def test_cli_http_without_aiohttp_shows_help_and_install_command(refused_address):
    program = f"""
import sys
sys.modules["aiohttp"] = None
from raftcoord.cli.app import run
assert run(["--help"]) == run(["http", "--help"]) == 0
sys.exit(run(["http", "--listen", "127.0.0.1:0", "--address", "{refused_address}"]))
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=TIMEOUT_S)
    assert (done.returncode, 'pip install ".[http]"' in done.stderr) == (2, True)
