"""What the threads of a program have of their operating system: time, sockets, pools of threads, and output.

Commands and the tools of operators use these directly. On a thread of a program they get simulated ones, and
every other thread the real ones.
"""

from __future__ import annotations

import asyncio
import io
import os
import secrets
import socket
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from threading import Thread
from types import TracebackType
from typing import Any, Final, NamedTuple, Self, TypeVar
from unittest import mock

from raftcoord.admin import admin, backup, discovery, observer
from raftcoord.cli.app import run
from raftcoord.client import client as aio_client
from raftcoord.client import handle
from raftcoord.client.addresses import ADDRESS_ENVIRONMENT
from raftcoord.client.current import spawn
from raftcoord.client.token_source import TokenSource
from raftcoord.console import api, viewer
from raftcoord.protocol.authentication import Credential
from raftcoord.runtime.tls import certificate_of, client_context, seen_by
from raftcoord.sync.loop_thread import call
from raftcoord.testing.world.programs import Program, ProgramThread, program_here

HAS_HTTP: Final = find_spec("prometheus_client") is not None
NOWHERE: Final = "nowhere:7400"
HTTP_TIMEOUT_S: Final = 1.0
_T = TypeVar("_T")
_R = TypeVar("_R")


def _here() -> Program:
    program: Program | None = program_here()
    assert program is not None
    return program


class _Module:
    """A module of which programs get some functions of their own."""

    def __init__(self, real: Any, **own: Callable[..., Any]) -> None:
        self._real, self._own = real, own

    def __getattr__(self, name: str) -> Any:
        if name in self._own and program_here() is not None:
            return self._own[name]
        return getattr(self._real, name)


def _random_bytes(count: int) -> bytes:
    return _here().runtime.rng.token(count)


class _Received(asyncio.Protocol):
    """What has come over a connection, until somebody reads it."""

    def __init__(self) -> None:
        self._data, self._has_ended = bytearray(), False
        self._arrived = asyncio.Event()

    def data_received(self, data: bytes) -> None:
        self._data += data
        self._arrived.set()

    def connection_lost(self, error: Exception | None) -> None:
        self._has_ended = True
        self._arrived.set()

    async def read(self, count: int) -> bytes:
        """Return some bytes; none at the end."""
        while not (self._data or self._has_ended):
            self._arrived.clear()
            await self._arrived.wait()
        data = bytes(self._data[:count])
        del self._data[:count]
        return data


class _Socket:
    """A blocking TCP connection."""

    def __init__(self, address: tuple[str, int], timeout: float | None = None, *, tls: bool = False) -> None:
        self._address, self._timeout_s = address, timeout
        self._network = _here().runtime.network
        self._transport, self._received = self._in_time(
            lambda: self._network.connect(_Received, *address, tls=tls)
        )

    def _in_time(self, work: Callable[[], Any]) -> Any:
        async def wait() -> Any:
            async with asyncio.timeout(self._timeout_s):
                return await work()

        return call(wait())

    def encrypted(self) -> _Socket:
        """Return a connection to the same address that speaks TLS."""
        self.close()
        return _Socket(self._address, self._timeout_s, tls=True)

    @property
    def seen(self) -> bytes:
        """What the other end has shown."""
        return certificate_of(self._transport)

    def setsockopt(self, *options: int) -> None:
        """Do nothing: nothing is held back here."""

    def settimeout(self, seconds: float | None) -> None:
        self._timeout_s = seconds

    def sendall(self, data: bytes) -> None:
        async def send() -> None:
            self._transport.write(data)

        call(send())

    def recv(self, count: int) -> bytes:
        received: bytes = self._in_time(lambda: self._received.read(count))
        return received

    def close(self) -> None:
        async def close() -> None:
            self._transport.close()

        call(close())


def _addresses(host: str, port: int, **options: Any) -> list[Any]:
    """Return the one address that each simulated host has."""
    return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, port))]


def get_over_http(address: tuple[str, int], path: str) -> bytes:
    """Return the whole answer to a GET. Raises OSError."""
    connection, parts = _Socket(address, HTTP_TIMEOUT_S), []
    try:
        connection.sendall(f"GET {path} HTTP/1.0\r\nHost: {address[0]}\r\n\r\n".encode())
        while part := connection.recv(1 << 16):
            parts.append(part)
    finally:
        connection.close()
    if not parts:
        raise ConnectionResetError("the replica has ended")
    return b"".join(parts)


class _Tls:
    """The context for connections that a program opens."""

    @staticmethod
    def wrap_socket(plain: _Socket) -> _Socket:
        """Speak TLS from now on."""
        return plain.encrypted()


class _Done:
    """A thread whose work takes no time."""

    def __init__(self, target: Callable[..., object], args: tuple[Any, ...], **options: object) -> None:
        self.start = partial(target, *args)

    def join(self, timeout: float) -> None:
        """It has ended."""


class _Pool:
    """A pool of threads of a program."""

    def __init__(self, program: Program) -> None:
        self._program = program

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """All work is done."""

    def map(self, function: Callable[[_T], _R], items: Iterable[_T]) -> list[_R]:
        """Call a function for all items at once."""

        async def work() -> list[_R]:
            return await asyncio.gather(*(self._program.run(partial(function, item)) for item in items))

        return call(work())


class _Outputs:
    """A standard stream: each thread of a program that has one prints to its own."""

    def __init__(self, name: str) -> None:
        self._name, self._real = name, getattr(sys, name)

    def __getattr__(self, name: str) -> Any:
        outputs = getattr(threading.current_thread(), "outputs", {})
        return getattr(outputs.get(self._name, self._real), name)


class Ended(NamedTuple):
    """What came of a command."""

    code: int
    output: str
    errors: str


def run_command(*arguments: str) -> Ended:
    """Run `raftcoord` with these arguments on a thread of a program."""
    thread = threading.current_thread()
    assert isinstance(thread, ProgramThread)
    thread.outputs = {"stdout": io.StringIO(), "stderr": io.StringIO()}
    code = run(["--address", thread.program.client.address, *arguments])
    return Ended(code, *(stream.getvalue() for stream in thread.outputs.values()))


_find: Final = TokenSource.find


def _token(source: TokenSource) -> Credential | None:
    """Return what the client of the program proves, unless the command was given a token."""
    program = program_here()
    if program is None or source.is_given:
        return _find(source)
    return _find(program.client.aio._token)


@contextmanager
def with_http() -> Iterator[None]:
    """Keep real time out of what replicas answer over HTTP inside a block, if they can."""
    if not HAS_HTTP:
        yield
        return
    from raftcoord.server.ops import prometheus

    with mock.patch.object(prometheus, "ProcessCollector"):
        yield


@contextmanager
def with_systems() -> Iterator[None]:
    """Give threads of programs simulated systems inside a block."""

    def pool(count: int) -> Any:
        program = program_here()
        return ThreadPoolExecutor(count) if program is None else _Pool(program)

    times = _Module(
        time, monotonic=lambda: _here().runtime.clock.now(), sleep=lambda s: call(asyncio.sleep(s))
    )
    sockets = _Module(socket, create_connection=_Socket, getaddrinfo=_addresses)
    system = _Module(os, urandom=_random_bytes)
    tokens = _Module(secrets, token_bytes=_random_bytes, token_hex=lambda count: _random_bytes(count).hex())
    loops = _Module(
        asyncio, to_thread=lambda work, *given, **named: _here().run(partial(work, *given, **named))
    )
    names = _Module(uuid, uuid4=lambda: uuid.UUID(bytes=_random_bytes(16)))
    with ExitStack() as stack:
        replaced: tuple[tuple[Any, str, Any], ...] = (
            (admin, "time", times),
            (discovery, "time", times),
            (observer, "time", times),
            (discovery, "ThreadPoolExecutor", pool),
            (observer, "Thread", lambda **work: Thread(**work) if program_here() is None else _Done(**work)),
            (observer, "socket", sockets),
            (observer, "os", system),
            (backup, "os", system),
            (admin, "secrets", tokens),
            (handle, "uuid", names),
            (aio_client, "uuid", names),
            (observer, "client_context", lambda: client_context() if program_here() is None else _Tls()),
            (observer, "seen_by", lambda end: end.seen if isinstance(end, _Socket) else seen_by(end)),
            (TokenSource, "find", _token),
            (viewer, "asyncio", loops),
            (api, "asyncio", loops),
            (sys, "stdout", _Outputs("stdout")),
            (sys, "stderr", _Outputs("stderr")),
        )
        for place, name, value in replaced:
            stack.enter_context(mock.patch.object(place, name, value))
        stack.enter_context(mock.patch.dict(spawn._configuration()))
        # The addresses that a command was given must count.
        stack.enter_context(mock.patch.dict(os.environ, {ADDRESS_ENVIRONMENT: NOWHERE}))
        yield
