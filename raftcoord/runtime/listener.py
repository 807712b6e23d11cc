"""A listener that serves TLS and plaintext on one port, and withstands connection floods.

The client's first byte tells which of the two it speaks. A connection is *pending* from accept until it is
handed to a protocol. No protocol can limit it before then, so this module bounds what unauthenticated clients
can consume.

Invariants:
  1. At most `ListenerLimits.pending_max` connections are pending, and none waits longer than
     `PENDING_TIMEOUT_S` for its client. Further connections wait in the kernel's backlog. Time in the
     handshake queue does not count, or a long queue would waste each handshake just after it has started.
  2. If all slots are taken and some clients are idle, the host with the most of them loses its oldest
     connections. A client that has sent data is not idle, even if this process was too busy to read it.
  3. No handshake starts for a client that has already disconnected. Otherwise, in the reconnect storm after a
     failover, the replica would spend its time on connections that clients have abandoned.
  4. A plaintext connection is never dropped here once it is handed to its protocol. uvloop would close it
     without notifying the protocol, which would leak it.
  5. Handshakes run in a thread. Each takes milliseconds of CPU, or far more with a curve that an attacker
     picks, and OpenSSL releases the GIL meanwhile. At most `HANDSHAKES_PER_TURN` start per event loop
     iteration, and none while that many are waiting for the thread. Hosts are served round-robin.
  6. While `AWAITING_HELLO_MAX` clients of one host are between the start of the handshake and the response to
     their hello, its other clients wait. If all clients of a busy machine did their handshakes at once, none
     would send its hello in time, and all would reconnect. A client stops counting after one to two times
     `GRACE_S`. A failed handshake counts just as long, so that an attacker cannot run them back to back.
  7. At most `ListenerLimits.accepts_per_turn` connections are accepted per iteration, so that a flood cannot
     starve other work. After a full batch, accepting pauses for `ListenerLimits.accept_pause_s`.
  8. When file descriptors run out, the listener backs off and logs a rate-limited error.
  9. A host *stalls* if `STALLS_MAX` of its handshakes got no hello in time within the last
     `PENDING_TIMEOUT_S`. If all slots are taken, it loses `SHED_BATCH_SIZE` connections every
     `SHED_INTERVAL_S`, among those whose handshake has not started. Otherwise the backlog would drain only as
     fast as invariant 6 admits that host, and clients of all hosts would time out in it.
"""

import asyncio
import concurrent.futures
import contextlib
import logging
import socket
import ssl
import sys
from collections import Counter, deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Final, TypeVar

import msgspec

from raftcoord.runtime.load_shedding import from_busiest_host
from raftcoord.runtime.log_throttle import LogThrottle
from raftcoord.runtime.tasks import start_background
from raftcoord.runtime.tls import Certificate, TlsError
from raftcoord.runtime.tls_transport import TlsTransport

logger = logging.getLogger(__name__)
_T = TypeVar("_T")

PENDING_TIMEOUT_S: Final = 5.0
GRACE_S: Final = 0.5  # a client that is idle for this long may be evicted
HANDSHAKES_PER_TURN: Final = 2
AWAITING_HELLO_MAX: Final = 32
STALLS_MAX: Final = 2 * AWAITING_HELLO_MAX  # a machine that pauses briefly causes half as many
SHED_BATCH_SIZE: Final = 4
SHED_INTERVAL_S: Final = 0.008  # drains a backlog of 1,024 in two seconds
_ESTABLISHED: Final = 1  # Linux's TCP_ESTABLISHED
_ACCEPT_RETRY_S: Final = 1.0
_TLS_RECORD: Final = b"\x16"  # frames under 16 MiB start with 0, and HTTP with a letter


class ListenerLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Limits on pending, unauthenticated connections.

    Attributes:
        pending_max: the maximum number of pending connections.
        accepts_per_turn: the maximum number of accepts per event loop iteration.
        grace_s: how long a client may take to send its first byte before it can be evicted.
        accept_pause_s: the pause after a full batch of accepts. Without it, a flood that instantly replaces
            dropped connections would keep the process busy.
    """

    pending_max: int = 512
    accepts_per_turn: int = 4
    grace_s: float = GRACE_S
    accept_pause_s: float = 0.0


class _PendingConnection(msgspec.Struct, eq=False):
    """An accepted connection that has not been handed to a protocol yet."""

    socket: socket.socket
    host: str
    last_progress_at: float
    is_queued: bool = False  # waiting for us, not for the client
    task: asyncio.Task[None] | None = None
    has_transport: bool = False  # a transport owns the socket
    is_awaiting_hello: bool = False  # counts towards `AWAITING_HELLO_MAX`
    is_handshake_started: bool = False  # a handshake step was submitted to the thread


class Listener(asyncio.AbstractServer):
    """Accepts TLS and plaintext connections on a set of listening sockets.

    Args:
        factory: creates a protocol for each connection. The protocol may have a future `greeted`, which
            completes when its hello is answered or the connection closes.

    Attributes:
        bounds: the limits on pending connections.
    """

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        factory: Callable[[], asyncio.BaseProtocol],
        certificate: Certificate | None,
        bounds: ListenerLimits,
    ) -> None:
        self.bounds = bounds
        self._loop = asyncio.get_running_loop()
        self._sockets = list(sockets)
        self._factory, self._certificate = factory, certificate
        self._pending: dict[_PendingConnection, None] = {}  # an ordered set, oldest first
        self._tasks: dict[asyncio.Task[None], _PendingConnection] = {}
        self._queues: dict[str, deque[_PendingConnection]] = {}  # waiting for a handshake, by host
        self._queue_handle: asyncio.Handle | None = None
        self._executor = concurrent.futures.ThreadPoolExecutor(1, "raftcoord-handshakes")  # starts lazily
        self._first_steps = 0  # handshakes whose first step the thread has not finished
        self._awaiting_hello: Counter[str] = Counter()  # by host
        self._stalls: Counter[str] = Counter()  # by host
        self._timer: asyncio.TimerHandle | None = None
        self._shed_timer: asyncio.TimerHandle | None = None
        self._pause_timer: asyncio.TimerHandle | None = None
        self._is_accepting = False
        self._log_throttle = LogThrottle(self._loop.time)
        self._refusal_throttle = LogThrottle(self._loop.time)  # separate, so that a flood hides no errors
        self._start_accepting()

    def __repr__(self) -> str:
        return f"<Listener sockets={len(self._sockets)} pending={len(self._pending)}>"

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """The IP address and port of each listening socket."""
        return [listening.getsockname()[:2] for listening in self._sockets]

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self._loop

    def is_serving(self) -> bool:
        return bool(self._sockets)

    async def start_serving(self) -> None:
        """Do nothing: the listener serves as soon as it is created."""

    async def serve_forever(self) -> None:
        await self._loop.create_future()

    def close(self) -> None:
        """Stop listening, and close all pending connections."""
        self._pause_accepting()
        for listening in self._sockets:
            listening.close()
        self._sockets = []
        for timer in (self._timer, self._shed_timer, self._pause_timer):
            if timer is not None:
                timer.cancel()
        for pending in list(self._pending):
            self._drop(pending)
        self._executor.shutdown(wait=False, cancel_futures=True)

    async def wait_closed(self) -> None:
        """Wait until all pending connections have ended."""
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # Accepting

    def _start_accepting(self) -> None:
        if not self._is_accepting and self._pause_timer is None:
            self._is_accepting = True
            for listening in self._sockets:
                self._loop.add_reader(listening.fileno(), self._accept_from, listening)

    def _pause_accepting(self) -> None:
        if self._is_accepting:
            self._is_accepting = False
            for listening in self._sockets:
                self._loop.remove_reader(listening.fileno())

    def _accept_from(self, listening: socket.socket) -> None:
        for _ in range(self.bounds.accepts_per_turn):
            if not self._is_accepting:
                return
            if len(self._pending) >= self.bounds.pending_max and not self._evict_idle():
                self._pause_accepting()  # until a slot is freed or a connection times out
                if self._shed_timer is None:
                    wait_s = SHED_INTERVAL_S if self._stalling_hosts() else GRACE_S
                    self._shed_timer = self._loop.call_later(wait_s, self._shed)
                return
            try:
                accepted, address = listening.accept()
            except BlockingIOError, InterruptedError, ConnectionAbortedError, ConnectionResetError:
                return  # the last two: the client gave up while it was in the backlog
            except OSError as error:  # usually out of file descriptors
                if self._log_throttle.should_log(f"{error.strerror}"):
                    logger.error("accept_failed error=%s", error.strerror)
                self._pause_accepting()
                self._loop.call_later(_ACCEPT_RETRY_S, self._resume_accepting)
                return
            accepted.setblocking(False)
            with contextlib.suppress(OSError):  # fails on macOS if the client has already disconnected
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            now = self._loop.time()
            pending = _PendingConnection(accepted, str(address[0]), now)
            self._pending[pending] = None
            self._loop.add_reader(accepted.fileno(), self._on_readable, pending)
            if self._timer is None:
                self._timer = self._loop.call_later(PENDING_TIMEOUT_S, self._drop_timed_out)
        if self.bounds.accept_pause_s:
            self._pause_accepting()
            self._pause_timer = self._loop.call_later(self.bounds.accept_pause_s, self._end_pause)

    def _end_pause(self) -> None:
        self._pause_timer = None
        # rotate, so that one flooded socket cannot starve the rest
        self._sockets.append(self._sockets.pop(0))
        self._resume_accepting()

    def _resume_accepting(self) -> None:
        if self._sockets:
            self._start_accepting()

    def _evict_idle(self) -> bool:
        """Drop the busiest host's oldest idle connections (invariant 2). Return whether any was dropped."""
        pending = [connection for connection in self._pending if not connection.is_queued]
        if not pending:
            return False
        grace_cutoff = self._loop.time() - self.bounds.grace_s
        oldest = from_busiest_host(pending)[: self.bounds.accepts_per_turn]
        silent = [
            connection
            for connection in oldest
            if connection.last_progress_at <= grace_cutoff and not _has_unread_data(connection)
        ]
        for connection in silent:
            self._drop(connection)
        return bool(silent)

    def _stalling_hosts(self) -> set[str]:
        return {host for host, count in self._stalls.items() if count >= STALLS_MAX}

    def _shed(self) -> None:
        """Drop the oldest connections of stalling hosts (invariant 9), and resume accepting."""
        self._shed_timer = None
        if len(self._pending) >= self.bounds.pending_max and (hosts := self._stalling_hosts()):
            candidates = (
                connection
                for connection in self._pending
                if connection.task is None and connection.host in hosts
            )
            idle = (
                connection
                for connection in candidates
                if connection.is_queued or not _has_unread_data(connection)
            )
            for connection in list(islice(idle, SHED_BATCH_SIZE)):
                if connection.is_queued:
                    self._queues[connection.host].remove(connection)
                    if not self._queues[connection.host]:
                        del self._queues[connection.host]
                self._drop(connection)
        self._resume_accepting()

    def _drop_timed_out(self) -> None:
        """Drop the connections that have waited `PENDING_TIMEOUT_S` for their client."""
        self._timer = None
        now = self._loop.time()
        for pending in [
            connection
            for connection in self._pending
            if connection.last_progress_at + PENDING_TIMEOUT_S <= now and not connection.is_queued
        ]:
            if not _has_unread_data(pending):
                self._drop(pending)
        if self._pending:
            oldest = min(connection.last_progress_at for connection in self._pending)
            self._timer = self._loop.call_later(
                max(GRACE_S, oldest + PENDING_TIMEOUT_S - now), self._drop_timed_out
            )

    def _drop(self, pending: _PendingConnection) -> None:
        if pending.task is not None:
            pending.task.cancel()
        else:
            self._loop.remove_reader(pending.socket.fileno())
            pending.socket.close()
        self._release_slot(pending)

    def _release_slot(self, pending: _PendingConnection) -> None:
        """Stop counting a connection as pending, and resume accepting."""
        self._pending.pop(pending, None)
        self._resume_accepting()

    # Establishing connections

    def _on_readable(self, pending: _PendingConnection) -> None:
        """Peek at the client's first byte to choose between TLS and plaintext."""
        self._loop.remove_reader(pending.socket.fileno())
        try:
            first = pending.socket.recv(1, socket.MSG_PEEK)
        except BlockingIOError, InterruptedError:
            self._loop.add_reader(pending.socket.fileno(), self._on_readable, pending)
            return
        except OSError:
            first = b""
        if not first:  # the client disconnected
            pending.socket.close()
            self._release_slot(pending)
        elif first == _TLS_RECORD and self._certificate is not None:
            pending.is_queued = True
            self._queues.setdefault(pending.host, deque()).append(pending)
            self._schedule_handshakes()
        else:
            self._start_connection(pending, is_encrypted=False)

    def _schedule_handshakes(self) -> None:
        if self._queues and self._queue_handle is None:
            self._queue_handle = self._loop.call_soon(self._start_handshakes)

    def _start_handshakes(self) -> None:
        self._queue_handle = None
        if self._first_steps >= HANDSHAKES_PER_TURN:
            return  # `_on_first_step_done` reschedules
        for _ in range(HANDSHAKES_PER_TURN):
            awaiting_hello = self._awaiting_hello
            host = next(
                (
                    connection
                    for connection in self._queues
                    if awaiting_hello[connection] < AWAITING_HELLO_MAX
                ),
                None,
            )
            if host is None:
                return  # `_release_hello_slot` reschedules
            queue = self._queues.pop(host)
            pending = queue.popleft()
            if queue:
                self._queues[host] = queue  # to the back, for round-robin
            if pending in self._pending and _is_peer_closed(pending.socket):
                pending.socket.close()
                self._release_slot(pending)
            elif pending in self._pending:
                pending.is_awaiting_hello = True
                # Stagger the timeouts, or a flood would get all its slots back at once.
                counts_for_s = GRACE_S * (1 + awaiting_hello[host] / AWAITING_HELLO_MAX)
                awaiting_hello[host] += 1
                self._loop.call_later(counts_for_s, self._on_hello_timeout, pending)
                self._start_connection(pending, is_encrypted=True)
        self._schedule_handshakes()

    def _offload_step(self, pending: _PendingConnection, step: Callable[[], _T]) -> asyncio.Future[_T]:
        if self._sockets:
            future = self._loop.run_in_executor(self._executor, step)
        else:  # the listener was just closed, and the thread is gone
            future = self._loop.create_future()
            future.cancel()
        if (
            not pending.is_handshake_started
        ):  # count only the first step, or a client that trickles bytes would starve the rest
            pending.is_handshake_started = True
            self._first_steps += 1
            future.add_done_callback(self._on_first_step_done)
        return future

    def _on_first_step_done(self, _: object) -> None:
        self._first_steps -= 1
        self._schedule_handshakes()

    def _on_hello_timeout(self, pending: _PendingConnection) -> None:
        if pending.is_awaiting_hello:
            self._stalls[pending.host] += 1
            self._loop.call_later(PENDING_TIMEOUT_S, _decrement, self._stalls, pending.host)
            self._release_hello_slot(pending)

    def _release_hello_slot(self, pending: _PendingConnection) -> None:
        if pending.is_awaiting_hello:
            pending.is_awaiting_hello = False
            _decrement(self._awaiting_hello, pending.host)
            self._schedule_handshakes()

    def _start_connection(self, pending: _PendingConnection, *, is_encrypted: bool) -> None:
        pending.is_queued = True  # until its task starts
        pending.task = task = start_background(self._establish(pending, is_encrypted=is_encrypted))
        self._tasks[task] = pending
        task.add_done_callback(self._on_task_done)

    async def _establish(self, pending: _PendingConnection, *, is_encrypted: bool) -> None:
        """Do the TLS handshake if needed, and hand the connection to a new protocol."""
        try:
            if not is_encrypted or self._certificate is None:
                pending.has_transport = True
                self._release_slot(pending)
                await self._loop.connect_accepted_socket(self._factory, pending.socket)
                return
            await self._certificate.ensure_loaded()
            protocol = self._factory()
            offload = partial(self._offload_step, pending)
            transport = TlsTransport(protocol, self._certificate.server_context(), offload=offload)
            pending.has_transport = True
            pending.is_queued = False
            pending.last_progress_at = self._loop.time()
            await self._loop.connect_accepted_socket(lambda: transport, pending.socket)
            await transport.wait_for_handshake()
            greeted: asyncio.Future[None] | None = getattr(protocol, "greeted", None)
            if greeted is None:
                self._release_hello_slot(pending)
            else:
                greeted.add_done_callback(lambda _: self._release_hello_slot(pending))
        except TlsError as error:
            if self._log_throttle.should_log(str(error)):
                logger.error("tls_failed text=%r", str(error))
        except ssl.SSLError as error:
            # Only OpenSSL's reason code: the full message may describe what the peer sent.
            reason = getattr(error, "reason", None) or "UNKNOWN"
            if self._refusal_throttle.should_log(f"{pending.host} {reason}"):
                logger.warning("tls_handshake_refused peer=%s reason=%s", pending.host, reason)
        except OSError as error:
            logger.debug("handshake_failed peer=%s error=%s", pending.host, error)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        pending = self._tasks.pop(task)
        if not pending.has_transport:  # otherwise the transport closes the socket
            pending.socket.close()
        self._release_slot(pending)


def _decrement(counts: Counter[str], host: str) -> None:
    counts[host] -= 1
    if not counts[host]:
        del counts[host]


def _has_unread_data(pending: _PendingConnection) -> bool:
    """Whether the client's first byte is waiting to be read, in which case the delay is ours."""
    if pending.has_transport:
        return False
    try:
        return bool(pending.socket.recv(1, socket.MSG_PEEK))
    except OSError:
        return False


def _is_peer_closed(connection: socket.socket) -> bool:
    """Whether the client has disconnected. Always False on platforms other than Linux."""
    if sys.platform != "linux":
        return False
    try:
        return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] != _ESTABLISHED
    except OSError:
        return True
