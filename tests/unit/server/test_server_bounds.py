"""Every resource that a client can make a replica hold is bounded, with a defined response at the limit."""

import asyncio
import socket
from pathlib import Path

import msgspec
import pytest

from raftcoord import NotConnected, TooManyClients, aio
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import FRAME_BYTES_MAX, MAGIC, PROTOCOL_VERSION, encode_frame
from raftcoord.protocol.requests import Command
from raftcoord.protocol.values import pack_name
from raftcoord.server.api import control, read_barrier
from raftcoord.server.config.settings import Limits
from raftcoord.server.host.fd_limit import FdBudget
from raftcoord.server.metrics import Metrics
from raftcoord.server.net import connection as connection_module
from raftcoord.server.net import connection_table as connections_module
from raftcoord.server.net.connection import HELLO_TIMEOUT_S, OBSERVER_IDLE_TIMEOUT_S, Connection
from raftcoord.server.net.connection_table import Connections
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import LoopClock, jumping_loop, let_pass, until
from tests.support.server_harness import NAME, VALUE, RawClient, serving, session_options

OTHER = pack_name("another name")
LARGE = b"\xc6" + b"x" * (1024 * 1024 - 1)


async def test_connection_without_hello_times_out(server: ReplicaServer) -> None:
    started = jumping_loop().time()
    silent, half = await RawClient.connect(server), await RawClient.connect(server)
    half.send_bytes(b"\x00\x00\x00\x20\x94")
    assert await silent.rest() == []
    assert await half.rest() == []
    assert HELLO_TIMEOUT_S <= jumping_loop().time() - started < HELLO_TIMEOUT_S + 1
    assert server.metrics.rejected == {"hello_timeout": 1}  # a silent connection is not counted yet


async def test_partial_frame_buffer_is_freed_when_session_expires(server: ReplicaServer) -> None:
    client = await RawClient.with_session(server, ttl_ms=1000)
    client.send_bytes(b"\x00\x00\x10\x00" + b"x" * 100)
    assert await client.rest() == [[0, Code.SESSION_LOST, "the session has expired"]]
    assert server.counts()["sessions"] == 0
    assert server.frontend.connections.shared.buffered_bytes == 0


async def test_idle_connection_times_out_even_without_session_expiry(server: ReplicaServer) -> None:
    before = jumping_loop().time()
    client = await RawClient.with_session(server, ttl_ms=8000)
    server.frontend.session_expirer.demote()
    assert await client.rest() == []
    assert jumping_loop().time() - before >= 9.0
    assert server.metrics.rejected == {"silence": 1}


async def test_idle_observer_connection_is_closed_after_observer_timeout(server: ReplicaServer) -> None:
    started = jumping_loop().time()
    observer = await RawClient.observer(server)
    assert await observer.rest() == []
    assert jumping_loop().time() - started >= OBSERVER_IDLE_TIMEOUT_S


async def test_oversized_frame_closes_only_offending_connection(server: ReplicaServer) -> None:
    good, bad = await RawClient.with_session(server), await RawClient.observer(server)
    early = await RawClient.connect(server)
    bad.send_bytes((FRAME_BYTES_MAX + 1).to_bytes(4, "big"))
    early.send_bytes((connection_module.HELLO_BYTES_MAX + 1).to_bytes(4, "big"))
    assert await bad.rest() == []
    assert await early.rest() == []
    assert server.metrics.rejected == {"frame": 2}
    assert (await good.ask([1, 0, variable.Set(NAME, VALUE)]))[1] == Code.OK


async def test_connection_over_limit_is_rejected_without_affecting_others(tmp_path: Path) -> None:
    async with serving(tmp_path, limits={"connections_max": 20}) as server:
        client = await RawClient.with_session(server)
        idle = [await RawClient.observer(server) for _ in range(19)]
        surplus = await RawClient.connect(server)
        answer = await surplus.hello("session", session_options(b"s" * 16))
        assert answer[2] == Code.LIMIT
        assert await surplus.rest() == []
        assert server.metrics.rejected == {"too_many": 1}
        assert (await client.ask([1, 0, variable.Set(NAME, VALUE)]))[1] == Code.OK
        await idle[0].close()
        await until(lambda: len(server.frontend.connections) < 20)
        assert (await RawClient.with_session(server, nonce=b"t" * 16)).session > 0


async def test_each_burst_of_rejected_connections_is_logged_up_to_a_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(connections_module, "REJECTIONS_LOGGED_MAX", 2)
    async with serving(tmp_path, limits={"connections_max": 1}) as server:
        for count in (4, 2, 3):
            caplog.clear()
            admitted = await RawClient.observer(server)
            for _ in range(count):
                surplus = await RawClient.connect(server)
                assert (await surplus.hello("session", session_options()))[2] == Code.LIMIT
            assert caplog.text.count("client_rejected ") == 2
            assert caplog.text.count("client_rejections_not_logged") == (count > 2)
            await admitted.close()
            await let_pass(connections_module.REJECTIONS_WINDOW_S + 1)


async def test_each_overload_gets_busy_only_beyond_the_in_flight_limit(tmp_path: Path) -> None:
    async with serving(tmp_path, limits={"in_flight_max": 8}) as server:
        client, acked = await RawClient.with_session(server), 0
        for count in (8, 9) * 2:
            writes = ([acked + 1 + number, acked, variable.Set(NAME, VALUE)] for number in range(count))
            client.send_bytes(b"".join(map(encode_frame, writes)))
            codes = [(await client.receive())[1] for _ in range(count)]
            assert (codes.count(Code.OK), codes.count(Code.BUSY)) == (8, count - 8)
            acked += 8


async def test_connection_limit_error_names_connections_max_setting(tmp_path: Path) -> None:
    async with serving(tmp_path, limits={"connections_max": 1}) as server:
        first = await RawClient.with_session(server, ttl_ms=server.config.limits.session_ttl_ms_max)
        client = aio.Client(server.config.listen, timeout="2s", set_as_default=False)
        try:
            for call in (client.connect, lambda: aio.Variable("x", client).set(1)):
                with pytest.raises(
                    TooManyClients, match=r"limit of 1 connections.*connections_max"
                ) as raised:
                    await call()
                assert isinstance(raised.value, NotConnected)
                assert "addresses" not in str(raised.value)
            await first.close()
            await client.connect("60s")
        finally:
            await client.close()


async def test_connection_beyond_surplus_slots_is_closed_without_response(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Virtual time jumps whenever the kernel delivers data late, so the timeouts must not apply here.
    monkeypatch.setattr(connections_module, "HELLO_GRACE_S", 3600.0)
    monkeypatch.setattr(connection_module, "HELLO_TIMEOUT_S", 3600.0)
    async with serving(tmp_path, limits={"connections_max": 1}) as server:
        client = await RawClient.with_session(server, ttl_ms=server.config.limits.session_ttl_ms_max)
        hello = encode_frame([MAGIC, PROTOCOL_VERSION, "session", session_options(b"s" * 16)])
        surplus = []
        for _ in range(FdBudget(1).surplus + 1):
            surplus.append(await RawClient.connect(server))
            surplus[-1].send_bytes(hello[:1])
        await until(lambda: server.metrics.connections_accepted == len(surplus) + 1)
        assert server.metrics.rejected == {"too_many": 1}
        for each in surplus:
            each.send_bytes(hello[1:])
        answers = [await each.receive() for each in surplus]
        assert answers.count(None) == 1
        assert {answer[2] for answer in answers if answer is not None} == {Code.LIMIT}
        assert (await client.ask([1, 0, variable.Set(NAME, VALUE)]))[1] == Code.OK


async def test_requests_over_in_flight_limit_get_busy_and_succeed_on_retry(tmp_path: Path) -> None:
    async with serving(tmp_path, limits={"in_flight_max": 8}) as server:
        client = await RawClient.with_session(server)
        for sequence in range(1, 101):
            client.send([sequence, 0, variable.Set(NAME, VALUE)])
        answers = {}
        for _ in range(100):
            sequence, code, _ = await client.receive()
            answers[sequence] = code
        assert set(answers.values()) == {Code.OK, Code.BUSY}
        busy = [sequence for sequence, code in answers.items() if code == Code.BUSY]
        for sequence in busy:
            assert (await client.ask([sequence, 0, variable.Set(NAME, VALUE)]))[:2] == [sequence, Code.OK]
        assert not server.frontend.batcher.pending_bytes


@pytest.mark.parametrize(("of_a_client", "of_all"), [(2, 16), (16, 2)])
async def test_concurrent_admin_requests_over_limit_get_busy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, of_a_client: int, of_all: int
) -> None:
    monkeypatch.setattr(control, "ADMIN_TASKS_MAX", of_all)
    resume = asyncio.Event()

    async def snapshot() -> int:
        await resume.wait()
        return 5

    async with serving(tmp_path, limits={"in_flight_max": of_a_client}) as server:
        monkeypatch.setattr(server._engine, "snapshot", snapshot)
        operator = await RawClient.observer(server)
        for identifier in (-1, -2, -3):
            operator.send([identifier, "snapshot"])
        assert (await operator.receive())[:2] == [-3, Code.BUSY]
        resume.set()
        assert [await operator.receive() for _ in range(2)] == [[-1, Code.OK, 5], [-2, Code.OK, 5]]
        assert await operator.ask([-3, "snapshot"]) == [-3, Code.OK, 5]


async def test_full_read_barrier_queue_returns_busy(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await RawClient.with_session(server)
    for bound in ("READS_PENDING_MAX", "OTHERS_PENDING_MAX"):
        monkeypatch.setattr(read_barrier, bound, 0)
    for request in ([1, 0, variable.Get(NAME, wait=False)], [-1, "keep_alive"]):
        assert (await client.ask(request))[:2] == [request[0], Code.BUSY]
    other = await RawClient.connect(server)
    options = session_options(session=client.session)
    assert (await other.hello("session", options))[2] == Code.BUSY
    monkeypatch.undo()
    assert (await client.ask([1, 0, variable.Get(NAME, wait=False)]))[1] == Code.UNSET


async def test_full_proposal_buffer_returns_busy(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await RawClient.with_session(server)
    monkeypatch.setattr(server.frontend.batcher, "_pending_bytes_max", 0)
    for operation in (variable.Set(NAME, VALUE), variable.Get(NAME)):  # the read queues behind the write
        assert (await client.ask([1, 0, operation]))[:2] == [1, Code.BUSY]
    other = await RawClient.connect(server)
    assert (await other.hello("session", session_options(b"o" * 16)))[2] == Code.BUSY
    monkeypatch.undo()
    assert (await client.ask([1, 0, variable.Get(NAME)]))[1] == Code.WAITING


async def test_batcher_accepts_commands_up_to_pending_byte_limit(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    batcher, command = server.frontend.batcher, Command(0, 0, 0, variable.Set(NAME, VALUE * 10))
    size_bytes = len(msgspec.msgpack.encode(command))
    monkeypatch.setattr(batcher, "_pending_bytes_max", 5 * size_bytes)
    taken = [batcher.submit(lambda *answer: None, command) for _ in range(9)]
    assert taken == [True] * 5 + [False] * 4
    assert batcher.pending_bytes == 5 * size_bytes
    await until(lambda: batcher.is_at_rest)


@pytest.fixture(params=[False, True], ids=["plain", "tls"])
def _speaks_tls(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RawClient, "speaks_tls", request.param)


@pytest.mark.usefixtures("_speaks_tls")
async def test_non_reading_client_gets_busy_without_blocking_others(
    server: ReplicaServer,
) -> None:
    good = await RawClient.with_session(server, nonce=b"g" * 16)
    await good.ask([1, 0, variable.Set(NAME, LARGE)])
    greedy = await RawClient.with_session(server, nonce=b"d" * 16)
    greedy_socket = greedy.writer.get_extra_info("socket")
    greedy_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * 1024)  # limit the kernel's buffer
    greedy.writer.transport.pause_reading()
    for sequence in range(1, 101):
        greedy.send([sequence, 0, variable.Get(NAME, wait=False)])
    for sequence in range(2, 30):
        assert (await good.ask([sequence, 1, variable.Set(OTHER, VALUE)]))[1] == Code.OK
    [greedy_connection] = [c for c in server.frontend.connections if c.session == greedy.session]
    await until(lambda: greedy_connection.is_congested)
    greedy.writer.transport.resume_reading()
    codes = [(await greedy.receive())[1] for _ in range(100)]
    assert set(codes) == {Code.OK, Code.BUSY}
    assert codes.count(Code.OK) * len(LARGE) > connection_module.READ_ANSWERS_BYTES_MAX


@pytest.mark.usefixtures("_speaks_tls")
async def test_backpressure_stops_reading_from_non_reading_client(tmp_path: Path) -> None:
    async with serving(tmp_path, limits={"in_flight_max": 8}) as server:
        client = await RawClient.with_session(server)
        await client.ask([1, 0, variable.Set(NAME, LARGE)])
        client.writer.transport.pause_reading()
        received = []
        for sequence in range(2, 40):
            client.send([sequence, 1, variable.Get(NAME, wait=False)])
            await let_pass(0.01)
            received.append(server.metrics.bytes_received)
        assert received[0] < received[-10] == received[-1]
        client.writer.transport.resume_reading()
        assert {(await client.receive())[1] for _ in range(2, 40)} <= {Code.OK, Code.BUSY}


async def test_concurrent_large_queue_gets_all_arrive_despite_write_buffer_limit(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The responses are produced together, and exceed the limit on a client's unread data."""
    count = 40
    monkeypatch.setattr(connection_module, "WRITE_BUFFER_BYTES_MAX", 20 * len(LARGE))
    client = await RawClient.with_session(server)
    for sequence in range(1, count + 1):
        assert (await client.ask([sequence, sequence - 1, queue.Put(NAME, [LARGE])]))[1] == Code.OK
    open_calls = set(range(count + 1, 2 * count + 1))
    while open_calls:
        for sequence in open_calls:
            client.send([sequence, count, queue.Get(NAME, 1)])
        answers = [await client.receive() for _ in open_calls]
        taken = {sequence for sequence, code, _ in answers if code == Code.OK}
        assert taken
        assert {code for _, code, _ in answers} <= {Code.OK, Code.BUSY}
        open_calls -= taken
    assert not server.metrics.rejected


async def test_large_read_responses_are_spread_across_turns(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    clients = [await RawClient.with_session(server, nonce=bytes([n]) * 16) for n in range(40)]
    await clients[0].ask([1, 0, variable.Set(NAME, LARGE)])
    in_turns: list[int] = []
    shared, flush = server.frontend.connections.shared, server.frontend.connections.flush

    def counting_flush() -> None:
        in_turns.append(shared.turn_bytes)
        flush()

    monkeypatch.setattr(server.frontend.connections, "flush", counting_flush)
    for client in clients:
        client.send([2, 0, variable.Get(NAME, wait=False)])
    assert [(await client.receive())[1] for client in clients] == [Code.OK] * 40
    assert sum(in_turns) > 40 * len(LARGE)
    assert max(in_turns) <= connection_module.READS_OF_TURN_BYTES_MAX + 2 * len(LARGE)


async def test_slow_readers_do_not_block_small_responses(
    server: ReplicaServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection_module, "UNREAD_BYTES_MAX", 40 * len(LARGE))
    good = await RawClient.with_session(server, nonce=b"g" * 16)
    await good.ask([1, 0, variable.Set(NAME, LARGE)])
    await good.ask([2, 1, variable.Set(OTHER, VALUE)])
    slow = [await RawClient.with_session(server, nonce=bytes([n]) * 16) for n in range(20)]
    for client in slow:
        client.writer.transport.pause_reading()
        for sequence in range(1, 13):
            client.send([sequence, 0, variable.Get(NAME, wait=False)])
        assert (await good.ask([3, 2, variable.Get(OTHER, wait=False)]))[1] == Code.OK
    assert server.frontend.connections.shared.unread_bytes < 40 * len(LARGE)
    assert (await good.ask([4, 2, variable.Get(NAME, wait=False)]))[1] == Code.BUSY
    for client in slow:
        client.writer.transport.resume_reading()
        assert {(await client.receive())[1] for _ in range(12)} <= {Code.OK, Code.BUSY}
    assert (await good.ask([4, 2, variable.Get(NAME, wait=False)]))[1] == Code.OK
    assert server.frontend.connections.shared.unread_bytes == 0


async def test_connection_with_unknown_peer_address_is_rejected_cleanly(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The client may have disconnected before the connection was accepted."""

    class Nameless(asyncio.Transport):
        aborted = False

        def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
            pass

        def abort(self) -> None:
            self.aborted = True

    connections = Connections(
        clock=LoopClock(),
        limits=Limits(),
        fd_budget=FdBudget(1),
        metrics=Metrics(),
        wake=lambda: None,
        on_closed=lambda _: None,
    )
    connection, transport = Connection(connections.shared, lambda *_: None), Nameless()
    connection.connection_made(transport)
    assert "peer=? state=hello" in repr(connection)
    connection.data_received(b"\xff" * 100)
    assert transport.aborted
    assert "client_rejected peer=? reason=frame" in caplog.text
    connection.connection_lost(None)
    assert len(connections) == 0
    unmade = Connection(connections.shared, lambda *_: None)
    unmade.close()  # before it has a transport
    assert unmade.closed
    await connections.close()


async def test_large_compare_and_set_commands_get_separate_log_entries(server: ReplicaServer) -> None:
    """An entry is applied in one step, and comparing values is much slower than storing them."""
    client = await RawClient.with_session(server)
    value = b"v" * 20_000
    entries = []
    change, comparison = variable.Set(NAME, value), variable.CompareAndSet(NAME, value, VALUE)
    for first, operation in ((1, change), (11, comparison)):
        before = server.engine_status().last_index
        for sequence in range(first, first + 10):
            client.send([sequence, 0, operation])
        for _ in range(10):
            await client.receive()
        entries.append(server.engine_status().last_index - before)
    assert entries[0] <= 3 < 10 <= entries[1]
