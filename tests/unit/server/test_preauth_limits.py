"""Limits on connections that have not authenticated yet."""

import asyncio
import contextlib
import resource
import socket
import ssl
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any

import pytest

from raftcoord.protocol.errors import Code
from raftcoord.runtime import LoopNetwork, MonotonicClock, listener
from raftcoord.runtime.listener import PENDING_TIMEOUT_S, Listener, ListenerLimits
from raftcoord.runtime.tls import (
    NO_FILES,
    Certificate,
    TlsError,
    TlsFiles,
    _generate_self_signed,
    channel_binding,
    client_context,
)
from raftcoord.server.net import connection_table
from tests.support.autojump_loop import LoopClock, jumping_loop, let_pass, until
from tests.support.capabilities import needs_loopback_range
from tests.support.server_harness import RawClient, free_address, serving, session_options


class Echo(asyncio.Protocol):
    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._transport.write(data)


@contextlib.asynccontextmanager
async def listening(
    make: Callable[[], Echo] = Echo, certificate: Certificate | None = None, **bounds: Any
) -> AsyncIterator[tuple[Listener, str, int]]:
    host, _, port = free_address().rpartition(":")
    certificate = certificate or Certificate(NO_FILES, MonotonicClock())
    server = await LoopNetwork().listen(make, host, int(port), certificate, ListenerLimits(**bounds))
    yield server, host, int(port)
    server.close()
    await server.wait_closed()


async def is_served(host: str, port: int, *, source: str = "127.0.0.1", tls: bool = False) -> bool:
    reader, writer = await asyncio.open_connection(
        host, port, local_addr=(source, 0), ssl=client_context() if tls else None
    )
    writer.write(b"\0hello")
    answer = await reader.read(100)
    writer.close()
    return answer == b"\0hello"


def client_hello() -> bytes:
    hello = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        client_context().wrap_bio(ssl.MemoryBIO(), hello).do_handshake()
    return hello.read()


@pytest.fixture
def threads_take_no_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop virtual time from advancing while a thread generates the certificate or computes a handshake."""
    submit = ThreadPoolExecutor.submit

    def submit_and_wait(*arguments: Any) -> Future[Any]:
        wait([future := submit(*arguments)])
        return future

    monkeypatch.setattr(ThreadPoolExecutor, "submit", submit_and_wait)


async def test_listener_throttles_accepts_during_connection_flood() -> None:
    """The throttle also applies when the listener drops connections, which frees slots for others."""
    async with listening(pending_max=2, accepts_per_turn=2, grace_s=0.0, accept_pause_s=0.1) as (
        _,
        host,
        port,
    ):
        with contextlib.ExitStack() as flood:
            for _ in range(20):
                flood.enter_context(socket.create_connection((host, port)))
            began = jumping_loop().time()
            assert await is_served(host, port)
            assert 0.99 < jumping_loop().time() - began < listener.PENDING_TIMEOUT_S


async def test_listener_resumes_accepting_after_fd_exhaustion(caplog: pytest.LogCaptureFixture) -> None:
    async with listening() as (_, host, port):
        client = socket.socket()
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
        try:
            client.connect((host, port))
            await let_pass(10)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        client.sendall(b"\0hello")
        client.setblocking(False)
        assert await asyncio.get_running_loop().sock_recv(client, 100) == b"\0hello"
        client.close()
    assert caplog.text.count("accept_failed") == 1


@pytest.mark.usefixtures("threads_take_no_time")
@needs_loopback_range
async def test_abandoned_tls_handshakes_are_limited_per_address() -> None:
    """Each handshake costs CPU time, even if the peer disconnects halfway."""
    begun = 0

    class Counting(Certificate):
        def server_context(self) -> Any:
            nonlocal begun
            begun += 1
            return super().server_context()

    sent = client_hello()
    async with listening(certificate=Counting(NO_FILES, MonotonicClock())) as (_, host, port):
        began = jumping_loop().time()
        for _ in range(4 * listener.AWAITING_HELLO_MAX):
            reader, writer = await asyncio.open_connection(host, port)
            writer.write(sent)
            if begun < listener.AWAITING_HELLO_MAX:
                await reader.read(10)
            writer.close()
        assert jumping_loop().time() - began < listener.GRACE_S
        assert begun == listener.AWAITING_HELLO_MAX
        assert await is_served(host, port, source="127.0.0.2", tls=True)


@pytest.mark.usefixtures("threads_take_no_time")
@needs_loopback_range
async def test_stalled_handshakes_from_one_address_do_not_block_others() -> None:
    sent = client_hello()

    async def stall(host: str, port: int) -> None:
        while True:
            reader, writer = await asyncio.open_connection(host, port, local_addr=("127.0.0.2", 0))
            with contextlib.closing(writer), contextlib.suppress(ConnectionError):
                writer.write(sent)
                await reader.read()

    async with listening(pending_max=32, accepts_per_turn=1) as (server, host, port):
        flood = [asyncio.ensure_future(stall(host, port)) for _ in range(300)]
        await let_pass(3)
        began = jumping_loop().time()
        assert await is_served(host, port, tls=True)
        assert jumping_loop().time() - began < 2, "a connecting replica would have timed out"
        assert sum(map(len, server._queues.values())) <= 32
        for task in flood:
            task.cancel()
        await asyncio.wait(flood)
        await let_pass(3 * PENDING_TIMEOUT_S)
        assert (server._stalls, server._queues, server._pending) == ({}, {}, {})


class Stalling(Certificate):
    """Blocks its handshakes until `resume` is set. They fail if they run on the event loop's thread."""

    def __init__(self) -> None:
        super().__init__(NO_FILES, MonotonicClock())
        self.resume, self.begun = threading.Event(), 0
        self.is_computing = asyncio.Event()

    def server_context(self) -> ssl.SSLContext:
        loop, stalling = asyncio.get_running_loop(), self

        class Stalled(ssl.SSLObject):
            def do_handshake(self) -> None:
                assert threading.current_thread() is not threading.main_thread()
                loop.call_soon_threadsafe(stalling.is_computing.set)
                stalling.resume.wait()
                super().do_handshake()

        self.begun += 1
        context = super().server_context()
        context.sslobject_class = Stalled
        return context


@pytest.fixture
def stalling() -> Iterator[Stalling]:
    certificate = Stalling()
    yield certificate
    certificate.resume.set()


async def test_tls_handshake_computation_does_not_block_event_loop(stalling: Stalling) -> None:
    async with listening(certificate=stalling) as (_, host, port):
        first = asyncio.ensure_future(is_served(host, port, tls=True))
        async with asyncio.timeout(PENDING_TIMEOUT_S):
            await stalling.is_computing.wait()
        more = [asyncio.ensure_future(is_served(host, port, tls=True)) for _ in range(24)]
        for _ in range(20):
            assert await is_served(host, port)
        assert stalling.begun < 16, "the other handshakes must stay queued"
        stalling.resume.set()
        assert all(await asyncio.gather(first, *more))


async def test_listener_closes_cleanly_during_tls_handshake(stalling: Stalling) -> None:
    async with listening(certificate=stalling) as (server, host, port):
        dialling = [asyncio.ensure_future(is_served(host, port, tls=True)) for _ in range(4)]
        async with asyncio.timeout(PENDING_TIMEOUT_S):
            await stalling.is_computing.wait()
    for outcome in await asyncio.gather(*dialling, return_exceptions=True):
        assert isinstance(outcome, ConnectionError)
    stalling.resume.set()
    await until(lambda: not server._first_steps)  # the loop has seen the thread finish


@pytest.mark.parametrize("piece_bytes", [7, 10_000])
async def test_listener_accepts_fragmented_tls_handshake_with_trailing_data(piece_bytes: int) -> None:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = client_context().wrap_bio(incoming, outgoing)
    async with listening() as (_, host, port):
        reader, writer = await asyncio.open_connection(host, port)

        async def repeat(step: Callable[[], Any]) -> Any:
            while True:
                with contextlib.suppress(ssl.SSLWantReadError):
                    return step()
                while outgoing.pending:
                    writer.write(outgoing.read(piece_bytes))
                    await asyncio.sleep(0)
                incoming.write(data := await reader.read(10_000))
                assert data

        await repeat(tls.do_handshake)
        tls.write(b"hello")  # sent together with the last handshake message
        assert await repeat(tls.read) == b"hello"
        writer.close()


async def test_listener_serves_tls_and_plaintext_on_one_port() -> None:
    async with listening() as (_, host, port):
        for tls in (False, True):
            assert await is_served(host, port, tls=tls)


@pytest.mark.parametrize("sent", [b"", b"\x16", b"\x16\x03\x01\x02\x00\x01"])
@pytest.mark.usefixtures("threads_take_no_time")
async def test_stalled_pending_connection_times_out(sent: bytes) -> None:
    async with listening() as (server, host, port):
        began = jumping_loop().time()
        reader, writer = await asyncio.open_connection(host, port)
        writer.write(sent)
        with contextlib.suppress(ConnectionError):
            assert await reader.read(100) == b""
        assert PENDING_TIMEOUT_S <= jumping_loop().time() - began < PENDING_TIMEOUT_S + 1
        await until(lambda: not server._pending)
        writer.close()


@pytest.mark.usefixtures("threads_take_no_time")
async def test_handshake_queue_and_tls_do_not_use_up_later_deadlines(server, monkeypatch):
    """In a reconnect storm, every phase is slow. A dropped client would start over, and prolong the storm."""
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = client_context().wrap_bio(incoming, outgoing)
    async with listening(server.frontend.new_connection) as (accepting, host, port):
        with monkeypatch.context() as queue_is_long:
            queue_is_long.setattr(listener, "AWAITING_HELLO_MAX", 0)
            reader, writer = await asyncio.open_connection(host, port)
            with pytest.raises(ssl.SSLWantReadError):
                tls.do_handshake()
            writer.write(outgoing.read())
            await let_pass(2 * PENDING_TIMEOUT_S)
        accepting._schedule_handshakes()
        incoming.write(await reader.read(100_000))
        tls.do_handshake()
        await let_pass(0.8 * PENDING_TIMEOUT_S)
        writer.write(outgoing.read())
        await let_pass(0.8 * connection_table.HELLO_TIMEOUT_S)
        assert len(server.frontend.connections) == 1
        writer.close()


async def test_established_connection_survives_event_loop_stall() -> None:
    class Late(Echo):
        def connection_made(self, transport: Any) -> None:
            super().connection_made(transport)
            jumping_loop().stall(2 * PENDING_TIMEOUT_S)
            server._drop_timed_out()

    async with listening(Late) as (server, host, port):
        assert await is_served(host, port)


@needs_loopback_range
async def test_pending_limit_evicts_from_address_with_most_connections() -> None:
    async with listening(pending_max=4) as (server, host, port):
        patient = await asyncio.open_connection(host, port, local_addr=("127.0.0.3", 0))
        flood = [await asyncio.open_connection(host, port, local_addr=("127.0.0.2", 0)) for _ in range(20)]
        assert await is_served(host, port, tls=True)
        assert len(server._pending) <= 4
        patient[1].write(b"\0still here")
        assert await patient[0].read(100) == b"\0still here"
        for _, writer in (patient, *flood):
            writer.close()


async def test_pending_connection_with_unread_data_is_not_evicted() -> None:
    async with listening(pending_max=2, grace_s=0) as (_, host, port):
        clients = [socket.create_connection((host, port)) for _ in range(6)]  # in one loop iteration
        for client in clients:
            client.sendall(b"hello")
        for client in clients:
            reader, writer = await asyncio.open_connection(sock=client)
            assert await reader.read(5) == b"hello"
            writer.close()


@pytest.mark.usefixtures("threads_take_no_time")
@needs_loopback_range
async def test_tls_handshakes_per_address_wait_for_earlier_client_hellos(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(listener, "AWAITING_HELLO_MAX", 2)
    monkeypatch.setattr(listener, "GRACE_S", 20.0)
    made: list[Greeting] = []

    class Greeting(Echo):
        def __init__(self) -> None:
            self.greeted = asyncio.get_running_loop().create_future()

        def connection_made(self, transport: Any) -> None:
            super().connection_made(transport)
            made.append(self)

    async with listening(Greeting) as (_, host, port):
        network = LoopNetwork()
        dialling = [asyncio.ensure_future(network.connect(Echo, host, port, tls=True)) for _ in range(5)]
        await until(lambda: len(made) == 2)
        await let_pass(1)
        assert len(made) == 2
        assert await is_served(host, port, source="127.0.0.2", tls=True)
        made[0].greeted.set_result(None)
        await until(lambda: len(made) == 4)
        await let_pass(1)
        assert len(made) == 4
        await until(lambda: len(made) == 6)  # slow clients do not lock others out
        for transport, _ in await asyncio.gather(*dialling):
            transport.close()


async def test_tls_connect_distinguishes_refused_connection_from_failed_handshake() -> None:
    host, _, port = free_address().rpartition(":")
    network = LoopNetwork()
    with pytest.raises(ConnectionRefusedError):
        await network.connect(Echo, host, int(port), tls=True)

    def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    async with await asyncio.start_server(hang_up, host, int(port)):
        with pytest.raises(TlsError, match="handshake failed"):
            await network.connect(Echo, host, int(port), tls=True)


async def test_certificate_reload_keeps_existing_connections(tmp_path: Path) -> None:
    files = TlsFiles(str(tmp_path / "cert"), str(tmp_path / "key"))

    def renew() -> None:
        for name, data in zip(("cert", "key"), _generate_self_signed(), strict=True):
            (tmp_path / name).write_bytes(data)

    renew()
    async with listening(certificate=Certificate(files, LoopClock())) as (_, host, port):
        seen, open_ones = [], []
        for change in (renew, lambda: None, renew, lambda: (tmp_path / "key").write_bytes(b"half a k")):
            change()
            await let_pass(2)
            transport, _ = await LoopNetwork().connect(Echo, host, port, tls=True)
            seen.append(channel_binding(transport))
            open_ones.append(transport)
        assert seen[0] == seen[1] != seen[2] == seen[3]
        assert not any(transport.is_closing() for transport in open_ones)
        for transport in open_ones:
            transport.close()


def test_certificate_load_error_names_file(tmp_path: Path) -> None:
    with pytest.raises(TlsError, match="no-such-file"):
        Certificate(TlsFiles(str(tmp_path / "no-such-file.pem"), "key"), MonotonicClock()).load()
    assert issubclass(ssl.SSLError, OSError)


async def test_connections_without_hello_are_evicted_at_connection_limit(tmp_path: Path) -> None:
    async with serving(tmp_path, limits={"connections_max": 3}) as server:
        held = [await RawClient.connect(server) for _ in range(3)]
        for each in held:
            each.send_bytes(b"\0")
        await until(lambda: len(server.frontend.connections) == 3)
        await let_pass(connection_table.HELLO_GRACE_S)
        assert (await RawClient.with_session(server)).session > 0
        assert server.metrics.rejected == {"no_hello": 1}
        surplus = [await RawClient.connect(server) for _ in range(2)]
        answers = [await each.hello("session", session_options(b"t" * 16)) for each in surplus]
        assert [answer[2] for answer in answers] == [Code.OK, Code.OK]
