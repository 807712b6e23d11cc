"""Asks one replica for its status, with a plain blocking socket and without a client, for tools and tests.

Any replica answers, leader or not. So this works even if the cluster has no leader.
"""

from __future__ import annotations

import contextlib
import os
import socket
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from threading import Thread
from typing import Any, Final, Self

from raftcoord.client.net.resolver import PLACES_MAX, Place
from raftcoord.protocol.addresses import join_address, parse_address
from raftcoord.protocol.authentication import NONCE_BYTES, ClientSide, Credential, NotProven
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION, FrameDecoder, FrameError, encode_frame
from raftcoord.protocol.public import public
from raftcoord.protocol.sanitize import text_of_error
from raftcoord.runtime.tls import NO_TLS, client_context, seen_by

LOOK_S: Final = 1.0  # how long to wait for each answer of a replica that nobody vouches for
# A replica answers between two syncs of its disk. If they take longer than this, another one leads by then.
HELLO_WAIT_S = 2.5
LOOKUP_S: Final = 2.0
SILENT_S = 2.0  # without an answer: a leader may have been cut off, and another one elected
_RECEIVE_BYTES = 256 * 1024
_SLOW_LOOKUP: Final = TimeoutError(f"the name service has not answered within {LOOKUP_S:g} s")


@public("raftcoord")
class ObserveError(OSError):
    """A replica gave no valid answer to an operator.

    Cause: It is down, it cannot be reached, or it refuses the request. The text says which.

    Cure: Start the replica, or check its address. Then repeat the request.

    Attributes:
        is_slow: whether somebody accepts connections there, and did not answer in time.
        is_closed: whether the machine there answers, and nobody listens.
    """

    is_slow = False
    is_closed = False

    def __str__(self) -> str:
        return text_of_error(super().__str__())


class RequestRefused(ObserveError):
    """The replica answered with another code than OK."""

    def __init__(self, code: int, payload: Any) -> None:
        name = Code(code).name if code in set(Code) else f"status {code}"
        text = f"answered {name}" + (f": {payload}" if payload else "")
        if code == Code.NOT_LEADER:
            text = f"the leader is {payload}" if payload else "it knows no leader"
        super().__init__(text)
        self.code, self.payload = code, payload


def observe(
    address: str, timeout_s: float = LOOK_S, *, credential: Credential | None = None
) -> dict[str, Any]:
    """Return the status map of the replica at "host:port".

    Args:
        timeout_s: how long to wait for each of its answers: a slow one needs several times as long in all.

    Raises:
        RequestRefused: the replica refused.
        ObserveError: no valid answer came in time.
    """
    with ReplicaConnection(address, timeout_s, credential) as connection:
        status = connection.ask("status", timeout_s=timeout_s)
    if type(status) is not dict:
        raise ObserveError(f"{address}: its status is not a map")
    return status


def places_of(addresses: Sequence[str]) -> dict[str, list[Place]]:
    """Return every place for which each "host:port" stands: one with an error if it cannot be looked up.

    A name service that is down may be silent for longer than an operator can wait. The lookups go on in
    threads that do not keep the process from ending.
    """
    found = {address: [Place(address, address, "", 0, _SLOW_LOOKUP)] for address in addresses}

    def look_up(address: str) -> None:
        try:
            host, port = parse_address(address)
            entries = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        except (OSError, ValueError) as error:
            found[address] = [Place(address, address, "", 0, error)]
            return
        hosts = [*dict.fromkeys(str(socket_address[0]) for *_, socket_address in entries)][:PLACES_MAX]
        found[address] = [Place(join_address(each, port), address, each, port) for each in hosts]

    lookups = [Thread(target=look_up, args=(address,), daemon=True) for address in addresses]
    for lookup in lookups:
        lookup.start()
    deadline = time.monotonic() + LOOKUP_S
    for lookup in lookups:
        lookup.join(max(0.0, deadline - time.monotonic()))
    return dict(found)


class ReplicaConnection:
    """A connection to one replica, without a session.

    Args:
        timeout_s: how long to wait for each answer until it has accepted the hello, and at most
            `HELLO_WAIT_S`. A replica whose disk is slow needs a turn for each.
        credential: what to prove; the connection speaks TLS then.

    Raises:
        ObserveError: the replica cannot be reached, or did not answer in time.
    """

    def __init__(self, address: str, timeout_s: float = LOOK_S, credential: Credential | None = None) -> None:
        self.address = address
        self._decoder = FrameDecoder()
        self._messages: list[Any] = []
        self._requests, self._is_accepted = 0, False
        hello_wait_s = min(timeout_s, HELLO_WAIT_S)
        with self._explained(hello_wait_s):
            host, port = parse_address(address)
            self._socket = socket.create_connection((host, port), timeout=hello_wait_s)
            self._is_accepted = True
            # Else the second of two short messages waits until the system has acknowledged the first.
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            try:
                options = {} if credential is None else self._prove(credential, hello_wait_s)
                self._socket.sendall(encode_frame([MAGIC, PROTOCOL_VERSION, "observer", options]))
                _payload_of(self._next(time.monotonic() + hello_wait_s), 4)
            except BaseException:
                self._socket.close()
                raise

    def _prove(self, credential: Credential, timeout_s: float) -> dict[str, Any]:
        """Speak TLS from now on, and return the proof for the hello."""
        try:
            self._socket = encrypted = client_context().wrap_socket(self._socket)
        except (ssl.SSLError, ConnectionError):
            raise ObserveError(NO_TLS) from None
        side = ClientSide(credential, os.urandom(NONCE_BYTES), seen_by(encrypted))
        encrypted.sendall(encode_frame(side.question))
        try:
            return {"proof": side.answer(self._next(time.monotonic() + timeout_s))}
        except NotProven as error:
            if error.code is None:
                raise ObserveError(str(error)) from None
            raise RequestRefused(error.code, str(error)) from None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        self._socket.close()

    def ask(
        self,
        operation: str,
        *arguments: Any,
        timeout_s: float = 1.0,
        while_silent: Callable[[], None] | None = None,
    ) -> Any:
        """Make a request and return its payload. After an error, close the connection.

        Args:
            while_silent: called every few seconds without an answer; what it raises ends the call.

        Raises:
            RequestRefused: the replica refused.
            ObserveError: no valid answer came within `timeout_s`.
        """
        self._requests += 1
        identifier, deadline = -self._requests, time.monotonic() + timeout_s
        with self._explained(timeout_s):
            self._socket.sendall(encode_frame([identifier, operation, *arguments]))
            while (message := self._next(deadline, while_silent))[0] != identifier:
                pass
            return _payload_of(message, 3)

    def _next(self, deadline: float, while_silent: Callable[[], None] | None = None) -> list[Any]:
        """Return the next message of the replica."""
        while not self._messages:
            rest_s = deadline - time.monotonic()
            if rest_s <= 0:
                raise TimeoutError
            self._socket.settimeout(rest_s if while_silent is None else min(rest_s, SILENT_S))
            try:
                data = self._socket.recv(_RECEIVE_BYTES)
            except TimeoutError:
                if while_silent is None or rest_s <= SILENT_S:
                    raise
                while_silent()
                continue
            if not data:
                raise ObserveError("the replica closed the connection")
            self._messages += self._decoder.feed(data)
        message = self._messages.pop(0)
        if type(message) is not list or not message:
            raise FrameError("an answer is not a list")
        return message

    @contextlib.contextmanager
    def _explained(self, timeout_s: float) -> Iterator[None]:
        """Turn every error into one that names the replica."""
        try:
            yield
        except TimeoutError:
            silent = ObserveError(f"{self.address}: no answer within {round(timeout_s, 2):g} s")
            silent.is_slow = self._is_accepted
            raise silent from None
        except FrameError as error:
            raise ObserveError(f"{self.address}: does not speak the protocol: {error}") from None
        except RequestRefused as refusal:
            refusal.args = (f"{self.address}: {refusal}",)
            raise
        except (OSError, ValueError, OverflowError) as error:
            failed = ObserveError(f"{self.address}: {getattr(error, 'strerror', None) or error}")
            failed.is_closed = isinstance(error, ConnectionRefusedError)
            raise failed from None


def _payload_of(message: list[Any], length: int) -> Any:
    if len(message) != length:
        raise FrameError(f"an answer of {len(message)} items instead of {length}")
    code, payload = message[-2:]
    if code != Code.OK:
        raise RequestRefused(code, payload)
    return payload
