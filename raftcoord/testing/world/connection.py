"""A simulated TCP connection: two asyncio transports, and a byte stream in each direction.

Invariants:
  1. A transport calls its protocol only from its own process: `connection_made` first, and `connection_lost`
     last and only once.
  2. The protocol receives no data after `close` or `abort`.
"""

import asyncio
import errno
import os
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from raftcoord.runtime.network import ProtocolFactory
from raftcoord.testing.world.process import Process

if TYPE_CHECKING:
    from raftcoord.testing.world.network import SimNetwork

SOCKET_BUFFER_BYTES: Final = 128 * 1024  # the kernel buffers of both ends; the sender queues the rest
HIGH_WATER_BYTES: Final = 64 * 1024
SPLIT_PROBABILITY: Final = 0.05  # that one write arrives in two chunks

_END: Final = b""  # marks the end of a stream, like FIN


class Stream:
    """One direction of a connection: a FIFO of chunks, each with its arrival time on an unblocked link."""

    __slots__ = (
        "_armed",
        "_chunks",
        "_last_arrival",
        "_network",
        "direction",
        "is_silent",
        "pending_bytes",
        "target",
    )

    def __init__(self, network: SimNetwork, target: SimTransport, direction: tuple[str, str]) -> None:
        self._network = network
        self._chunks: deque[tuple[float, bytes]] = deque()
        self._last_arrival = 0.0
        self._armed = False
        self.target = target
        self.direction = direction
        self.is_silent = False  # if true, chunks are dropped silently
        self.pending_bytes = 0

    def __repr__(self) -> str:
        return f"<Stream {self.direction} chunks={len(self._chunks)} bytes={self.pending_bytes}>"

    def send(self, data: bytes, now: float) -> None:
        """Queue bytes for delivery. Empty `data` ends the stream."""
        rng = self._network.rng
        if packet_bytes := self._network.rules.packet_bytes(self.direction, now):
            while len(data) > packet_bytes:
                self._put(data[:packet_bytes], now)
                data = data[packet_bytes:]
        elif len(data) > 1 and rng.random() < SPLIT_PROBABILITY:
            cut = rng.randrange(1, len(data))
            self._put(data[:cut], now)
            data = data[cut:]
        self._put(data, now)

    def _put(self, data: bytes, now: float) -> None:
        rules = self._network.rules
        start = max(self._last_arrival, now + rules.delay_s(*self.direction, now))
        self._last_arrival = start + rules.transfer_s(*self.direction, len(data), start)
        self._chunks.append((self._last_arrival, data))
        self.pending_bytes += len(data)
        self._arm()

    def _arm(self) -> None:
        if self._chunks and not self._armed:
            self._armed = True
            self._network.scheduler.plan(self._chunks[0][0], self._arrive)

    def _arrive(self) -> None:
        if not self._chunks:
            self._armed = False
        elif self._network.rules.is_blocked(*self.direction):
            self._network.hold(self)
        else:
            self._armed = False
            _, data = self._chunks.popleft()
            self.pending_bytes -= len(data)
            self._network.scheduler.mix_bytes(data)
            if not (self.is_silent or self._network.breaks_at(self, data)):
                self.target.on_data(data)
            self._arm()

    def resume(self) -> None:
        """Resume delivery after the link was unblocked."""
        self._arrive()

    def drop(self) -> None:
        """Discard all chunks in flight."""
        self._chunks.clear()
        self.pending_bytes = 0


class _SimTls:
    """Stands in for both the TLS context and the TLS object of a connection."""

    def __init__(self, certificate: bytes) -> None:
        self._certificate = certificate

    def getpeercert(self, binary_form: bool) -> bytes:
        return self._certificate


class SimTransport(asyncio.Transport):
    """One end of a connection."""

    peer: SimTransport
    outgoing: Stream

    def __init__(
        self,
        network: SimNetwork,
        process: Process,
        host: str,
        peername: tuple[str, int],
        certificate: bytes,
    ) -> None:
        super().__init__()
        self._network = network
        self._process = process
        tls = _SimTls(certificate) if certificate else None
        self._extra_info = {"peername": peername, "sslcontext": tls, "ssl_object": tls}
        self._protocol: Any = None
        self._received: deque[bytes] = deque()
        self._is_reading = True
        self._is_closing = False
        self._is_lost = False  # `connection_lost` was called or is scheduled
        self._is_detached = False  # the host's kernel no longer knows this connection
        self._high_bytes = HIGH_WATER_BYTES
        self._is_write_paused = False
        self.host = host
        self.check: Callable[[Any], None] | None = None  # called with the protocol after each chunk

    def __repr__(self) -> str:
        return f"<SimTransport {self.host} to {self._extra_info['peername']} closing={self._is_closing}>"

    def join(self, peer: SimTransport) -> None:
        """Connect this transport to the other end."""
        self.peer = peer
        self.outgoing = Stream(self._network, peer, (self.host, peer.host))

    def attach_protocol(self, factory: ProtocolFactory) -> None:
        """Attach a new protocol in the process's next iteration."""
        self._soon(lambda: self.attach_protocol_now(factory()))

    def attach_protocol_now(self, protocol: asyncio.BaseProtocol) -> None:
        """Attach a protocol immediately. Call this only from inside the process."""
        if self._is_closing:
            return  # the connection broke before it was accepted
        self._protocol = protocol
        protocol.connection_made(self)
        self._feed_all_soon()

    def abandon(self) -> None:
        """Close a transport that never got a protocol, because the caller of `connect` gave up."""
        self._is_closing = self._is_lost = True
        self._end()

    def _soon(self, function: Callable[..., object], *arguments: Any) -> None:
        if self._process.is_alive:
            self._process.loop.call_soon(function, *arguments)

    # Incoming data.

    def on_data(self, data: bytes) -> None:
        """Receive a chunk from the other end. If this end no longer exists, reply with a reset."""
        if self._is_detached or not self._process.is_alive:
            if self.host not in self._network.down_hosts:
                self.reset_peer()
            return
        if self._is_closing:
            return
        self._received.append(data)
        self._feed_soon()

    def _feed_soon(self) -> None:
        if self._received and self._is_reading and self._protocol is not None:
            self._soon(self._feed)

    def _feed_all_soon(self) -> None:
        for _ in self._received:
            self._feed_soon()

    def _feed(self) -> None:
        if not self._received or not self._is_reading or self._is_closing:
            return
        data = self._received.popleft()
        if data == _END:
            self._protocol.eof_received()
            self.close()
        else:
            self._protocol.data_received(data)
            if self.check is not None:
                self.check(self._protocol)
        self.peer.maybe_resume_writing()

    # The `asyncio.Transport` interface.

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send bytes, timestamped with the process's progress through its current iteration."""
        if self._is_closing or self._is_detached or not self._process.is_alive or not data:
            return
        self.outgoing.send(bytes(data), self._process.now)
        if not self._is_write_paused and self.get_write_buffer_size() > self._high_bytes:
            self._is_write_paused = True
            self._protocol.pause_writing()

    def get_write_buffer_size(self) -> int:
        """Return the number of unread bytes that do not fit in the kernel buffers."""
        unread = sum(map(len, self.peer._received))
        return max(0, self.outgoing.pending_bytes + unread - SOCKET_BUFFER_BYTES)

    def maybe_resume_writing(self) -> None:
        """Resume a paused writer if the other end has read enough."""
        if self._is_write_paused and self.get_write_buffer_size() <= self._high_bytes // 4:
            self._is_write_paused = False
            if not self._is_closing:
                self._soon(self._protocol.resume_writing)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_bytes = HIGH_WATER_BYTES if high is None else high

    def pause_reading(self) -> None:
        self._is_reading = False

    def resume_reading(self) -> None:
        self._is_reading = True
        self._feed_all_soon()

    def is_reading(self) -> bool:
        return self._is_reading and not self._is_closing

    def is_closing(self) -> bool:
        return self._is_closing

    @property
    def is_used(self) -> bool:
        """Whether a live process has this end open."""
        return self._process.is_alive and not self._is_closing

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._extra_info.get(name, default)

    def close(self) -> None:
        """Close gracefully: pending writes are delivered first."""
        if not self._is_closing:
            self._is_closing = True
            self._end()
            self._notify_lost(None)

    def abort(self) -> None:
        """Close like `close`: data that was already written still arrives."""
        self.close()

    def _end(self) -> None:
        if self._process.is_alive and not self._is_detached:
            self._is_detached = True
            self.outgoing.send(_END, self._process.now)
            self._network.forget(self)

    def _notify_lost(self, error: Exception | None) -> None:
        if not self._is_lost:
            self._is_lost = True
            self._received.clear()
            self._soon(self._protocol.connection_lost, error)

    # External events.

    def close_by_system(self) -> None:
        """Close as the kernel does when a process exits: the other end gets the sent data, then EOF."""
        if not self._is_detached:
            self._is_detached = self._is_closing = self._is_lost = True
            self.outgoing.send(_END, self._network.scheduler.now)
            self._network.forget(self)

    def vanish(self, *, lose_sent: bool) -> None:
        """Disappear without notice, as in a power failure. `lose_sent` also drops the data in flight."""
        self._is_detached = self._is_closing = self._is_lost = True
        if lose_sent:
            self.outgoing.drop()

    def reset_peer(self) -> None:
        """Send a TCP reset to the other end, retrying while the link is blocked."""
        network = self._network
        if self.host in network.down_hosts:
            return  # the host lost power again
        if network.rules.is_blocked(self.host, self.peer.host):
            network.scheduler.after(0.2, self.reset_peer)
            return
        network.forget(self)
        delay_s = network.rules.delay_s(self.host, self.peer.host, network.scheduler.now)
        network.scheduler.after(delay_s, self.peer.reset)

    def reset_soon(self) -> None:
        """Reset the connection after the process has read what has already arrived."""
        self._soon(self.reset)

    def reset(self) -> None:
        """Reset this end: drop its outgoing data, and report ECONNRESET to the protocol."""
        if self._is_detached or not self._process.is_alive:
            return
        self._is_detached = self._is_closing = True
        self.outgoing.drop()
        self._network.forget(self)
        if self._protocol is not None:
            self._notify_lost(ConnectionResetError(errno.ECONNRESET, os.strerror(errno.ECONNRESET)))
        else:
            self._is_lost = True
