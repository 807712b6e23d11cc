"""HTTP/1.1 responses as bytes. aiohttp's response classes would cost a fifth of a small call's CPU time.

Invariants:
  1. No header contains text from a request, so none needs escaping.
  2. Every response has a `Content-Length`. A response to HEAD has no body.
"""

import functools
import time
from email.utils import formatdate
from http import HTTPStatus
from typing import Final

import msgspec
from aiohttp import HttpVersion, HttpVersion11, web

from raftcoord.http_api.errors import ApiError

JSON: Final = "Content-Type: application/json\r\n"
_ERROR_HEADERS: Final = {401: "WWW-Authenticate: Bearer\r\n", 415: "Accept-Encoding: identity\r\n"}
_RETRY_STATUSES: Final = frozenset({429, 503})
_encode: Final = msgspec.json.Encoder().encode


class Response(msgspec.Struct, gc=False):
    """A response, with the part of `web.StreamResponse` that aiohttp calls on a handler's result.

    Attributes:
        headers: complete header lines, besides the ones that `head` adds.
        keep_alive: whether the connection stays open. The request may still ask to close it.
        is_sent: whether the gateway has already sent the response itself.
    """

    body: bytes
    status: int = 200
    headers: str = JSON
    keep_alive: bool = True
    is_sent: bool = False

    def head(self, request: web.BaseRequest) -> bytes:
        """Return the status line and the headers, and settle `keep_alive`."""
        self.keep_alive = self.keep_alive and request.keep_alive
        start = _head_start(request.version, self.status, self.headers, self.keep_alive, int(time.time()))
        return b"%bContent-Length: %d\r\n\r\n" % (start, len(self.body))

    async def prepare(self, request: web.BaseRequest) -> None:
        """Send the response in one write, and wait until the kernel has taken it. Raises ConnectionError."""
        if self.is_sent:
            return
        protocol, head = request.protocol, self.head(request)
        if (transport := protocol.transport) is None or transport.is_closing():
            raise ConnectionResetError("the caller has disconnected")
        transport.write(head if request.method == "HEAD" else head + self.body)
        if protocol.writing_paused:  # otherwise a caller that pipelines and never reads would fill the buffer
            await request.writer.drain()

    async def write_eof(self) -> None:
        """Do nothing, because `prepare` sends the whole response."""


@functools.lru_cache(maxsize=32)
def _head_start(version: HttpVersion, status: int, headers: str, keep_alive: bool, now_s: int) -> bytes:
    if keep_alive != (version >= HttpVersion11):  # not the version's default
        headers += f"Connection: {'keep-alive' if keep_alive else 'close'}\r\n"
    status_line = f"HTTP/{version.major}.{version.minor} {status} {HTTPStatus(status).phrase}"
    return (
        f"{status_line}\r\n{headers}Server: raftcoord\r\nDate: {formatdate(now_s, usegmt=True)}\r\n".encode()
    )


def json_response(body: object, status: int = 200) -> Response:
    return Response(_encode(body), status)


def error_response(error: ApiError) -> Response:
    headers = JSON + _ERROR_HEADERS.get(error.status, "")
    if error.body.retry_after_ms or error.status in _RETRY_STATUSES:
        headers += f"Retry-After: {-(-(error.body.retry_after_ms or 1) // 1000)}\r\n"
    return Response(_encode(error.body), error.status, headers)
