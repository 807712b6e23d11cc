"""A scripted replica: speaks the real protocol over TCP, and misbehaves exactly as a test says.

It keeps no state of a store. Each test gives a function from a request to the answers; what the client sent
is recorded in order.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import AsyncExitStack, closing
from dataclasses import dataclass, field
from functools import wraps
from inspect import signature
from types import TracebackType
from typing import Any

from autojump_loop import LoopClock, let_pass
from msgspec.structs import replace

import raftcoord
from raftcoord import aio
from raftcoord.local.ports import ReservedPort
from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.lock import operations as locks
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.semaphore import operations as semaphores
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC, PROTOCOL_VERSION, FrameDecoder, encode_frame
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.requests import operation_converter
from raftcoord.runtime import LoopNetwork, MonotonicClock, Runtime

_operation = operation_converter(Machine(KINDS).requests)


@dataclass(frozen=True, slots=True)
class Request:
    """One request as it came; `connection` counts the connections of the peer from 1.

    The `sequence` of a "follow" is its id, which is below 0.
    """

    connection: int
    sequence: int
    acked: Any
    operation: Any


Answers = list[list[Any]]
Answerer = Callable[[Request], Answers]


def welcome(session: int = 7, ttl_ms: int = 10_000, **more: Any) -> list[Any]:
    payload = {"session": session, "ttl_ms": ttl_ms, "server": "peer", "frame_bytes_max": 8 << 20, **more}
    return [MAGIC, PROTOCOL_VERSION, int(Code.OK), payload]


def refusal(code: Code, payload: Any = None) -> list[Any]:
    return [MAGIC, PROTOCOL_VERSION, int(code), payload]


def ok(request: Request, payload: Any = None) -> Answers:
    return [[request.sequence, int(Code.OK), payload]]


def answer(request: Request, code: Code, payload: Any = None) -> Answers:
    return [[request.sequence, int(code), payload]]


def granted(request: Request) -> Answers:
    """Answer like a store in which everything works at once."""
    fence = 100 + request.sequence
    match request.operation:
        case locks.Acquire(names=names, count=count):
            return ok(request, [fence, names[:count]])
        case semaphores.Acquire():
            return ok(request, fence)
        case queues.Claim():
            return ok(request, [fence, b"\xa4item", 1])
        case variables.Set() | queues.Put():
            return ok(request, 1)
        case queues.Size():
            return ok(request, 0)
    return ok(request)


def scripted(script: Mapping[Any, Answerer]) -> Answerer:
    """Answer some operations as told, the others like a store in which everything works."""

    def answered(request: Request) -> Answers:
        kinds = type(request.operation).__mro__  # one that came later may extend an older one
        return next((script[kind] for kind in kinds if kind in script), granted)(request)

    return answered


def waiting(request: Request) -> Answers:
    return answer(request, Code.WAITING)


def nothing(request: Request) -> Answers:
    return []


@dataclass
class Peer:
    """One listener on the loopback.

    hello      from (connection number, options) to the answer; None stays silent
    answers    from a request to the messages to send back, now
    keep_alive whether keep-alives are answered
    busy_until how many keep-alives are refused with BUSY before
    follow     from a request "follow" to the messages to send back, now
    reads      whether connections that are opened from now on are read after their hello
    """

    hello: Callable[[int, dict[str, Any]], list[Any] | None] = lambda number, options: welcome()
    answers: Answerer = granted
    keep_alive: bool = True
    follow: Answerer = nothing
    requests: list[Request] = field(default_factory=list)
    follows: list[Request] = field(default_factory=list)
    hellos: list[dict[str, Any]] = field(default_factory=list)
    reads: bool = True
    busy_until: int = 0
    keep_alives: int = 0
    connections: list[_PeerConnection] = field(default_factory=list)
    address: str = ""
    _server: asyncio.Server | None = None
    _arrived: asyncio.Event = field(default_factory=asyncio.Event)

    async def __aenter__(self) -> Peer:
        loop = asyncio.get_running_loop()
        port = int(self.address.rpartition(":")[2] or 0)
        self._server = await loop.create_server(lambda: _PeerConnection(self), "127.0.0.1", port)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._server is not None
        self._server.close()
        for connection in self.connections:
            connection.transport.abort()
        await asyncio.sleep(0)

    async def until(self, condition: Callable[[Peer], bool], *, limit_s: float = 5.0) -> None:
        """Return once something that came makes the condition true."""
        async with asyncio.timeout(limit_s):
            while not condition(self):
                self._arrived.clear()
                await self._arrived.wait()

    async def begun(self, call: Awaitable[Any]) -> asyncio.Future[Any]:
        """Begin a call; return its task when its request has arrived."""
        count, task = len(self.requests), asyncio.ensure_future(call)
        await self.until(lambda peer: len(peer.requests) > count)
        return task

    def of(self, *operations: type[Operation[Any]]) -> list[Request]:
        """Return the requests for these operations."""
        return [request for request in self.requests if isinstance(request.operation, operations)]

    def asked(self, *operations: type[Operation[Any]]) -> list[Any]:
        """Return these operations as they were asked for; without any, all."""
        return [request.operation for request in (self.of(*operations) if operations else self.requests)]

    def send(self, *messages: list[Any]) -> None:
        """Send messages on the newest connection."""
        self.connections[-1].send(*messages)

    def read_again(self) -> None:
        """Read what came on the newest connection, and all that follows."""
        self.reads = True
        self.connections[-1].transport.resume_reading()

    def take(self, connection: _PeerConnection, message: list[Any]) -> None:
        number = connection.number
        if message[0] == MAGIC:
            self.hellos.append(message[3])
            reply = self.hello(number, message[3])
            if reply is not None:
                connection.send(reply)
                if reply[2] != Code.OK:
                    connection.transport.close()
                elif not self.reads:
                    connection.transport.pause_reading()
        elif message[1] == "follow":
            request = Request(number, message[0], 0, _operation(message[2]))
            self.follows.append(request)
            connection.send(*self.follow(request))
        elif message[0] < 0:
            self.keep_alives += 1
            if self.keep_alive:
                code = Code.BUSY if self.keep_alives <= self.busy_until else Code.OK
                connection.send([message[0], int(code), None])
        else:
            sequence, acked, operation = message
            request = Request(number, sequence, acked, _operation(operation))
            self.requests.append(request)
            connection.send(*self.answers(request))
        self._arrived.set()


class _PeerConnection(asyncio.Protocol):
    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.decoder = FrameDecoder()
        self.transport: Any = None
        self.number = 0
        self.open = True

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self.peer.connections.append(self)
        self.number = len(self.peer.connections)

    def connection_lost(self, exc: Exception | None) -> None:
        self.open = False
        self.peer._arrived.set()

    def data_received(self, data: bytes) -> None:
        for message in self.decoder.feed(data):
            self.peer.take(self, message)

    def send(self, *messages: list[Any]) -> None:
        self.transport.write(b"".join(map(encode_frame, messages)))  # so they arrive together


class Network(LoopNetwork):
    """A network in which some hosts and ports are gone, connecting may take long, and names are as told."""

    def __init__(self) -> None:
        self.gone: set[object] = set()
        self.tried: list[tuple[str, int]] = []
        self.delay_s = 0.0
        self.names: dict[str, Callable[[], asyncio.Future[list[str]]]] = {}

    async def connect(self, factory: Any, host: str, port: int, **options: Any) -> tuple[Any, Any]:
        self.tried.append((host, port))
        if host in self.gone or port in self.gone:
            await let_pass(3600)
            raise TimeoutError(f"{host}:{port} is gone")
        await let_pass(self.delay_s)
        return await super().connect(factory, host, port, **options)

    def look_up(self, host: str) -> asyncio.Future[list[str]]:
        return self.names[host]() if host in self.names else super().look_up(host)


Test = Callable[..., Coroutine[Any, Any, None]]


def connected(**told: Any) -> Callable[[Test], Test]:
    """Give a test a connected `client`; see `unconnected`."""
    return _with_client(told, connects=True)


def unconnected(**told: Any) -> Callable[[Test], Test]:
    """Give a test a `client` that is not connected yet.

    It knows a scripted replica for each parameter of type `Peer`. A test may also ask for its `clock` and
    `network`.

    Args:
        told: fields of the replicas; all others are options of the client.
    """
    return _with_client(told, connects=False)


def _with_client(told: dict[str, Any], *, connects: bool) -> Callable[[Test], Test]:
    replica = {name: value for name, value in told.items() if name in Peer.__dataclass_fields__}
    options = {name: value for name, value in told.items() if name not in replica}

    def decorate(test: Test) -> Test:
        asked = signature(test).parameters
        names = [name for name in asked if asked[name].annotation == "Peer"] or ["peer"] * connects

        async def played(**fixtures: Any) -> None:
            clock, network = LoopClock(), Network()
            runtime = replace(options.get("runtime", Runtime()), clock=clock, network=network)
            async with AsyncExitStack() as stack:
                given = {name: await stack.enter_async_context(Peer(**replica)) for name in names}
                nobody = stack.enter_context(closing(ReservedPort()))  # refuses connections
                addresses = [peer.address for peer in given.values()] or [nobody.address]
                client = aio.Client(addresses, **{**options, "runtime": runtime, "set_as_default": False})
                stack.push_async_callback(client.close)
                if connects:
                    await client.connect()
                given |= {"client": client, "clock": clock, "network": network}
                await test(**{name: given[name] for name in asked if name in given}, **fixtures)

        return _as_test(played, test, {*names, "client", "clock", "network"})

    return decorate


def threaded(**replica: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Run a test in a thread of its own, with a connected synchronous `client` of a scripted `peer`."""

    def decorate(test: Callable[..., None]) -> Callable[..., None]:
        async def run(fixtures: dict[str, Any]) -> None:
            async with Peer(**replica) as peer:
                client = raftcoord.Client(peer.address, set_as_default=False)
                given = {"client": client, "peer": peer}
                asked = {name: given[name] for name in signature(test).parameters if name in given}
                try:
                    await asyncio.to_thread(client.connect)
                    await asyncio.to_thread(test, **asked, **fixtures)
                finally:
                    await asyncio.to_thread(client.close)

        def played(**fixtures: Any) -> None:
            asyncio.run(asyncio.wait_for(run(fixtures), 60))

        return _as_test(played, test, {"client", "peer"})

    return decorate


def _as_test(played: Any, test: Any, given: set[str]) -> Any:
    """Return what pytest takes for the test: what it is given already is no fixture."""
    fixtures = [each for name, each in signature(test).parameters.items() if name not in given]
    result = wraps(test)(played)
    result.__signature__ = signature(test).replace(parameters=fixtures)
    return result


def on_jumping_time(options: dict[str, Any]) -> dict[str, Any]:
    """Have the client use the clock of the loop, too."""
    runtime = options.get("runtime", Runtime())
    if isinstance(runtime.clock, MonotonicClock):
        runtime = replace(runtime, clock=LoopClock())
    return {**options, "runtime": runtime}


def elapsed() -> Callable[[], float]:
    loop = asyncio.get_running_loop()
    started = loop.time()
    return lambda: loop.time() - started


async def lose_session(peer: Peer, client: aio.Client, *, session: int, **more: Any) -> None:
    """Have the replicas end the client's session, and wait until it has one with another number."""
    present = client.session_id
    peer.hello = lambda number, options: (
        refusal(Code.SESSION_LOST, "unknown")
        if options["session"] == present
        else welcome(session=session, **more)
    )
    opened = asyncio.Event()
    client.add_listener(lambda state: opened.set() if client.session_id == session else None)
    peer.connections[-1].transport.abort()
    await opened.wait()
