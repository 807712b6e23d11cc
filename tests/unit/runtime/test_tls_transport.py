"""The TLS transport interoperates with Python's `ssl`, and bounds the resources that a peer can consume.

The second half of the file connects two endpoints in memory, splits the stream at arbitrary points, and
includes misbehaving peers.
"""

import asyncio
import contextlib
import hmac
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final
from unittest import mock

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcoord.runtime import LoopNetwork, MonotonicClock
from raftcoord.runtime.network import HANDSHAKE_TIMEOUT_S
from raftcoord.runtime.tls import NO_FILES, Certificate, TlsError, _build_contexts, client_context
from raftcoord.runtime.tls_transport import _IDLE_BYTES_MAX, TlsTransport
from tests.support.autojump_loop import jumping_loop, run, until
from tests.support.hypothesis_profiles import examples
from tests.support.server_harness import free_address

LARGE = bytes(range(256)) * 20_000


class Recorder(asyncio.Protocol):
    """A protocol that records its callbacks, and calls `reaction` with the data it receives."""

    def __init__(self, reaction: Callable[[Any], object] = lambda transport: None) -> None:
        self.events: list[str] = []
        self.data = bytearray()
        self.transport: Any = None
        self.reaction = reaction

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport
        self.events.append("made")

    def data_received(self, data: bytes) -> None:
        assert data, "data_received was called without data"
        self.data += data
        self.reaction(self.transport)

    def eof_received(self) -> None:
        self.events.append("eof")

    def connection_lost(self, exc: Exception | None) -> None:
        self.events.append("lost")

    def pause_writing(self) -> None:
        self.events.append("paused")

    def resume_writing(self) -> None:
        self.events.append("resumed")


class TlsServer:
    """A TLS listener, and the protocols of its connections."""

    def __init__(self) -> None:
        self.protocols: list[Recorder] = []
        self.host, _, port = free_address().rpartition(":")
        self.port = int(port)

    def _make(self) -> Recorder:
        self.protocols.append(Recorder())
        return self.protocols[-1]

    async def __aenter__(self) -> TlsServer:
        certificate = Certificate(NO_FILES, MonotonicClock())
        self.listener = await LoopNetwork().listen(self._make, self.host, self.port, certificate)
        return self

    async def __aexit__(self, *error: object) -> None:
        self.listener.close()
        await self.listener.wait_closed()

    async def stream(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Connect with asyncio's own TLS implementation."""
        return await asyncio.open_connection(self.host, self.port, ssl=client_context())


@pytest.fixture
def tls_server() -> TlsServer:
    return TlsServer()


async def test_tls_transport_interoperates_with_asyncio_ssl(tls_server: TlsServer) -> None:
    reader, writer = await tls_server.stream()
    writer.write(LARGE)
    near = tls_server.protocols[0]
    await until(lambda: len(near.data) == len(LARGE))
    assert near.data == LARGE
    near.transport.write(LARGE)
    near.transport.writelines([b"and ", memoryview(b"so on")])
    assert await reader.readexactly(len(LARGE) + 9) == LARGE + b"and so on"
    writer.close()
    await until(lambda: near.events[-1] == "lost")
    events = [event for event in near.events if event not in ("paused", "resumed")]
    assert events == ["made", "eof", "lost"]


@pytest.mark.parametrize("is_small", [False, True])
async def test_tls_large_write_is_sliced_only_in_small_buffer_mode(
    tls_server: TlsServer, is_small: bool
) -> None:
    reader, writer = await tls_server.stream()
    await until(lambda: bool(tls_server.protocols[0].events))
    transport = tls_server.protocols[0].transport
    transport._write = encrypt = mock.Mock(wraps=transport._write)
    if is_small:
        transport.keep_buffers_small()
    transport.write(LARGE)
    transport.write(b"end")
    assert await reader.readexactly(len(LARGE) + 3) == LARGE + b"end"
    assert max(len(call.args[0]) for call in encrypt.call_args_list) == (4096 if is_small else len(LARGE))
    writer.close()
    await until(lambda: tls_server.protocols[0].events[-1] == "lost")


async def test_tls_close_flushes_earlier_writes_and_drops_later_writes(tls_server: TlsServer) -> None:
    reader, writer = await tls_server.stream()
    await until(lambda: bool(tls_server.protocols[0].events))
    transport = tls_server.protocols[0].transport
    transport.write(LARGE)
    transport.close()
    transport.write(b"too late")
    assert transport.is_closing()
    assert await reader.read(-1) == LARGE
    writer.close()


async def test_tls_backpressure_pauses_writer_on_both_ends(tls_server: TlsServer) -> None:
    client, protocol = await LoopNetwork().connect(Recorder, tls_server.host, tls_server.port, tls=True)
    await until(lambda: bool(tls_server.protocols[0].events))
    near = tls_server.protocols[0].transport
    for writer, reader, events in (
        (client, near, protocol.events),
        (near, client, tls_server.protocols[0].events),
    ):
        reader.pause_reading()
        while "paused" not in events:
            writer.write(LARGE)
            await asyncio.sleep(0)
        assert writer.get_write_buffer_size() > 0
        reader.resume_reading()
        await until(lambda seen=events: seen[-1] == "resumed")
    client.abort()
    await until(lambda: tls_server.protocols[0].events[-1] == "lost")
    assert protocol.events[-1] == "lost"


@pytest.mark.parametrize("said", [b"\x16\x03\x01\x00\x05hello", b"\x16"])
async def test_invalid_tls_handshake_never_reaches_protocol(tls_server: TlsServer, said: bytes) -> None:
    reader, writer = await asyncio.open_connection(tls_server.host, tls_server.port)
    writer.write(said)
    await reader.read(-1)
    writer.close()
    await until(lambda: not tls_server.listener._pending)
    assert all(not protocol.events for protocol in tls_server.protocols)


@pytest.mark.parametrize("answer", [b"", b"HTTP/1.1 400 Bad Request\r\n\r\n"])
async def test_tls_client_raises_handshake_error_on_plaintext_server(answer: bytes) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.write(answer)
        writer.close()

    host, _, port = free_address().rpartition(":")
    async with await asyncio.start_server(serve, host, int(port)):
        protocol = Recorder()
        with pytest.raises(TlsError, match="the TLS handshake failed"):
            await LoopNetwork().connect(lambda: protocol, host, int(port), tls=True)
        assert protocol.events == []


async def test_tampered_tls_record_closes_connection_without_delivery(tls_server: TlsServer) -> None:
    reader, writer = await asyncio.open_connection(tls_server.host, tls_server.port)
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    far = client_context().wrap_bio(incoming, outgoing)
    while True:
        try:
            far.do_handshake()
            break
        except ssl.SSLWantReadError:
            writer.write(outgoing.read())
            incoming.write(await reader.read(65_536))
    far.write(b"as it was said")
    far.write(b"on the way")
    sent = bytearray(outgoing.read())
    sent[-1] ^= 1
    near = tls_server.protocols[0]
    answers: list[None] = []
    near.reaction = lambda transport: answers.append(transport.write(b"nobody can encrypt this any more"))
    writer.write(sent)
    await until(lambda: near.events == ["made", "lost"])
    assert len(answers) == 1
    assert near.data == b"as it was said"
    writer.close()


async def test_tls_client_handshake_times_out() -> None:
    closed = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.suppress(ConnectionError):
            await reader.read(-1)
        writer.close()
        closed.set()

    host, _, port = free_address().rpartition(":")
    async with await asyncio.start_server(serve, host, int(port)):
        began, protocol = jumping_loop().time(), Recorder()
        with pytest.raises(TimeoutError):
            await LoopNetwork().connect(lambda: protocol, host, int(port), tls=True)
        assert HANDSHAKE_TIMEOUT_S <= jumping_loop().time() - began < HANDSHAKE_TIMEOUT_S + 1
        await closed.wait()
        assert protocol.events == []


async def test_tls_listener_rejects_tls_1_2() -> None:
    older = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    older.check_hostname, older.verify_mode = False, ssl.CERT_NONE
    older.maximum_version = ssl.TLSVersion.TLSv1_2
    async with TlsServer() as tls_server:
        with pytest.raises(ssl.SSLError, match="PROTOCOL_VERSION"):
            await asyncio.open_connection(tls_server.host, tls_server.port, ssl=older)
        assert all(not protocol.events for protocol in tls_server.protocols)


async def test_tls_pause_reading_in_data_received_loses_no_data() -> None:
    class Slow(Recorder):
        """Pauses after each read, and resumes in the next event loop iteration."""

        is_paused = False

        def data_received(self, data: bytes) -> None:
            assert not self.is_paused
            self.is_paused = True
            self.data += data
            self.transport.pause_reading()
            asyncio.get_running_loop().call_later(0.01, self._resume)

        def _resume(self) -> None:
            self.is_paused = False
            self.transport.resume_reading()

    async with TlsServer() as tls_server:
        _, slow = await LoopNetwork().connect(Slow, tls_server.host, tls_server.port, tls=True)
        await until(lambda: bool(tls_server.protocols[0].events))
        tls_server.protocols[0].transport.write(LARGE)
        tls_server.protocols[0].transport.close()
        await until(lambda: "lost" in slow.events)
        assert (slow.data, slow.events) == (LARGE, ["made", "eof", "lost"])


ACCEPTING: Final = _build_contexts(b"", b"", b"")[0]
DATA, HANDSHAKE = 23, 22  # TLS record types


class MemoryTransport(asyncio.Transport):
    """A plaintext transport whose bytes are delivered by the test."""

    def __init__(self) -> None:
        super().__init__()
        self.written = bytearray()
        self.ending = ""

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if not self.ending:
            self.written += data

    def close(self) -> None:
        self.ending = self.ending or "closed"

    def abort(self) -> None:
        self.ending = "aborted"


class End:
    """A TLS transport, with its protocol and its underlying transport."""

    def __init__(self, above: Recorder, host: str | None = None) -> None:
        self.above, self.below = above, MemoryTransport()
        self.transport = TlsTransport(above, ACCEPTING if host is None else client_context(), host)
        self.transport.connection_made(self.below)

    def take(self, data: bytes) -> None:
        if not self.below.ending:
            self.transport.data_received(data)

    def end(self) -> None:
        """Simulate that the peer has closed the connection."""
        if not self.below.ending:
            self.transport.eof_received()
            self.below.close()
        self.transport.connection_lost(None)


def deliver(sender: End, receiver: End, sizes: Callable[[], int] = lambda: 1 << 30) -> bool:
    """Deliver the sender's output in chunks of these sizes. Return whether there was any."""
    data = bytes(sender.below.written)
    sender.below.written.clear()
    start = 0
    while start < len(data):
        size = sizes()
        receiver.take(data[start : start + size])
        start += size
    return bool(data)


class Peer:
    """Performs a normal `ssl` client handshake, and then sends arbitrary records."""

    def __init__(self, near: End, directory: Path) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.keylog_filename = str(directory / "keys")
        self._near = near
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing)
        while not near.above.events:
            with contextlib.suppress(ssl.SSLWantReadError):
                self._tls.do_handshake()
            near.take(self._outgoing.read())
            self._hear()
        assert self._tls.cipher() == ("TLS_AES_256_GCM_SHA384", "TLSv1.3", 256)
        lines = [line.split() for line in (directory / "keys").read_text().splitlines()]
        (secret,) = (words[2] for words in lines if words[0] == "CLIENT_TRAFFIC_SECRET_0")
        self._use(bytes.fromhex(secret))

    def record(self, kind: int, content: bytes) -> bytes:
        """Return an encrypted record of any type."""
        inner = content + bytes([kind])
        header = b"\x17\x03\x03" + (len(inner) + 16).to_bytes(2, "big")
        nonce = (int.from_bytes(self._iv, "big") ^ self._count).to_bytes(12, "big")
        self._count += 1
        return header + self._cipher.encrypt(nonce, inner, header)

    def new_key(self) -> bytes:
        """Rotate this side's key, and return the KeyUpdate record, which asks the peer to do the same."""
        record = self.record(HANDSHAKE, b"\x18\0\0\1\1")
        self._use(_expand(self._secret, b"traffic upd", 48))
        return record

    def heard(self) -> bytes:
        self._hear()
        return self._tls.read(1 << 20)

    def closing(self) -> bytes:
        return self.record(21, b"\1\0")

    def _hear(self) -> None:
        self._incoming.write(bytes(self._near.below.written))
        self._near.below.written.clear()

    def _use(self, secret: bytes) -> None:
        self._secret, self._count = secret, 0
        self._cipher, self._iv = AESGCM(_expand(secret, b"key", 32)), _expand(secret, b"iv", 12)


def _expand(secret: bytes, label: bytes, size: int) -> bytes:
    """HKDF-Expand-Label (RFC 8446), for outputs of at most one hash length."""
    label = b"tls13 " + label
    text = size.to_bytes(2, "big") + bytes([len(label)]) + label + b"\0\1"
    return hmac.digest(secret, text, "sha384")[:size]


SIZES = st.sampled_from([1, 2, 5, 21, 22, 23, 300, 16_384, 16_406, 40_000, 300_000])


@settings(max_examples=examples(400))
@given(data=st.data())
def test_tls_delivers_data_in_order_under_arbitrary_fragmentation(data: st.DataObject) -> None:
    async def scenario() -> None:
        near = End(Recorder())
        far = End(Recorder(), "replica")
        sizes = data.draw(st.lists(SIZES, min_size=1, max_size=5))
        if min(sizes) < 300:
            sizes.append(16_384)  # tiny chunks alone would be too slow
        turns = iter(range(1 << 30))

        def cut() -> int:
            return sizes[next(turns) % len(sizes)]

        while deliver(far, near, cut) or deliver(near, far, cut):
            pass
        said = {near: b"", far: b""}
        for sender, other in data.draw(st.lists(st.sampled_from([(near, far), (far, near)]), max_size=5)):
            text = data.draw(st.binary(min_size=1, max_size=3)) * data.draw(SIZES)
            sender.transport.write(text)
            said[sender] += text
            if data.draw(st.booleans()):
                deliver(sender, other, cut)
        first, second = data.draw(st.sampled_from([(near, far), (far, near)]))
        deliver(second, first, cut)
        first.transport.close()
        first.transport.write(b"too late")
        assert first.below.ending == "closed"
        deliver(first, second, cut)
        second.end()
        first.end()
        assert (near.above.data, far.above.data) == (said[far], said[near])
        assert (first.above.events, second.above.events) == (["made", "lost"], ["made", "eof", "lost"])

    run(scenario())


async def test_huge_tls_write_is_flushed_immediately_and_arrives_intact() -> None:
    near, far = End(Recorder()), End(Recorder(), "replica")
    while deliver(far, near) or deliver(near, far):
        pass
    text = bytes(range(251)) * 100_000
    far.transport.write(text)
    deliver(far, near, lambda: 256_000)
    assert near.above.data == text


@pytest.mark.parametrize("says_so", [True, False])
async def test_tls_eof_is_reported_once_and_drops_partial_record(tmp_path: Path, says_so: bool) -> None:
    near = End(Recorder())
    peer = Peer(near, tmp_path)
    near.take(peer.record(DATA, b"whole") + (peer.closing() if says_so else peer.record(DATA, b"half")[:-1]))
    assert near.above.events == (["made", "eof"] if says_so else ["made"])
    near.end()
    assert (near.above.data, near.above.events) == (b"whole", ["made", "eof", "lost"])
    assert near.transport.is_closing()


def fail(transport: Any) -> None:
    raise ValueError("of the protocol")


@pytest.mark.parametrize(
    ("reaction", "ending"), [(TlsTransport.close, "closed"), (TlsTransport.abort, "aborted")]
)
async def test_tls_close_in_data_received_suppresses_eof_callback(
    tmp_path: Path, reaction: Callable[[Any], object], ending: str
) -> None:
    near = End(Recorder(reaction))
    peer = Peer(near, tmp_path)
    near.take(peer.record(DATA, b"one") + peer.record(DATA, b"two") + peer.closing())
    assert (near.above.data, near.below.ending) == (b"onetwo", ending)
    near.end()
    assert near.above.events == ["made", "lost"]


async def test_tls_abort_in_connection_made_suppresses_data() -> None:
    class AbortingProtocol(Recorder):
        def connection_made(self, transport: Any) -> None:
            super().connection_made(transport)
            transport.abort()

    near, far = End(AbortingProtocol()), End(Recorder(), "replica")
    deliver(far, near)
    deliver(near, far)
    far.transport.write(b"right behind the handshake")
    deliver(far, near)
    assert (near.above.data, near.above.events, near.below.ending) == (b"", ["made"], "aborted")


async def test_protocol_exception_propagates_to_underlying_transport(tmp_path: Path) -> None:
    near = End(Recorder(fail))
    peer = Peer(near, tmp_path)
    with pytest.raises(ValueError, match="of the protocol"):
        near.take(peer.record(DATA, b"one"))


async def test_tls_key_updates_do_not_interrupt_data(tmp_path: Path) -> None:
    near = End(Recorder(lambda transport: transport.write(b"answer")))
    peer = Peer(near, tmp_path)
    for count in range(1, 200):
        near.take(peer.new_key() + peer.record(DATA, b"x"))
        assert (peer.heard(), near.above.data) == (b"answer", b"x" * count)


@pytest.mark.parametrize("data", [b"", b"x"])
async def test_tls_key_update_flood_closes_connection(tmp_path: Path, data: bytes) -> None:
    near = End(Recorder())
    peer = Peer(near, tmp_path)
    flood = [peer.new_key() + (peer.record(DATA, data) if data else b"") for _ in range(5_000)]
    near.take(b"".join(flood))
    assert near.below.ending == "closed"
    assert len(near.above.data) < _IDLE_BYTES_MAX / 20


@settings(max_examples=examples(400))
@given(
    st.lists(
        st.tuples(st.sampled_from([20, 21, 22, 23]), st.integers(0, 17_000), st.binary(max_size=8)),
        max_size=20,
    ),
    st.booleans(),
)
def test_tls_handshake_buffers_at_most_one_record(
    records: list[tuple[int, int, bytes]], begins_well: bool
) -> None:
    async def scenario() -> None:
        near = End(Recorder())
        if begins_well:
            deliver(End(Recorder(), "replica"), near)
        for kind, size, begin in records:
            near.take(bytes([kind, 3, 3]) + size.to_bytes(2, "big") + begin.ljust(size, b"\0"))
            assert near.below.ending or near.transport._incoming.pending < 17_000
        near.end()
        assert near.above.events == []

    run(scenario())
