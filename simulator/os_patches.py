"""Simulated OS services for program threads: time, randomness, sockets, thread pools and output.

CLI commands and admin tools use these services directly instead of through a `Runtime`. The patches apply
only on the threads of a simulated `Program`. All other threads get the real services.
"""

import asyncio
import io
import os
import re
import secrets
import socket
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from importlib.util import find_spec
from types import SimpleNamespace
from typing import Any, Final, NamedTuple, TypeVar
from unittest import mock

from raftcoord.admin import admin, backup, discovery, observer, resolving
from raftcoord.cli.app import run
from raftcoord.client import handle
from raftcoord.client.addresses import ADDRESS_ENVIRONMENT
from raftcoord.client.current import spawn
from raftcoord.client.grants.hold import Hold
from raftcoord.client.process import default_name
from raftcoord.client.token_source import TokenSource
from raftcoord.console import api, viewer
from raftcoord.objects.queue.handles import last_failure
from raftcoord.protocol.authentication import Credential
from raftcoord.protocol.sessions import Origin
from raftcoord.runtime.system import sockets as system_sockets
from raftcoord.runtime.threads import map_in_threads, start_thread
from raftcoord.runtime.tls import channel_binding, client_context, peer_fingerprint
from raftcoord.sync.loop_thread import call
from raftcoord.testing.world.programs import current_program
from simulator.checks.probe import with_postponed_waits
from simulator.programs import Program, ProgramThread

HAS_HTTP: Final = find_spec("prometheus_client") is not None
UNREACHABLE_ADDRESS: Final = "nowhere:7400"
HTTP_TIMEOUT_S: Final = 1.0
_T = TypeVar("_T")
_R = TypeVar("_R")


def _current_program() -> Program:
    program: Program | None = current_program()
    assert program is not None
    return program


class _PatchedModule:
    """A module proxy that overrides some functions on program threads."""

    def __init__(self, real: Any, **overrides: Callable[..., Any]) -> None:
        self._real, self._overrides = real, overrides

    def __getattr__(self, name: str) -> Any:
        if name in self._overrides and current_program() is not None:
            return self._overrides[name]
        return getattr(self._real, name)


def _random_bytes(count: int) -> bytes:
    return _current_program().runtime.rng.token(count)


class _ReceiveBuffer(asyncio.Protocol):
    """Buffers the data received on a connection until it is read."""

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
        """Wait for data and return up to `count` bytes; empty at end of stream."""
        while not (self._data or self._has_ended):
            self._arrived.clear()
            await self._arrived.wait()
        data = bytes(self._data[:count])
        del self._data[:count]
        return data


class _Socket:
    """A blocking TCP socket on the simulated network."""

    def __init__(self, address: tuple[str, int], timeout: float | None = None, *, tls: bool = False) -> None:
        self._address, self._timeout_s = address, timeout
        self._network = _current_program().runtime.network
        self._transport, self._received = self._run_with_timeout(
            lambda: self._network.connect(_ReceiveBuffer, *address, tls=tls)
        )

    def _run_with_timeout(self, work: Callable[[], Any]) -> Any:
        async def wait() -> Any:
            async with asyncio.timeout(self._timeout_s):
                return await work()

        return call(wait())

    def encrypted(self) -> _Socket:
        """Close this socket and return a TLS connection to the same address."""
        self.close()
        return _Socket(self._address, self._timeout_s, tls=True)

    @property
    def peer_certificate(self) -> bytes:
        """The fingerprint of the peer's certificate."""
        return channel_binding(self._transport)

    def setsockopt(self, *options: int) -> None:
        """Ignore the option: the simulated network does not delay small writes."""

    def settimeout(self, seconds: float | None) -> None:
        self._timeout_s = seconds

    def sendall(self, data: bytes) -> None:
        async def send() -> None:
            self._transport.write(data)

        call(send())

    def recv(self, count: int) -> bytes:
        received: bytes = self._run_with_timeout(lambda: self._received.read(count))
        return received

    def close(self) -> None:
        async def close() -> None:
            self._transport.close()

        call(close())


def _getaddrinfo(host: str, port: int, **options: Any) -> list[Any]:
    """Resolve a simulated host to its only address, which is its name."""
    return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, port))]


def http_get(address: tuple[str, int], path: str) -> bytes:
    """Send a GET request and return the raw HTTP response. Raises OSError."""
    connection, parts = _Socket(address, HTTP_TIMEOUT_S), []
    try:
        connection.sendall(f"GET {path} HTTP/1.0\r\nHost: {address[0]}\r\n\r\n".encode())
        while part := connection.recv(1 << 16):
            parts.append(part)
    finally:
        connection.close()
    if not parts:
        raise ConnectionResetError("the replica closed the connection without a response")
    return b"".join(parts)


class _Tls:
    """A stand-in for the client's `ssl.SSLContext`."""

    @staticmethod
    def wrap_socket(plain: _Socket) -> _Socket:
        """Replace a plaintext socket with a TLS socket."""
        return plain.encrypted()


def _start_lookup(look_up: Callable[[], _T]) -> Future[_T]:
    """A stand-in for `start_thread` that runs a simulated lookup synchronously."""
    if current_program() is None:
        return start_thread(look_up)
    found: Future[_T] = Future()
    found.set_result(look_up())
    return found


def _map_in_threads(function: Callable[[_T], _R], items: Sequence[_T], threads_max: int) -> list[_R]:
    """A stand-in for `map_in_threads` that uses program threads inside the simulation."""
    program: Program | None = current_program()
    if program is None:
        return map_in_threads(function, items, threads_max)

    async def work() -> list[_R]:
        return await asyncio.gather(*(program.run(partial(function, item)) for item in items))

    return call(work())


class _PerThreadStream:
    """A proxy for stdout or stderr that writes to the current thread's capture buffer, if it has one."""

    def __init__(self, name: str) -> None:
        self._name, self._real = name, getattr(sys, name)

    def __getattr__(self, name: str) -> Any:
        outputs = getattr(threading.current_thread(), "outputs", {})
        return getattr(outputs.get(self._name, self._real), name)


class CommandResult(NamedTuple):
    """The exit code, stdout and stderr of a CLI command."""

    code: int
    output: str
    errors: str


def run_command(*arguments: str) -> CommandResult:
    """Run the `raftcoord` CLI and capture its output. Must be called on a program thread."""
    thread = threading.current_thread()
    assert isinstance(thread, ProgramThread)
    thread.outputs = {"stdout": io.StringIO(), "stderr": io.StringIO()}
    code = run(["--address", thread.program.client.address, *arguments])
    return CommandResult(code, *(stream.getvalue() for stream in thread.outputs.values()))


_find: Final = TokenSource.find


def _token(source: TokenSource) -> Credential | None:
    """Return the credential of the program's client, unless the command was given a token."""
    program = current_program()
    if program is None or source.is_given:
        return _find(source)
    return _find(program.client.aio._token)


def _walk_fixed_traceback(_: object) -> list[tuple[Any, int]]:
    """Replace the frames that a nack records. Real paths and lines would tie a run to one checkout."""
    return [(SimpleNamespace(f_code=SimpleNamespace(co_filename="worker.py", co_name="work")), 1)]


@contextmanager
def with_http() -> Iterator[None]:
    """Disable Prometheus process metrics, which would leak real time into HTTP responses."""
    if not HAS_HTTP:
        yield
        return
    from raftcoord.server.ops import prometheus

    with mock.patch.object(prometheus, "ProcessCollector"):
        yield


def _describe_owner(hold: Hold, describe: Callable[[Hold], str] = Hold.describe_owner) -> str:
    """Omit the number in a default task or thread name. It counts across runs, and a nack can store it."""
    return re.sub(r"\b(Task|Thread)-\d+", r"\1", describe(hold))


def with_fixed_origins() -> AbstractContextManager[object]:
    """Hide the real host and pid, which would differ in a replay. About half of the clients report none."""
    return mock.patch.object(
        default_name, "origin_for", lambda name: Origin("host", 1) if name[-1:] < "8" else None
    )


@contextmanager
def with_os_patches() -> Iterator[None]:
    """Patch the OS services for the duration of the block."""
    times = _PatchedModule(
        time, monotonic=lambda: _current_program().runtime.clock.now(), sleep=lambda s: call(asyncio.sleep(s))
    )
    sockets = _PatchedModule(
        system_sockets, connect_blocking=lambda host, port, timeout_s: _Socket((host, port), timeout_s)
    )
    system = _PatchedModule(os, urandom=_random_bytes)
    tokens = _PatchedModule(
        secrets, token_bytes=_random_bytes, token_hex=lambda count: _random_bytes(count).hex()
    )
    loops = _PatchedModule(
        asyncio,
        to_thread=lambda work, *args, **kwargs: _current_program().run(partial(work, *args, **kwargs)),
    )
    names = _PatchedModule(uuid, uuid4=lambda: uuid.UUID(bytes=_random_bytes(16)))
    with ExitStack() as stack:
        replaced: tuple[tuple[Any, str, Any], ...] = (
            (admin, "time", times),
            (discovery, "time", times),
            (observer, "time", times),
            (discovery, "map_in_threads", _map_in_threads),
            (resolving, "start_thread", _start_lookup),
            (resolving, "socket", _PatchedModule(socket, getaddrinfo=_getaddrinfo)),
            (resolving, "sockets", sockets),
            (observer, "os", system),
            (backup, "os", system),
            (admin, "secrets", tokens),
            (handle, "uuid", names),
            (default_name, "generate", lambda: f"client-{names.uuid4().hex[:8]}"),
            (observer, "client_context", lambda: client_context() if current_program() is None else _Tls()),
            (
                observer,
                "peer_fingerprint",
                lambda end: end.peer_certificate if isinstance(end, _Socket) else peer_fingerprint(end),
            ),
            (last_failure, "traceback", SimpleNamespace(walk_tb=_walk_fixed_traceback)),
            (Hold, "describe_owner", _describe_owner),
            (TokenSource, "find", _token),
            (TokenSource, "has_files", False),
            (viewer, "asyncio", loops),
            (api, "asyncio", loops),
            (sys, "stdout", _PerThreadStream("stdout")),
            (sys, "stderr", _PerThreadStream("stderr")),
        )
        for target, name, value in replaced:
            stack.enter_context(mock.patch.object(target, name, value))
        stack.enter_context(with_fixed_origins())
        stack.enter_context(with_postponed_waits())
        stack.enter_context(mock.patch.dict(spawn._configuration()))
        # Catch commands that fall back to the environment instead of using their --address.
        stack.enter_context(mock.patch.dict(os.environ, {ADDRESS_ENVIRONMENT: UNREACHABLE_ADDRESS}))
        yield
