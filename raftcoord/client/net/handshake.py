"""Opening a connection: connect, prove the token if there is one, say hello, wait for the answer.

Invariants:
  1. With a token, the client speaks TLS, and says hello only to a replica that has proved that it knows it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from typing import Any, Final, Self

from raftcoord.client.net.backoff import ConnectTimeouts
from raftcoord.client.net.connection import ClientLink
from raftcoord.client.net.resolver import Endpoint
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.authentication import (
    NONCE_BYTES,
    ClientAuthExchange,
    Credential,
    ReplicaNotAuthenticated,
)
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION, encode_frame
from raftcoord.runtime import Runtime
from raftcoord.runtime.tls import NO_TLS, TlsError

# These refusals are those of the whole cluster, whichever replica says so: others may lag behind or be down.
_CLUSTER_REJECTIONS: Final = (Code.UNAUTHENTICATED, Code.UPGRADE_NEEDED)
# With these, a replica speaks for itself. Another attempt gives the same answer.
_REPLICA_REJECTIONS: Final = frozenset({Code.UNSUPPORTED_VERSION, Code.MALFORMED, Code.OTHER_CLUSTER})
_TICKS: Final = 4  # in the limit of a try
TLS_TIMEOUT_FACTOR: Final = (
    8  # times as long, when all clients of a leader that has failed come to the next one
)
STANDBY_TIMEOUT_FACTOR: Final = 4  # the same without a handshake


def permanent_rejection(codes: Collection[int | None]) -> int | None:
    """Return the code with which a cluster refuses a client for good; None if it may still let it in.

    Args:
        codes: of the refusals at all its addresses; None where nobody gave a valid answer.
    """
    for code in _CLUSTER_REJECTIONS:
        if code in codes:
            return code
    rejections = [code for code in codes if code in _REPLICA_REJECTIONS]
    # Those that do not answer may be the client's cluster, and come back, unless too few are left to lead.
    is_final = 2 * len(rejections) > len(codes) and _REPLICA_REJECTIONS.issuperset(
        code for code in codes if code
    )
    return rejections[-1] if is_final else None


class _SilenceWatchdog:
    """Ends the work under `limit` if nothing came for a while.

    Ticks are counted instead of time. If this process stood still or had much to do, the answer waits in its
    socket, and the replica was not silent.
    """

    def __init__(self, timeout: asyncio.Timeout, timeout_s: float) -> None:
        self._timeout, self._tick_interval_s = timeout, timeout_s / _TICKS
        self._loop = asyncio.get_running_loop()
        self._ticks_left = _TICKS
        self._timer = self._loop.call_later(self._tick_interval_s, self._tick)

    def renew(self) -> None:
        """The replica has answered: to begin anew would cost both sides another handshake."""
        self._ticks_left = _TICKS

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        self._timer.cancel()

    def _tick(self) -> None:
        self._ticks_left -= 1
        if self._ticks_left:
            self._timer = self._loop.call_later(self._tick_interval_s, self._tick)
        else:
            self._timeout.reschedule(self._loop.time())


async def handshake_on_standby(
    runtime: Runtime,
    connection: ClientLink,
    kind: str,
    options: dict[str, Any],
    timeout_s: float,
    on_hello_sent: Callable[[], None] = lambda: None,
) -> tuple[ClientLink, Any, float]:
    """Say another hello on a connection that stands by; as `connect_and_handshake`.

    Raises:
        TimeoutError: the replica was silent for the limit (seconds).
    """
    replies: asyncio.Queue[Any] = asyncio.Queue()
    connection.on_message = replies.put_nowait
    connection.on_closed = lambda: replies.put_nowait(None)
    try:
        async with asyncio.timeout(None) as timeout, _SilenceWatchdog(timeout, timeout_s):
            sent_at = runtime.clock.now()
            on_hello_sent()
            hello = [MAGIC, PROTOCOL_VERSION, kind, {**options, "proof": connection.proof}]
            connection.send(encode_frame(hello))
            return connection, await replies.get(), sent_at
    except BaseException:
        connection.close()
        raise


async def connect_and_handshake(
    runtime: Runtime,
    endpoint: Endpoint,
    kind: str,
    options: dict[str, Any],
    timeout_s: float,
    credential: Credential | None = None,
    on_hello_sent: Callable[[], None] = lambda: None,
) -> tuple[ClientLink, Any, float]:
    """Connect to a replica and say hello; return the connection, the answer and when the hello was sent.

    The answer is None when the replica closed the connection instead, and a refusal if it does not know the
    token. The caller closes the connection.

    Args:
        on_asked: called when the hello is sent: from now on the replica may open a session.

    Raises:
        TimeoutError: it was silent for the limit (seconds), connecting included.
        OSError, ValueError: there is nothing to connect to.
    """
    if endpoint.error is not None:
        raise endpoint.error
    replies: asyncio.Queue[Any] = asyncio.Queue()
    connection = ClientLink(
        endpoint.name, on_message=replies.put_nowait, on_closed=lambda: replies.put_nowait(None)
    )
    is_complete = False
    try:
        async with asyncio.timeout(None) as timeout, _SilenceWatchdog(timeout, timeout_s) as watchdog:
            is_encrypted = credential is not None
            await runtime.network.connect(lambda: connection, endpoint.host, endpoint.port, tls=is_encrypted)
            sent_at = runtime.clock.now()
            hello: Any = [MAGIC, PROTOCOL_VERSION, kind, options]
            message = None
            if credential is not None:
                watchdog.renew()
                nonce, cluster = runtime.rng.token(NONCE_BYTES), options.get("cluster", "")
                side = ClientAuthExchange(credential, nonce, connection.certificate, cluster)
                connection.send(encode_frame(side.challenge))
                message = await replies.get()
                watchdog.renew()
                hello, message = _with_proof(hello, side, message)
            if hello is not None:
                connection.proof = hello[-1].get("proof")
                on_hello_sent()
                connection.send(encode_frame(hello))
                message = await replies.get()
        is_complete = True
        connection.is_replica = is_hello(message)
        return connection, message, sent_at
    finally:
        if not is_complete:
            connection.close()


def _with_proof(hello: list[Any], side: ClientAuthExchange, response: Any) -> tuple[list[Any] | None, Any]:
    """Return the hello with the proof, or None and how the hello is refused."""
    if response is None:
        return None, None
    try:
        return [*hello[:-1], {**hello[-1], "proof": side.respond(response)}], None
    except ReplicaNotAuthenticated as error:
        return None, [MAGIC, PROTOCOL_VERSION, error.code, str(error)]


async def try_handshake(
    timeouts: ConnectTimeouts,
    runtime: Runtime,
    endpoint: Endpoint,
    kind: str,
    options: dict[str, Any],
    token: TokenSource,
    on_hello_sent: Callable[[], None] = lambda: None,
    standby: ClientLink | None = None,
) -> tuple[ClientLink, Any, float] | str:
    """Say hello within the limit of this place, and note how that went.

    Return what `connect_and_handshake` returns, or the problem if nobody answered.

    Args:
        standby: a connection that stands by there; if it is lost, another one is opened.
    """
    timeout_s = base_timeout_s = timeouts.timeout_s(endpoint.name)
    try:
        credential = token.find()
        response: tuple[ClientLink, Any, float] | str | None = None
        if standby is not None:
            timeout_s = STANDBY_TIMEOUT_FACTOR * base_timeout_s
            response = await handshake_on_standby(runtime, standby, kind, options, timeout_s, on_hello_sent)
        if response is None or response[1] is None:
            timeout_s = base_timeout_s if credential is None else TLS_TIMEOUT_FACTOR * base_timeout_s
            response = await connect_and_handshake(
                runtime, endpoint, kind, options, timeout_s, credential, on_hello_sent
            )
    except TimeoutError:
        timeouts.note_silent(endpoint.name)
        return f"silent for {timeout_s} s"
    except TlsError as error:
        response = f"{NO_TLS} ({error})"
    except (OSError, ValueError) as error:
        response = str(error) or type(error).__name__
    timeouts.note_response(endpoint.name)
    return response


def is_hello(message: Any) -> bool:
    """Whether this is an answer to a hello: [magic, version, code, payload]."""
    return isinstance(message, list) and len(message) == 4 and message[0] == MAGIC
