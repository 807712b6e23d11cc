"""The HTTP server of `raftcoord ui`: single-user and loopback only.

Every request acts with the user's token, so the server must ensure that it comes from the UI itself.

Invariants:
  1. A request without the secret in its URL learns nothing. Each start generates a new secret.
  2. The Host header must name this server, which defeats DNS rebinding.
  3. A write must carry the UI's Origin and a JSON content type, which no HTML form can send (CSRF
     protection).
  4. The page loads no external resources, runs only its own scripts, and cannot be framed.
"""

import hmac
import json
import os
import secrets
import sys
from collections.abc import Callable, Coroutine, Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any, Final, get_type_hints
from urllib.parse import parse_qsl, urlsplit

import msgspec

from raftcoord.console.api import Api, ApiHandler
from raftcoord.protocol.errors import Indeterminate, RaftcoordError
from raftcoord.protocol.sanitize import escape_controls

BODY_BYTES_MAX: Final = 1024 * 1024
_LOOPBACK: Final = "127.0.0.1"
_IDLE_S: Final = 30.0  # idle connections are closed after this time
_PAGE: Final = Path(__file__).parent / "page"
_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_HEADERS: Final = {
    "Cache-Control": "no-store",
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
    "img-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}

Run = Callable[[Coroutine[Any, Any, Any]], Any]
_API: Final = "api/"


class HttpError(Exception):
    """Aborts a request with an HTTP error status."""

    def __init__(self, status: HTTPStatus, text: str) -> None:
        super().__init__(text)
        self.status = status


class WebServer(ThreadingHTTPServer):
    """Serves the web UI until `shutdown` is called. `run` executes a coroutine on the client's event loop."""

    daemon_threads = True
    allow_reuse_address = os.name == "posix"  # on Windows, two servers would share the port
    request_queue_size = 64  # a browser opens several connections at once to load the modules

    def __init__(self, api: Api, run: Run, port: int = 0) -> None:
        super().__init__((_LOOPBACK, port), _Handler)
        self.api, self.run = api, run
        self.secret = secrets.token_urlsafe(24)
        self.hosts = frozenset(f"{name}:{self.server_port}" for name in (_LOOPBACK, "localhost"))

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore errors that only mean that the browser disconnected or aborted the request."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)

    @property
    def url(self) -> str:
        """The URL of the UI, including the secret."""
        return f"http://{_LOOPBACK}:{self.server_port}/{self.secret}/"

    def checked_path(self, target: str, host: str | None) -> str:
        """Return the request path after the secret. Raise HttpError if invariant 1 or 2 is violated."""
        if host not in self.hosts:
            raise HttpError(
                HTTPStatus.MISDIRECTED_REQUEST, f"the web UI is served only at {_LOOPBACK}:{self.server_port}"
            )
        given, _, path = urlsplit(target).path.removeprefix("/").partition("/")
        if not hmac.compare_digest(given.encode(), self.secret.encode()):
            raise HttpError(HTTPStatus.NOT_FOUND, "open the URL that `raftcoord ui` printed")
        return path


class _Handler(BaseHTTPRequestHandler):
    """Handles one browser connection."""

    protocol_version = "HTTP/1.1"
    server_version = "raftcoord"
    sys_version = ""
    timeout = _IDLE_S
    server: WebServer

    def do_GET(self) -> None:
        self._respond(self._handle_get)

    def do_HEAD(self) -> None:
        self._respond(self._handle_get)

    def do_POST(self) -> None:
        self._respond(self._handle_post)

    def _respond(self, handler: Callable[[str], tuple[str, bytes]]) -> None:
        status = HTTPStatus.OK
        try:
            kind, content = handler(self.server.checked_path(self.path, self.headers.get("Host")))
        except HttpError as http_error:
            status, (kind, content) = http_error.status, _json({"error": str(http_error)})
        except Indeterminate as error:  # the page then says that a write may still happen
            status, (kind, content) = (
                HTTPStatus.GATEWAY_TIMEOUT,
                _json({"error": escape_controls(str(error))}),
            )
        except (RaftcoordError, ValueError, TypeError, RecursionError) as error:
            status, (kind, content) = HTTPStatus.BAD_REQUEST, _json({"error": escape_controls(str(error))})
        self.send_response(status)
        has_body = "Transfer-Encoding" in self.headers or self.headers.get("Content-Length", "0") != "0"
        # An unread request body would be taken for the next request.
        if status is not HTTPStatus.OK or self.close_connection or (has_body and self.command != "POST"):
            self.send_header("Connection", "close")  # also makes the base class close the connection
        for name, value in _HEADERS.items():
            self.send_header(name, value)
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    def _handle_get(self, path: str) -> tuple[str, bytes]:
        if path.startswith(_API):
            arguments = dict(parse_qsl(urlsplit(self.path).query, keep_blank_values=True))
            return self._call_api(self.server.api.read_handlers, path, arguments)
        file = _PAGE / (path or "index.html")
        if file.parent != _PAGE or file.suffix not in _TYPES or not file.is_file():
            raise HttpError(HTTPStatus.NOT_FOUND, "page not found")
        return _TYPES[file.suffix], file.read_bytes()

    def _handle_post(self, path: str) -> tuple[str, bytes]:
        """Check invariant 3, then call a write endpoint."""
        if self.headers.get("Origin") != f"http://{self.headers['Host']}":
            raise HttpError(HTTPStatus.FORBIDDEN, "cross-origin writes are not allowed")
        if self.headers.get_content_type() != "application/json":
            raise HttpError(HTTPStatus.UNSUPPORTED_MEDIA_TYPE, "the content type must be application/json")
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or int(length) > BODY_BYTES_MAX:
            raise HttpError(
                HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
                f"Content-Length must be set and at most {BODY_BYTES_MAX:,} bytes",
            )
        return self._call_api(self.server.api.write_handlers, path, json.loads(self.rfile.read(int(length))))

    def _call_api(self, functions: Mapping[str, ApiHandler], path: str, arguments: Any) -> tuple[str, bytes]:
        function = functions.get(path.removeprefix(_API))
        if function is None:
            raise HttpError(HTTPStatus.NOT_FOUND, "unknown API endpoint")
        return _json(self.server.run(function(**checked_arguments(function, arguments))))

    def log_message(self, *arguments: Any) -> None:
        """Disable the access log, because URLs contain the secret."""


def checked_arguments(function: ApiHandler, arguments: Any) -> dict[str, Any]:
    """Validate arguments against the handler's type hints. Raise ValueError if they do not match."""
    types = {name: kind for name, kind in get_type_hints(function).items() if name != "return"}
    if not isinstance(arguments, dict) or arguments.keys() != types.keys():
        raise ValueError(f"expected a JSON object with exactly these keys: {', '.join(types) or 'none'}")
    try:
        return {name: msgspec.convert(value, types[name]) for name, value in arguments.items()}
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from None


def _json(result: Any) -> tuple[str, bytes]:
    return "application/json", json.dumps(result).encode()
