"""Runs three real replicas and their clients in one thread, and counts the bytecodes that each role executes.

Each replica has its own event loop, and the clients share a fourth. The loops take one iteration each in
turn, so every run forms the same batches. Sockets and files are real. Work in C, such as system calls and
encoding, is not counted.

Invariants:
  1. Counts do not depend on the machine's speed or load. Time is virtual, random numbers are seeded, and no
     other thread runs. Connections are Unix socket pairs, which deliver data before `write` returns.
  2. Time stands still while bytecodes are counted, so counts include no heartbeats or keep-alives.
  3. All Python code is counted, including the standard library's, except the code in this file.
"""

import asyncio
import gc
import heapq
import itertools
import logging
import random
import socket
import sys
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final, TypeAlias, TypeVar
from unittest import mock

import uvloop

from benchmarks.systems.production import PREFIX, USER, make_admin_credentials
from benchmarks.systems.raftcoord_replicas import production_settings
from raftcoord import aio
from raftcoord.protocol.authorization import AddToken
from raftcoord.protocol.permissions import Permissions
from raftcoord.protocol.tokens import SECRET_BYTES, Sealer, Token
from raftcoord.runtime import LoopNetwork, Runtime
from raftcoord.runtime.network import ProtocolFactory
from raftcoord.runtime.tls import Certificate, client_context
from raftcoord.runtime.tls_transport import TlsTransport
from raftcoord.server.config.settings import ServerConfig
from raftcoord.server.replica import ReplicaServer

ROLES: Final = ("client", "leader", "follower")
_CLIENT_PORTS: Final = {"r1": 7400, "r2": 7410, "r3": 7420}  # only names: nothing binds them
_TICK_S: Final = 0.02
_SETTLE_S: Final = 3.0  # a new leader's followers take a slower path for one election timeout
_EPOCH_S: Final = 1_800_000_000
_ROUNDS_MAX: Final = 10_000
_DRAIN_ROUNDS: Final = 4  # enough for the slower follower's last acknowledgement

_T = TypeVar("_T")
Profile: TypeAlias = defaultdict[CodeType, float]  # bytecodes by function


async def gather(work: Iterable[Awaitable[_T]]) -> list[_T]:
    """Like `asyncio.gather`, but a coroutine, which `Lockstep` can run."""
    return await asyncio.gather(*work)


class _Clock:
    now_s = 1000.0

    def now(self) -> float:
        return self.now_s

    def wall_ns(self) -> int:
        return round((_EPOCH_S + self.now_s) * 1e9)


class _Rng(random.Random):
    def token(self, size_bytes: int) -> bytes:
        return self.randbytes(size_bytes)


class _Timer:
    def __init__(self, callback: Callable[..., object], arguments: tuple[Any, ...]) -> None:
        self._callback, self._arguments = callback, arguments
        self._is_cancelled = False

    def cancel(self) -> None:
        self._is_cancelled = True

    def fire(self) -> None:
        if not self._is_cancelled:
            self._callback(*self._arguments)


class _Loop(uvloop.Loop):
    """uvloop with virtual time and without threads.

    Attributes:
        profile: where `trace` counts bytecodes, each with `weight`.
    """

    def __init__(self, clock: _Clock) -> None:
        super().__init__()
        self.profile: Profile = defaultdict(float)
        self.weight = 1.0
        self._clock = clock
        self._timers: list[tuple[float, int, _Timer]] = []
        self._numbers = itertools.count()
        self._errors: list[dict[str, Any]] = []
        self.set_debug(False)
        self.set_exception_handler(lambda loop, context: self._errors.append(context))

    def time(self) -> float:
        return self._clock.now_s

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        timer = _Timer(callback, args)
        heapq.heappush(self._timers, (when, next(self._numbers), timer))
        return timer

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:  # type: ignore[override]
        return self.call_at(self._clock.now_s + delay, callback, *args)

    def run_in_executor(self, executor: Any, func: Any, *args: Any) -> Any:  # type: ignore[override]
        future = self.create_future()
        future.set_result(func(*args))
        return future

    def step(self) -> None:
        """Run one iteration."""
        while self._timers and self._timers[0][0] <= self._clock.now_s:
            self.call_soon(heapq.heappop(self._timers)[2].fire)
        self.call_soon(self.stop)
        self.run_forever()
        if self._errors:
            raise RuntimeError(self._errors[0]["message"]) from self._errors[0].get("exception")

    def trace(self, frame: FrameType, event: str, _: object) -> Any:
        """Count the bytecodes of a frame; a function for `sys.settrace`."""
        if event == "opcode":
            self.profile[frame.f_code] += self.weight
        elif event == "call":
            if frame.f_code.co_filename == __file__:
                return None
            frame.f_trace = self.trace  # Python enables opcode events only on a frame that is traced
            frame.f_trace_opcodes, frame.f_trace_lines = True, False
        return self.trace


class _Listener:
    """Accepts one end of each socket pair on the event loop that listens."""

    def __init__(self, factory: ProtocolFactory, certificate: Certificate | None) -> None:
        self._certificate = certificate
        self._factory, self._loop = factory, asyncio.get_running_loop()
        self._accepts: list[asyncio.Task[Any]] = []

    def _make_tls_protocol(self) -> TlsTransport:
        assert self._certificate is not None
        return TlsTransport(self._factory(), self._certificate.server_context())

    def accept(self, connection: socket.socket, *, tls: bool) -> None:
        factory = self._make_tls_protocol if tls else self._factory
        accepting = self._loop.connect_accepted_socket(factory, connection)
        self._accepts.append(self._loop.create_task(accepting))

    def close(self) -> None:
        """Do nothing: the listener has no socket."""


class _SocketPairs(LoopNetwork):
    """A network of Unix socket pairs. A busy kernel may deliver loopback TCP late (invariant 1)."""

    def __init__(self) -> None:
        self._listeners: dict[int, _Listener] = {}

    async def listen(
        self,
        factory: ProtocolFactory,
        host: str,
        port: int,
        certificate: Certificate | None = None,
        *_: Any,
        **__: Any,
    ) -> Any:
        self._listeners[port] = _Listener(factory, certificate)
        return self._listeners[port]

    async def connect(
        self,
        factory: ProtocolFactory,
        host: str,
        port: int,
        *,
        tls: Any = False,
        certificate: Certificate | None = None,
        **_: Any,
    ) -> tuple[Any, Any]:
        if port not in self._listeners:
            raise ConnectionRefusedError
        near, far = socket.socketpair()
        self._listeners[port].accept(far, tls=tls)
        loop = asyncio.get_running_loop()
        if not tls:
            return await loop.create_unix_connection(factory, sock=near)
        protocol = factory()
        context = certificate.client_context() if certificate else client_context()
        transport = TlsTransport(protocol, context, host)
        await loop.create_unix_connection(lambda: transport, sock=near)
        await transport.wait_for_handshake()
        return transport, protocol


class Lockstep:
    """A cluster and its clients. Create it with `with_cluster`."""

    def __init__(self, folder: Path, *, is_production: bool) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self._admin = make_admin_credentials(folder) if is_production else None
        self._client_options: dict[str, Any] = {}
        self.clock = _Clock()
        self._network, self._rng = _SocketPairs(), _Rng(0)
        self._client_loop = _Loop(self.clock)
        self._replicas = {_Loop(self.clock): self._make_replica(name, folder) for name in _CLIENT_PORTS}
        self._loops = [self._client_loop, *self._replicas]  # after the election, the leader is second
        self._clients: list[aio.Client] = []

    def _make_runtime(self) -> Runtime:
        return Runtime(clock=self.clock, rng=self._rng, network=self._network)

    def _make_replica(self, name: str, folder: Path) -> ReplicaServer:
        settings: dict[str, Any] = production_settings(self._admin) if self._admin else {}
        config = ServerConfig(
            name=name,
            data_dir=str(folder / name),
            listen=f"127.0.0.1:{_CLIENT_PORTS[name]}",
            peers={peer: f"127.0.0.1:{port + 1}" for peer, port in _CLIENT_PORTS.items()},
            ops_listen="",
            bootstrap="auto",
            **settings,
        )
        return ReplicaServer(config, self._make_runtime())

    def start(self) -> None:
        """Start the replicas, and wait for a leader."""
        for loop, replica in self._replicas.items():
            self._run_on(loop, replica.start())
        self.clients(1)
        self._loops[1:] = sorted(
            self._replicas, key=lambda loop: not self._replicas[loop].frontend.is_serving
        )
        if self._admin:
            self._add_user(self._admin.secret)
        self.run(asyncio.sleep(_SETTLE_S))

    def _add_user(self, secret: str) -> None:
        """Replace the first client by one that has a prefix token and a namespace, as later clients will."""
        self.run(self._clients.pop().close())
        token, leader = Token(USER, self._rng.token(SECRET_BYTES)), self._loops[1]
        seals = Sealer([secret.encode()]).seal(USER, token.secret)
        operation = AddToken(USER, Permissions((), (f"{PREFIX}/",), False), seals)
        self._run_on(leader, self._replicas[leader].frontend.proposer.apply(operation))
        self._client_options = {"token": token.text, "namespace": PREFIX}
        self.clients(1)

    def stop(self) -> None:
        """Close the clients, the replicas and their event loops."""
        self.run(gather(client.close() for client in self._clients))
        for loop, replica in self._replicas.items():
            self._run_on(loop, replica.stop(graceful=False))
        for loop in self._loops:
            loop.close()

    def clients(self, count: int) -> list[aio.Client]:
        """Return `count` connected clients."""
        addresses = [replica.config.listen for replica in self._replicas.values()]
        new = [
            aio.Client(addresses, set_as_default=False, runtime=self._make_runtime(), **self._client_options)
            for _ in range(len(self._clients), count)
        ]
        self._clients += new
        self.run(gather(client.connect() for client in new))
        return self._clients[:count]

    def run(self, work: Coroutine[Any, Any, _T]) -> _T:
        """Run a coroutine on the clients' event loop while time passes, and return its result."""
        return self._run_on(self._client_loop, work)

    def _run_on(self, loop: _Loop, work: Coroutine[Any, Any, _T]) -> _T:
        task = loop.create_task(work)
        for _ in self._rounds_until_done(task):
            self.clock.now_s += _TICK_S
            for each in self._loops:
                each.step()
        return task.result()

    def count(self, work: Coroutine[Any, Any, object]) -> dict[str, Profile]:
        """Run a coroutine on the clients' event loop, and return the bytecodes by role.

        The profile of "follower" is the mean of both followers.
        """
        profiles: dict[str, Profile] = {role: defaultdict(float) for role in ROLES}
        for loop, role in zip(self._loops, (*ROLES, "follower"), strict=True):
            loop.profile, loop.weight = profiles[role], 0.5 if role == "follower" else 1.0
        task = self._client_loop.create_task(work)
        gc.disable()  # finalizers would count for whichever role is running
        try:
            for _ in self._rounds_until_done(task):
                for loop in self._loops:
                    sys.settrace(loop.trace)
                    loop.step()
        finally:
            sys.settrace(None)
            gc.enable()
        task.result()
        if not all(profiles.values()):
            raise RuntimeError("cannot count bytecodes: this Python reports no opcode events")
        return profiles

    def _rounds_until_done(self, task: asyncio.Task[Any]) -> Iterator[None]:
        for _ in range(_ROUNDS_MAX):
            if task.done():
                yield from [None] * _DRAIN_ROUNDS
                return
            yield
        raise TimeoutError(f"{task} has not finished after {_ROUNDS_MAX} iterations of each event loop")


def with_cluster(folder: Path, work: Callable[[Lockstep], _T], *, is_production: bool = False) -> _T:
    """Call `work` with a cluster that has its data in `folder`, and return the result.

    Meanwhile, the process's wall clock is virtual, and warnings are not logged. With `is_production`, all
    connections use TLS, and clients have a prefix token and a namespace.
    """

    def run() -> _T:
        cluster = Lockstep(folder, is_production=is_production)
        with mock.patch("time.time_ns", cluster.clock.wall_ns):
            cluster.start()
            try:
                return work(cluster)
            finally:
                cluster.stop()

    logging.disable(logging.WARNING)
    try:
        # On the main thread, uvloop would run Python code in every step, to set up signal handling.
        with ThreadPoolExecutor(1) as executor:
            return executor.submit(run).result()
    finally:
        logging.disable(logging.NOTSET)
