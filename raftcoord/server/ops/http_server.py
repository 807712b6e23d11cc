"""The HTTP server on the ops port: /healthz, /readyz and /metrics.

It is read-only and optional: without prometheus_client, the replica logs a warning and runs without it.

It implements only what probes and Prometheus need, one GET or HEAD request per connection. It uses no HTTP
library, because most of the code enforces limits, and because it must run on the simulated network.

Invariants:
  1. The endpoints need no token, and expose no object names except the queues in `metrics_queues`.
     Token names appear only if `metrics_tokens` selects them.
  2. A request that sends a token in plaintext over a network is refused although none is needed, because the
     token may have been intercepted.
  3. At most `OPS_REQUESTS_MAX` connections are served at once. Beyond that, the oldest connection of the host
     with the most is aborted, so a flood cannot lock out other hosts' probes.
  4. A request must arrive within `REQUEST_TIMEOUT_S`, and its response must be read within the same time.
  5. Metrics are rendered at most once per `METRICS_CACHE_S`, however often they are scraped.
"""

import asyncio
import json
import logging
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, TypeAlias, cast
from wsgiref.handlers import format_date_time

from raftcoord.protocol.addresses import is_loopback, parse_address
from raftcoord.protocol.authentication import TOKEN_EXPOSED
from raftcoord.protocol.quota import QuotaState
from raftcoord.runtime import Network
from raftcoord.runtime.clock import wall_clock_ms
from raftcoord.runtime.load_shedding import cached, from_busiest_host, peer_host
from raftcoord.runtime.tls import Certificate, channel_binding
from raftcoord.server.host.fd_limit import OPS_BOUNDS, OPS_REQUESTS_MAX
from raftcoord.server.ops.status import Observation, unready_reason

logger = logging.getLogger(__name__)

REQUEST_TIMEOUT_S: Final = 5.0
REQUEST_BYTES_MAX: Final = 16 * 1024
METRICS_CACHE_S: Final = 1.0
_QUOTA_WARNINGS: Final = {
    QuotaState.FULL: "the store is full and refuses new data; reads, deletes and releases work",
    QuotaState.OVERFULL: "the store is far over quota and refuses new data, locks, leases, waits and "
    "events; reads, deletes and releases work",
}
_END_OF_HEAD: Final = b"\r\n\r\n"
_SCHEME_AND_HOST: Final = re.compile(rb"^https?://[^/?]*", re.IGNORECASE)  # a target in absolute form
_REASONS: Final = {
    200: "OK",
    400: "Bad Request",
    404: "Not Found",
    405: "Method Not Allowed",
    431: "Request Header Fields Too Large",
    503: "Service Unavailable",
}


class Response(NamedTuple):
    """An HTTP response."""

    status: int
    body: bytes
    content_type: str = "text/plain; charset=utf-8"


Page: TypeAlias = Callable[[], Response]


class OpsServer:
    """A minimal HTTP server for a fixed set of pages.

    Args:
        pages: the function that renders each path.
    """

    def __init__(self, pages: Mapping[str, Page]) -> None:
        self._pages = pages
        self._open: dict[_HttpConnection, None] = {}  # oldest first
        self._listener: asyncio.AbstractServer | None = None

    def __repr__(self) -> str:
        return f"<OpsServer open={len(self._open)} {self._listener!r}>"

    async def start(self, network: Network, address: str, certificate: Certificate) -> None:
        """Start listening. Raises OSError if the address cannot be bound."""
        host, port = parse_address(address)
        self._listener = await network.listen(
            lambda: _HttpConnection(self), host, port, certificate, OPS_BOUNDS
        )

    async def stop(self) -> None:
        """Close the listener and abort all connections."""
        if self._listener is not None:
            self._listener.close()
        for connection in list(self._open):
            connection.abort()

    def on_opened(self, connection: _HttpConnection) -> None:
        """Register a connection, and evict one if that exceeds the limit (invariant 3)."""
        self._open[connection] = None
        if len(self._open) > OPS_REQUESTS_MAX:
            from_busiest_host(self._open)[0].abort()

    def on_closed(self, connection: _HttpConnection) -> None:
        """Unregister a closed connection."""
        self._open.pop(connection, None)

    def handle_request(self, head: bytes, *, is_private: bool) -> Response:
        """Return the response to a request.

        Args:
            head: the request line and headers.
            is_private: whether the request came over TLS or loopback.
        """
        first, *headers = head.split(b"\r\n")
        method, _, rest = first.partition(b" ")
        target, _, version = rest.partition(b" ")
        if not version.startswith(b"HTTP/1."):
            return Response(400, b"not an HTTP request")
        if not is_private and any(each.lower().startswith(b"authorization:") for each in headers):
            return _json(400, {"reason": TOKEN_EXPOSED})
        page = self._pages.get(_SCHEME_AND_HOST.sub(b"", target).partition(b"?")[0].decode("latin-1"))
        if page is None:
            return Response(404, f"not found; available paths: {', '.join(self._pages)}".encode())
        return page() if method in (b"GET", b"HEAD") else Response(405, b"use GET")


class _HttpConnection(asyncio.Protocol):
    """An HTTP connection, which is closed after one response."""

    def __init__(self, server: OpsServer) -> None:
        self._server = server
        self._transport: asyncio.Transport | None = None
        self._received = bytearray()
        self._has_responded = False
        self._timer: asyncio.TimerHandle | None = None
        self.host = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.host = peer_host(transport)
        self._reset_timeout()
        self._server.on_opened(self)

    def data_received(self, data: bytes) -> None:
        if self._has_responded:
            return
        self._received += data if self._received else data.lstrip(b"\r\n")  # RFC 9112, section 2.2
        head, end, _ = self._received.partition(_END_OF_HEAD)
        if end:
            is_private = bool(channel_binding(self._transport)) or is_loopback(self.host)
            self._respond(self._server.handle_request(bytes(head), is_private=is_private))
        elif len(self._received) > REQUEST_BYTES_MAX:
            self._respond(Response(431, b"the request is too long"))

    def _respond(self, response: Response) -> None:
        assert self._transport is not None
        self._has_responded = True
        self._reset_timeout()
        allow = "Allow: GET, HEAD\r\n" if response.status == 405 else ""
        head = (
            f"HTTP/1.1 {response.status} {_REASONS[response.status]}\r\n{allow}"
            f"Date: {format_date_time(wall_clock_ms() / 1000)}\r\n"
            f"Content-Type: {response.content_type}\r\n"
            f"Content-Length: {len(response.body)}\r\nConnection: close\r\n\r\n"
        )
        self._transport.write(head.encode() + (b"" if self._received.startswith(b"HEAD ") else response.body))
        self._transport.close()

    def _reset_timeout(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(REQUEST_TIMEOUT_S, self.abort)

    def abort(self) -> None:
        """Close the connection without flushing."""
        if self._transport is not None:
            self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._transport = None
        self._server.on_closed(self)


async def start_ops(
    observe: Callable[[], Observation],
    data_dir: str,
    network: Network,
    address: str,
    certificate: Certificate,
) -> OpsServer | None:
    """Start serving HTTP and HTTPS. Return None if prometheus_client is not installed.

    Raises:
        OSError: the address could not be bound.
    """
    try:
        from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

        from raftcoord.server.ops.prometheus import make_registry
    except ImportError as error:
        logger.warning("ops_http_off missing=%s: install raftcoord with the `ops` extra", error.name)
        return None
    registry = make_registry(observe, data_dir)

    def healthz() -> Response:
        observation = observe()
        error = (
            None if observation.is_waiting_for_space else observation.failure
        )  # a restart would not free disk space
        body: dict[str, Any] = {"healthy": error is None}
        if error is not None:
            body["reason"] = str(error)
        return _json(200 if error is None else 503, body)

    def readyz() -> Response:
        observation = observe()
        reason = str(observation.failure) if observation.failure else unready_reason(observation.engine)
        body: dict[str, Any] = {"ready": reason is None}
        if reason is not None:
            body["reason"] = reason
        # Stay ready: if a load balancer removed the replicas, clients could not read or delete either.
        if warning := _QUOTA_WARNINGS.get(observation.quota_usage.fullness):
            body["warning"] = warning
        return _json(200 if reason is None else 503, body)

    def metrics() -> Response:
        return Response(200, generate_latest(registry), CONTENT_TYPE_LATEST)

    server = OpsServer({"/healthz": healthz, "/readyz": readyz, "/metrics": cached(metrics, METRICS_CACHE_S)})
    await server.start(network, address, certificate)
    return server


def _json(status: int, body: dict[str, Any]) -> Response:
    return Response(status, json.dumps(body).encode(), "application/json; charset=utf-8")
