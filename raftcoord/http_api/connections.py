"""HTTP connections: who is at the other end, and how many are admitted.

Invariants:
  1. At most `connections_max` connections are served. Further ones get a 503 for their first API request,
     but still reach the health endpoints.
  2. At the limit, a connection that has never authenticated makes room: the oldest of the host with the most.
     So idle or slow unauthenticated clients cannot lock out other callers.
  3. No part of a request is logged or echoed, because a malformed header may contain a token.
"""

from __future__ import annotations

import asyncio
import logging
from functools import cached_property
from typing import Final

import msgspec
from aiohttp import web

from raftcoord.http_api.errors import ApiError
from raftcoord.protocol.addresses import is_loopback
from raftcoord.runtime.load_shedding import from_busiest_host, peer_host
from raftcoord.runtime.socket_owner import peer_uid, process_owner_uids

logger = logging.getLogger(__name__)

IDLE_TIMEOUT_S: Final = 75.0  # longer than a load balancer's usual 60 s, so that the balancer closes first
SURPLUS_MAX: Final = 64  # connections over the limit; beyond this, the oldest of them is aborted
EVICTION_GRACE_S: Final = 1.0
LINGER_S: Final = (
    2.0  # how long the rest of a refused body is discarded, so that the caller gets the response
)
_ERROR_HEADERS: Final = {401: {"WWW-Authenticate": "Bearer"}, 503: {"Retry-After": "1"}}
_JSON: Final = {"Content-Type": "application/json", "Server": "raftcoord"}
_encode: Final = msgspec.json.Encoder().encode


def json_response(body: object, status: int = 200) -> web.Response:
    return web.Response(status=status, body=_encode(body), headers=_JSON)


def error_response(error: ApiError) -> web.Response:
    response = json_response(error.body, error.status)
    response.headers.update(_ERROR_HEADERS.get(error.status, {}))
    if error.body.retry_after_ms:
        response.headers["Retry-After"] = str(-(-error.body.retry_after_ms // 1000))
    return response


class HttpConnection(web.RequestHandler):
    """aiohttp's protocol for one connection, with what the gateway knows about the caller.

    Attributes:
        is_private: whether the connection uses TLS or loopback.
        is_surplus: whether it was accepted over the limit.
    """

    def __init__(self, server: web.Server, table: ConnectionTable) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]  # documented, but missing from the annotation
            keepalive_timeout=IDLE_TIMEOUT_S,
            lingering_time=LINGER_S,
            auto_decompress=False,
        )
        self._table = table
        self.host = ""
        self.is_private = self.is_surplus = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self.host = peer_host(transport).removeprefix("::ffff:")
        self.is_private = transport.get_extra_info("sslcontext") is not None or is_loopback(self.host)
        self._table.add(self)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._table.remove(self)
        super().connection_lost(exc)

    @cached_property
    def is_from_owner(self) -> bool:
        """Whether a process of this user or of root made the connection, as far as the system can tell."""
        if self.transport is None or not is_loopback(self.host):
            return False
        uid = peer_uid(self.transport.get_extra_info("peername"), self.transport.get_extra_info("sockname"))
        return uid is None or uid in process_owner_uids()  # without uids, the replicas admit all users too

    def abort(self) -> None:
        self._table.remove(self)
        if self.transport is not None:
            self.transport.abort()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to malformed HTTP, or to a bug in the handler (invariant 3)."""
        if status < 500:
            response = error_response(ApiError("bad_request", "malformed HTTP, or a header exceeds 8 KB"))
        else:
            logger.error("http_request_failed", exc_info=exc)
            response = error_response(ApiError("internal", may_be_applied=True))
        response.force_close()
        return response

    def log_exception(self, *args: object, **kwargs: object) -> None:
        """Drop aiohttp's reports of broken requests, which anyone could use to flood the log."""


class ConnectionTable:
    """The open connections.

    Attributes:
        unauthenticated: the connections that have not had an authenticated request, with their start times.
    """

    def __init__(self, connections_max: int) -> None:
        self.connections_max = connections_max
        self.unauthenticated: dict[HttpConnection, float] = {}
        self._admitted: set[HttpConnection] = set()
        self._surplus: dict[HttpConnection, None] = {}  # oldest first

    def __len__(self) -> int:
        return len(self._admitted) + len(self._surplus)

    def add(self, connection: HttpConnection) -> None:
        now = asyncio.get_running_loop().time()
        if len(self._admitted) >= self.connections_max and self.unauthenticated:
            oldest = from_busiest_host(self.unauthenticated)[0]
            if now - self.unauthenticated[oldest] >= EVICTION_GRACE_S:
                oldest.abort()
        if len(self._admitted) < self.connections_max:
            self._admitted.add(connection)
            self.unauthenticated[connection] = now
            return
        connection.is_surplus = True
        self._surplus[connection] = None
        if len(self._surplus) > SURPLUS_MAX:
            from_busiest_host(self._surplus)[0].abort()

    def remove(self, connection: HttpConnection) -> None:
        self._admitted.discard(connection)
        self.unauthenticated.pop(connection, None)
        self._surplus.pop(connection, None)
