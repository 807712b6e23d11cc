"""The HTTP server of `raftcoord http`: admission, routing, the health endpoints, and draining.

Invariants:
  1. A request with an `Origin` header is refused, so no web page can use the gateway, even on loopback.
  2. An API request must arrive over TLS or loopback, unless the operator has declared a proxy that
     terminates TLS.
  3. A cluster on loopback sees this process's user instead of the caller's. So without a token, only that
     user may call it.
  4. A body is read only after its caller is authenticated, and is bounded in size and time.
  5. A draining gateway ends all waits, and responds to every request that it has started.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable
from typing import Final, cast

import msgspec
from aiohttp import web
from aiohttp.http import HttpProcessingError
from prometheus_client import CONTENT_TYPE_LATEST, CollectorRegistry, generate_latest

from raftcoord.client.addresses import KnownReplicas
from raftcoord.http_api.capacity import LEADER_TIMEOUT_S, Capacity
from raftcoord.http_api.connections import ConnectionTable, HttpConnection, error_response, json_response
from raftcoord.http_api.decoding import NO_NAMESPACE, check_idempotency_key, decode_call, decode_namespace
from raftcoord.http_api.errors import ApiError, from_exception
from raftcoord.http_api.executor import Context, Executor
from raftcoord.http_api.metrics import HttpMetrics
from raftcoord.http_api.openapi import document_text
from raftcoord.http_api.routes import ROUTES, Call
from raftcoord.http_api.token_clients import TokenClient, TokenClients
from raftcoord.protocol.addresses import join_address
from raftcoord.protocol.authentication import TOKEN_EXPOSED
from raftcoord.runtime import Runtime
from raftcoord.runtime.listener import Listener, ListenerLimits
from raftcoord.runtime.load_shedding import cached
from raftcoord.runtime.tls import Certificate

logger = logging.getLogger(__name__)

BODY_BYTES_MAX: Final = 4 * 1024 * 1024  # JSON needs more bytes than the 1 MiB of a packed value
BODY_TIMEOUT_S: Final = 10.0
BODIES_BYTES_MAX: Final = 256 * 1024 * 1024  # the bodies of all requests in progress
SMALL_BODY_BYTES: Final = 16 * 1024  # exempt from that limit, so that releases always work
DRAIN_TIMEOUT_S: Final = LEADER_TIMEOUT_S + 2
METRICS_CACHE_S: Final = 1.0
_CALLER_DISCONNECTED: Final = 499  # as in nginx
_LISTENER_LIMITS: Final = ListenerLimits(accepts_per_turn=32)
_ROUTES: Final = {f"/v1/{route.path}": route for route in ROUTES}


class HttpConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a gateway.

    Attributes:
        make_replicas: returns the cluster's addresses.
        certificate: None serves only plaintext.
        is_behind_proxy: whether a proxy terminates TLS in front of the gateway.
    """

    host: str
    port: int
    make_replicas: Callable[[], KnownReplicas]
    certificate: Certificate | None = None
    is_behind_proxy: bool = False
    connections_max: int = 4096


class HttpServer:
    """One gateway. Create it on a running event loop."""

    def __init__(self, config: HttpConfig) -> None:
        self._config = config
        self._runtime = Runtime()
        self._now = self._runtime.clock.now
        self._capacity = Capacity()
        self._clients = TokenClients(config.make_replicas, self._runtime, self._capacity)
        self._executor = Executor()
        self._connections = ConnectionTable(config.connections_max)
        self._server = web.Server(self._handle, handler_cancellation=True)
        self._listener: asyncio.AbstractServer | None = None
        self._requests = self._bodies_bytes = 0  # in progress
        self._metrics = HttpMetrics(self._gauge)
        registry = CollectorRegistry()
        registry.register(self._metrics)
        self._metrics_text = cached(lambda: generate_latest(registry), METRICS_CACHE_S)
        self._openapi_text = document_text().encode()
        self._pages: dict[str, Callable[[], Awaitable[web.Response]]] = {
            "/healthz": self._healthz,
            "/readyz": self._readyz,
            "/metrics": self._metrics_page,
            "/openapi.json": self._openapi,
        }

    async def start(self) -> str:
        """Start listening, and return the URL. Raises OSError if the address cannot be bound."""
        config = self._config
        self._listener = await self._runtime.network.listen(
            lambda: HttpConnection(self._server, self._connections),
            config.host,
            config.port,
            config.certificate,
            _LISTENER_LIMITS,
        )
        host, port = cast(Listener, self._listener).addresses[0]
        address = join_address(config.host if config.port else host, port)
        return f"{'http' if config.certificate is None else 'https'}://{address}"

    async def stop(self) -> None:
        """Drain the requests in progress for at most `DRAIN_TIMEOUT_S`, then close everything."""
        self._capacity.drain()
        if self._listener is not None:
            self._listener.close()
            await self._listener.wait_closed()
        logger.info("http_draining requests=%d", self._requests)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_TIMEOUT_S):
                while self._requests or self._executor.withdrawals:  # noqa: ASYNC110  # spares the hot path
                    await asyncio.sleep(0.01)
        self._server.pre_shutdown()
        await self._server.shutdown(1.0)  # the last responses may not be written yet
        for withdrawal in self._executor.withdrawals:
            withdrawal.cancel()
        await asyncio.gather(*self._executor.withdrawals, return_exceptions=True)
        await self._clients.close()

    async def _handle(self, request: web.BaseRequest) -> web.Response:
        connection = cast(HttpConnection, request.protocol)
        route = _ROUTES.get(request.path)
        if route is None and request.path in self._pages:
            response = await self._serve_page(request, connection)
        else:
            started_at, status = self._now(), 500
            self._requests += 1
            try:
                try:
                    response = json_response(await self._serve_call(request, connection, route, started_at))
                except ApiError as error:
                    response = error_response(error)
                    if response.status == 405:
                        response.headers["Allow"] = "POST"
                status = response.status
            except asyncio.CancelledError:
                status = _CALLER_DISCONNECTED
                raise
            finally:
                self._requests -= 1
                self._metrics.record(route.path if route else "unknown", status, self._now() - started_at)
        if self._capacity.is_draining or connection.is_surplus or not request.content.is_eof():
            response.force_close()
        return response

    async def _serve_call(
        self,
        request: web.BaseRequest,
        connection: HttpConnection,
        route: type[Call] | None,
        started_at: float,
    ) -> msgspec.Struct:
        self._check_transport(request, connection, needs_privacy=True)
        if route is None:
            raise ApiError("not_found", "there is no such route: /openapi.json lists the routes")
        if request.method != "POST":
            raise ApiError("method_not_allowed", "use POST with a JSON body")
        if connection.is_surplus:
            limit = self._connections.connections_max
            raise ApiError("unavailable", f"this gateway has reached its limit of {limit} connections")
        token = _bearer_token(request)
        client = self._clients.cached.get(token) or await self._clients.authenticate(token, connection.host)
        if not token and client.is_local and (self._config.is_behind_proxy or not connection.is_from_owner):
            message = "a token is required: without one, a local cluster admits only the user who runs it"
            raise ApiError("unauthenticated", message)
        self._connections.unauthenticated.pop(connection, None)
        client.requests += 1
        client.used_at = started_at
        try:
            return await self._run(request, route, client, started_at)
        finally:
            client.requests -= 1

    def _check_transport(
        self, request: web.BaseRequest, connection: HttpConnection, *, needs_privacy: bool
    ) -> None:
        """Enforce invariants 1 and 2."""
        if "Origin" in request.headers:
            raise ApiError("permission_denied", "requests from web pages are refused: omit the Origin header")
        if not (connection.is_private or self._config.is_behind_proxy):
            if "Authorization" in request.headers:
                raise ApiError("bad_request", TOKEN_EXPOSED)
            if needs_privacy:
                raise ApiError("bad_request", "this gateway serves other machines only over TLS: use https")

    async def _run(
        self, request: web.BaseRequest, route: type[Call], client: TokenClient, started_at: float
    ) -> msgspec.Struct:
        namespace = decode_namespace(request.query) if request.rel_url.raw_query_string else NO_NAMESPACE
        key = request.headers.get("Idempotency-Key")
        if key is not None:
            check_idempotency_key(key)
        reserved_bytes = self._reserve_body(request)
        try:
            is_complete = request.content.is_eof()  # a small body arrives together with the headers
            call = decode_call(
                route, request.content.read_nowait() if is_complete else await _read_body(request)
            )
            return await self._executor.handlers[route](call, Context(client, namespace, key, started_at))
        except ValueError as error:
            raise from_exception(error) from None
        finally:
            self._bodies_bytes -= reserved_bytes

    def _reserve_body(self, request: web.BaseRequest) -> int:
        """Check the size of a body, count it against `BODIES_BYTES_MAX`, and return the bytes counted."""
        content = request.content
        size_bytes = content.total_bytes if content.is_eof() else request.content_length or BODY_BYTES_MAX
        if size_bytes <= SMALL_BODY_BYTES:
            return 0
        if size_bytes > BODY_BYTES_MAX:
            raise _body_too_large()
        if self._bodies_bytes + size_bytes > BODIES_BYTES_MAX:
            raise ApiError("unavailable", "this gateway is handling too many large requests: retry later")
        self._bodies_bytes += size_bytes
        return size_bytes

    # Pages, which need no token

    async def _serve_page(self, request: web.BaseRequest, connection: HttpConnection) -> web.Response:
        try:
            self._check_transport(request, connection, needs_privacy=False)
        except ApiError as error:
            return error_response(error)
        if request.method in ("GET", "HEAD"):
            return await self._pages[request.path]()
        response = error_response(ApiError("method_not_allowed", "use GET"))
        response.headers["Allow"] = "GET, HEAD"
        return response

    async def _healthz(self) -> web.Response:
        return json_response({"healthy": True})

    async def _readyz(self) -> web.Response:
        is_draining = self._capacity.is_draining
        reason = "the gateway is shutting down" if is_draining else await self._clients.unready_reason()
        return (
            json_response({"ready": False, "reason": reason}, 503)
            if reason
            else json_response({"ready": True})
        )

    async def _metrics_page(self) -> web.Response:
        return web.Response(body=self._metrics_text(), headers={"Content-Type": CONTENT_TYPE_LATEST})

    async def _openapi(self) -> web.Response:
        return web.Response(body=self._openapi_text, content_type="application/json")

    def _gauge(self, name: str) -> int:
        values = {
            "connections": len(self._connections),
            "requests_in_progress": self._requests,
            "tokens": len(self._clients.cached),
        }
        return values[name]


def _bearer_token(request: web.BaseRequest) -> str:
    """Return the request's token, or "" if it has none. Raises ApiError."""
    header = request.headers.get("Authorization")
    if header is None:
        return ""
    scheme, _, token = header.partition(" ")
    if scheme.lower() != "bearer":
        raise ApiError("unauthenticated", "the header must be `Authorization: Bearer TOKEN`")
    return token.strip()  # empty if a script's variable is unset, as it is for a cluster without tokens


async def _read_body(request: web.BaseRequest) -> bytes:
    """Read a body that has not fully arrived yet. Raises ApiError."""
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            if request.headers.get("Expect", "").lower() == "100-continue":  # curl sends it for large bodies
                await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            while chunk := await request.content.readany():
                body += chunk
                if len(body) > BODY_BYTES_MAX:
                    raise _body_too_large()
    except TimeoutError:
        raise ApiError("request_timeout", f"the body did not arrive within {BODY_TIMEOUT_S:g} s") from None
    except (web.RequestPayloadError, HttpProcessingError, ConnectionError):
        raise ApiError("bad_request", "the body is incomplete, or its chunks are malformed") from None
    return bytes(body)


def _body_too_large() -> ApiError:
    return ApiError("too_large", f"the body exceeds the limit of {BODY_BYTES_MAX} bytes")
