"""A real `raftcoord http` process, and a small HTTP client for it."""

import contextlib
import http.client
import json
import os
import select
import signal
import subprocess
import sys
import tempfile
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from tests.support.strict_run import WARNING_OPTIONS
from tests.support.waiting import eventually

TIMEOUT_S = 90
_MAIN = """
import json, sys
from raftcoord.cli import main
if constants := json.loads(sys.argv.pop(1)):
    import raftcoord.http_api.server
    modules = [module for name, module in sys.modules.items() if name.startswith("raftcoord.http_api.")]
    for path in constants.pop("blocked", ()):
        del raftcoord.http_api.server._ROUTES[path]
    for name, value in constants.items():
        owners = [module for module in modules if hasattr(module, name)]
        assert owners, name
        for module in owners:
            is_function = callable(getattr(module, name))
            setattr(module, name, (lambda *_, value=value: value) if is_function else value)
main()
"""


class Reply(NamedTuple):
    """An HTTP response. `body` is decoded if it is JSON."""

    status: int
    body: Any
    headers: Any

    @property
    def error(self) -> tuple[int, str, str]:
        """The status, the error code and `applied`."""
        assert self.status != 200, self.body
        return self.status, self.body["error"], self.body["applied"]


class PendingRequest:
    """A request that was sent on its own connection."""

    def __init__(self, connection: http.client.HTTPConnection) -> None:
        self.connection = connection

    def reply(self) -> Reply:
        try:
            return read_reply(self.connection)
        finally:
            self.connection.close()

    def hang_up(self) -> None:
        self.connection.close()


def read_reply(connection: http.client.HTTPConnection) -> Reply:
    response = connection.getresponse()
    data = response.read()
    is_json = data and response.headers.get_content_type() == "application/json"
    return Reply(response.status, json.loads(data) if is_json else data.decode(), response.headers)


class GatewayProcess:
    """Runs `raftcoord http` on a free port. The constructor returns once the gateway listens.

    Args:
        address: the cluster's address; None lets the gateway find a local cluster.
        flags: further arguments, which may override `--listen`.
        constants: module constants of `raftcoord.http_api` to replace, such as limits. A function is
            replaced by one that returns the value. "blocked" lists paths that get 404, as from a proxy.
        environment: further environment variables.

    Attributes:
        token: the bearer token that requests send by default.
        tls: the `ssl.SSLContext` for an https URL.
    """

    def __init__(self, address, *flags, constants=None, environment=None) -> None:
        self.token = self.tls = None
        self._log = tempfile.TemporaryFile()  # noqa: SIM115  # closed by `close`
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("RAFTCOORD_")}
        arguments = [*(["--address", address] if address else []), *map(str, flags)]
        self.process = subprocess.Popen(
            [sys.executable, *WARNING_OPTIONS, "-c", _MAIN, json.dumps(constants or {}), "http", *arguments],
            stdout=subprocess.PIPE,
            stderr=self._log,
            env={**inherited, "RAFTCOORD_HTTP_LISTEN": "127.0.0.1:0", **(environment or {})},
            text=True,
        )
        try:
            is_readable = select.select([self.process.stdout], [], [], TIMEOUT_S)[0]
            self.ready_line = self.process.stdout.readline() if is_readable else ""
            assert self.ready_line, f"the gateway did not start: {self.log}"
        except BaseException:
            self.close()
            raise
        self.url = self.ready_line.split()[-1]
        self.host, self.port = urlsplit(self.url).hostname, urlsplit(self.url).port

    def __enter__(self) -> GatewayProcess:
        return self

    def __exit__(self, kind, error, trace) -> None:
        """Stop the gateway, and fail if it has logged a bug."""
        try:
            self.stop()
            log = self.log
        finally:
            self.close()
        assert kind or not any(word in log for word in ("Traceback", " ERROR ", "Warning")), log

    @property
    def log(self) -> str:
        return os.pread(self._log.fileno(), 1_000_000, 0).decode()

    def stop(self) -> int:
        """Send SIGTERM, and return the exit code."""
        self.process.send_signal(signal.SIGTERM)
        return self.process.wait(TIMEOUT_S)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    @contextlib.contextmanager
    def paused(self):
        self.process.send_signal(signal.SIGSTOP)
        try:
            os.waitpid(self.process.pid, os.WUNTRACED)
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def close(self) -> None:
        self.kill()
        self.process.stdout.close()
        self._log.close()

    def connect(self) -> http.client.HTTPConnection:
        if self.tls is not None:
            return http.client.HTTPSConnection(self.host, self.port, timeout=TIMEOUT_S, context=self.tls)
        return http.client.HTTPConnection(self.host, self.port, timeout=TIMEOUT_S)

    def send(self, route, body, *, token=None, key=None, headers=None) -> PendingRequest:
        """Start `POST /v1/ROUTE`. A `body` of bytes is sent as it is."""
        token = self.token if token is None else token
        given = {"Authorization": token and f"Bearer {token}", "Idempotency-Key": key, **(headers or {})}
        connection = self.connect()
        data = body if isinstance(body, bytes) else json.dumps(body).encode()
        connection.request("POST", f"/v1/{route}", data, {name: text for name, text in given.items() if text})
        return PendingRequest(connection)

    def post(self, route, body, **options) -> Reply:
        """Like `send`, but wait for the response."""
        return self.send(route, body, **options).reply()

    def ok(self, route, body, **options) -> Any:
        """Like `post`, but return the body of a response that must be 200."""
        reply = self.post(route, body, **options)
        assert reply.status == 200, (route, reply.status, reply.body)
        return reply.body

    def get(self, path, headers=None) -> Reply:
        connection = self.connect()
        connection.request("GET", path, headers=headers or {})
        return PendingRequest(connection).reply()

    def metric(self, sample: str) -> float:
        """Return a sample such as 'raftcoord_http_tokens'. It may be up to a second old."""
        lines = (line.rpartition(" ") for line in self.get("/metrics").body.splitlines())
        return next((float(value) for name, _, value in lines if name == sample), 0.0)

    def await_requests(self, count: int) -> None:
        """Wait until exactly `count` API requests are in progress."""
        assert eventually(lambda: self.metric("raftcoord_http_requests_in_progress") == count)
