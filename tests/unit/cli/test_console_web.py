"""Access control and input validation in the `raftcoord ui` web server."""

import contextlib
import http.client
import json
import socket
import threading
from collections.abc import Iterator
from typing import Any, cast

import pytest

from raftcoord.console.api import Api
from raftcoord.console.web import _PAGE, BODY_BYTES_MAX, WebServer


class Recorder:
    """A fake cluster backend, because only the HTTP layer is under test."""

    def __init__(self) -> None:
        self.asked: list[Any] = []
        self.read_handlers = {"find": self._find}
        self.write_handlers = {"set": self._set}

    async def _find(self, begin: str, place: str) -> dict[str, Any]:
        self.asked.append((begin, place))
        return {"rows": []}

    async def _set(self, key: str, revision: int, text: str) -> dict[str, Any]:
        self.asked.append((key, revision, text))
        return {}


def run(coroutine: Any) -> Any:
    try:
        coroutine.send(None)
    except StopIteration as end:
        return end.value


@pytest.fixture
def server() -> Iterator[WebServer]:
    with WebServer(cast(Api, Recorder()), run) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def calls_to(server: WebServer) -> list[Any]:
    return cast(Recorder, server.api).asked


def fetch(
    server: WebServer, path: str, headers: dict[str, str] | None = None, *, body: str | None = None
) -> tuple[int, Any, http.client.HTTPMessage]:
    """Return the status, body and headers. `path` is relative to the secret URL unless it starts with "/"."""
    connection = http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=60)
    whole = path if path.startswith("/") else f"/{server.secret}/{path}"
    connection.request("GET" if body is None else "POST", whole, body, headers or {})
    response = connection.getresponse()
    content = response.read()
    connection.close()
    is_json = response.headers.get_content_type() == "application/json"
    return response.status, json.loads(content) if is_json else content, response.headers


def same_origin_headers(server: WebServer, **changes: str) -> dict[str, str]:
    own = {"Origin": f"http://127.0.0.1:{server.server_port}", "Content-Type": "application/json"}
    return {**own, **{name.replace("_", "-"): value for name, value in changes.items()}}


CHANGE = json.dumps({"key": "a", "revision": 3, "text": "1"})


def test_web_ui_server_does_not_log_browser_disconnect(
    server: WebServer, capsys: pytest.CaptureFixture[str]
) -> None:
    for error in (BrokenPipeError(), ConnectionResetError()):
        try:
            raise error
        except ConnectionError:
            server.handle_error(None, ("127.0.0.1", 1))
    assert capsys.readouterr().err == ""
    try:
        raise RuntimeError("a mistake")
    except RuntimeError:
        server.handle_error(None, ("127.0.0.1", 1))
    assert "a mistake" in capsys.readouterr().err


def test_web_ui_server_serves_files_and_api_with_security_headers(server: WebServer) -> None:
    assert server.server_address[0] == "127.0.0.1"
    status, content, headers = fetch(server, "")
    assert (status, b"<!doctype html>" in content) == (200, True)
    assert "default-src 'none'" in headers["Content-Security-Policy"]
    assert headers["Referrer-Policy"] == "no-referrer"
    for file in (path.name for path in _PAGE.iterdir()):
        assert fetch(server, file)[0] == 200
        assert b"//" not in fetch(server, file)[1].replace(b"http://www.w3.org/2000/svg", b"").replace(
            b"// ", b""
        )
    assert fetch(server, "api/find?begin=a%2F&place=")[:2] == (200, {"rows": []})
    assert fetch(server, "api/set", same_origin_headers(server), body=CHANGE)[:2] == (200, {})
    assert calls_to(server) == [("a/", ""), ("a", 3, "1")]


@pytest.mark.parametrize(
    ("path", "body", "closes"), [("", None, False), ("nothing", None, True), ("", "unread", True)]
)
@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_web_ui_server_keeps_connection_alive_or_sends_close_header(
    server: WebServer, method: str, path: str, body: str | None, closes: bool
) -> None:
    with contextlib.closing(
        http.client.HTTPConnection("127.0.0.1", server.server_port, timeout=60)
    ) as connection:
        connection.request(method, f"/{server.secret}/{path}", body)
        response = connection.getresponse()
        response.read()
        assert response.headers["Connection"] == ("close" if closes else None)
        connection.request("GET", f"/{server.secret}/")
        assert connection.getresponse().read() == fetch(server, "")[1]


def test_web_ui_server_head_returns_get_headers_without_body(server: WebServer) -> None:
    host = f"localhost:{server.server_port}"
    request = f"HEAD /{server.secret}/ HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"
    with (
        socket.create_connection(("127.0.0.1", server.server_port), 60) as connection,
        connection.makefile("rb") as file,
    ):
        connection.sendall(request.encode())
        head, _, body = file.read().partition(b"\r\n\r\n")
    assert (head.split()[1], body) == (b"200", b"")
    assert b"Content-Length: %d" % len(fetch(server, "")[1]) in head


def test_web_ui_server_returns_404_without_secret_url(server: WebServer) -> None:
    for path in ("/", "/api/find?begin=&place=", "/app.js", f"/{server.secret[:-1]}/", "//", "/%C3%A9/"):
        status, content, _ = fetch(server, path)
        assert (status, content) == (404, {"error": "open the URL that `raftcoord ui` printed"})
    assert fetch(server, "/api/set", same_origin_headers(server), body=CHANGE)[0] == 404
    assert calls_to(server) == []


@pytest.mark.parametrize("host", ["evil.example", "evil.example:{port}", "127.0.0.1", "127.0.0.1:1", ""])
def test_web_ui_server_rejects_dns_rebinding_host_header(server: WebServer, host: str) -> None:
    headers = {"Host": host.format(port=server.server_port)}
    assert fetch(server, "api/find?begin=&place=", headers)[0] == 421
    assert fetch(server, "api/set", same_origin_headers(server, **headers), body=CHANGE)[0] == 421
    assert calls_to(server) == []


@pytest.mark.parametrize(
    ("changes", "status"),
    [
        ({"Origin": "http://evil.example"}, 403),
        ({"Origin": "null"}, 403),
        ({"Origin": ""}, 403),
        ({"Origin": "http://localhost:1"}, 403),
        ({"Content_Type": "text/plain"}, 415),
        ({"Content_Type": "application/x-www-form-urlencoded"}, 415),
        ({"Content_Length": str(BODY_BYTES_MAX + 1)}, 413),
        ({"Content_Length": "-1"}, 413),
    ],
)
def test_web_ui_server_rejects_cross_origin_writes(
    server: WebServer, changes: dict[str, str], status: int
) -> None:
    assert fetch(server, "api/set", same_origin_headers(server, **changes), body=CHANGE)[0] == status
    assert calls_to(server) == []


def test_web_ui_server_rejects_write_via_get_and_read_via_post(server: WebServer) -> None:
    assert fetch(server, "api/set?key=a&revision=3&text=1")[0] == 404
    assert fetch(server, "api/find", same_origin_headers(server), body='{"begin": "", "place": ""}')[0] == 404
    assert calls_to(server) == []


@pytest.mark.parametrize(
    "body",
    [
        "",
        "[]",
        "{",
        "{}",
        '{"key": "a", "revision": "3", "text": "1"}',
        CHANGE[:-1] + ', "more": 1}',
        "[" * 99_999,
    ],
)
def test_web_ui_server_returns_400_for_invalid_write(server: WebServer, body: str) -> None:
    status, content, _ = fetch(server, "api/set", same_origin_headers(server), body=body)
    assert (status, list(content)) == (400, ["error"])
    assert calls_to(server) == []


@pytest.mark.parametrize(
    "path", ["../api.py", "..%2fapi.py", "x/../app.js", "api/", "api/nothing", "page", "/etc"]
)
def test_web_ui_server_returns_404_for_unknown_files(server: WebServer, path: str) -> None:
    assert fetch(server, path)[0] == 404
