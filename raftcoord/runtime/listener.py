"""One listening port for TLS and for plain text: the first byte tells which one a client speaks.

Until a connection is made, no protocol knows of it. So this file bounds what strangers can do until then.

Invariants:
  1. At most `Bounds.waiting_max` connections are not made yet, and none waits longer than `WAIT_S` for its
     client. Further ones wait in the system's queue.
  2. If all places are taken, and some clients keep this side waiting, the address with most of them loses
     the oldest ones. Who has spoken does not keep it waiting, even if this side was too busy to look.
  3. No handshake begins for a client that has given up meanwhile. Else a replica to which all come at once
     after a failover would be busy with those who have come again.
  4. Once a plain connection is with its protocol, it is not dropped here. uvloop would close it without
     telling the protocol, which would keep it for ever.
  5. A thread computes the handshakes: each takes milliseconds of CPU, or much more with a curve that a
     stranger chooses, and OpenSSL lets the loop go on meanwhile. At most `HANDSHAKES_OF_TURN` begin in one
     turn of the loop, and none while as many wait for the thread to begin. Addresses take turns.
  6. While `GREETED_LATER_MAX` clients of one address have begun their handshake, and have no answer to their
     hello, others from there wait. If all clients of a busy machine had their handshakes at once, none would
     say hello in time, and all would come again. After `PATIENCE_S`, or up to twice that, nobody counts any
     more. A handshake that failed counts for as long: else a stranger could have one after the other.
  7. At most `Bounds.accepted_of_turn` connections are accepted in one turn, so that a flood is no more than
     one of the things that the process does. After so many, none is accepted for `Bounds.rest_s`.
  8. If the system has no file for a connection, this file waits, and says so once in a while.
  9. An address *stalls* if `STALLS_MAX` of its handshakes had no greeting in time within the last `WAIT_S`.
     If all places are taken, it loses `SHED_AT_ONCE` connections every `SHED_EVERY_S`, of those whose
     handshake has not begun. Else the system's queue would move as slowly as invariant 6 lets that address,
     and clients from everywhere would give up in it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import sys
from collections import Counter, deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import islice
from typing import Final, TypeVar

import msgspec

from raftcoord.runtime.load_shedding import of_busiest_host
from raftcoord.runtime.log_throttle import LogThrottle
from raftcoord.runtime.tls import Certificate, TlsError
from raftcoord.runtime.tls_transport import TlsTransport

logger = logging.getLogger(__name__)
_T = TypeVar("_T")

WAIT_S: Final = 5.0
PATIENCE_S: Final = 0.5  # a client that has not gone on for so long may lose its place to another one
HANDSHAKES_OF_TURN: Final = 2
GREETED_LATER_MAX: Final = 32
STALLS_MAX: Final = 2 * GREETED_LATER_MAX  # a machine that stands still for a moment has half as many
SHED_AT_ONCE: Final = 4
SHED_EVERY_S: Final = 0.008  # so the system's queue of 1,024 passes in two seconds
_ESTABLISHED: Final = 1  # the state of a connection in Linux
_FAILED_PAUSE_S: Final = 1.0
_TLS_RECORD: Final = (
    b"\x16"  # frames begin with 0, as long as they are shorter than 16 MiB, and HTTP with a letter
)


class Bounds(msgspec.Struct, frozen=True, kw_only=True):
    """What a listener does for those of whom it knows nothing.

    Attributes:
        waiting_max: how many connections may be open that are not made yet.
        patience_s: how long a client may take for its first byte, whoever needs its place.
        rest_s: without it, a flood that replaces what is dropped at once would keep the process busy.
    """

    waiting_max: int = 512
    accepted_of_turn: int = 4
    patience_s: float = PATIENCE_S
    rest_s: float = 0.0


class _Waiting(msgspec.Struct, eq=False):
    """A connection that is not made yet. `since` is when it last went on."""

    socket: socket.socket
    host: str
    since: float
    accepted_at: float
    is_queued: bool = False  # it waits for this side
    task: asyncio.Task[None] | None = None
    is_handed_on: bool = False  # to a transport
    is_greeted_later: bool = False  # it counts for that bound
    is_computed: bool = False  # the thread has got a step of its handshake


class Listener(asyncio.AbstractServer):
    """Accepts connections at listening sockets.

    Args:
        factory: makes a protocol for each connection. The protocol may have a future `greeted`, which is done
            once its hello was answered, or it was closed.

    Attributes:
        bounds: what it keeps to.
    """

    def __init__(
        self,
        sockets: Sequence[socket.socket],
        factory: Callable[[], asyncio.BaseProtocol],
        certificate: Certificate | None,
        bounds: Bounds,
    ) -> None:
        self.bounds = bounds
        self._loop = asyncio.get_running_loop()
        self._sockets = list(sockets)
        self._factory, self._certificate = factory, certificate
        self._waiting: dict[_Waiting, None] = {}  # in the order in which they went on last
        self._tasks: dict[asyncio.Task[None], _Waiting] = {}
        self._queues: dict[str, deque[_Waiting]] = {}  # for their handshakes, by host
        self._queue_handle: asyncio.Handle | None = None
        self._thread = ThreadPoolExecutor(1, "raftcoord-handshakes")  # it starts with the first one
        self._first_steps = 0  # of handshakes, which it has to do
        self._greeted_later: Counter[str] = Counter()  # by host
        self._stalls: Counter[str] = Counter()  # by host
        self._timer: asyncio.TimerHandle | None = None
        self._room_timer: asyncio.TimerHandle | None = None
        self._rest_timer: asyncio.TimerHandle | None = None
        self._is_accepting = False
        self._seldom = LogThrottle(self._loop.time)
        self._accept()

    def __repr__(self) -> str:
        return f"<Listener sockets={len(self._sockets)} waiting={len(self._waiting)}>"

    def get_loop(self) -> asyncio.AbstractEventLoop:
        return self._loop

    def is_serving(self) -> bool:
        return bool(self._sockets)

    async def start_serving(self) -> None:
        """It serves from the beginning."""

    async def serve_forever(self) -> None:
        await self._loop.create_future()

    def close(self) -> None:
        """Listen no more, and close the connections that are not made yet."""
        self._pause()
        for listening in self._sockets:
            listening.close()
        self._sockets = []
        for timer in (self._timer, self._room_timer, self._rest_timer):
            if timer is not None:
                timer.cancel()
        for waiting in list(self._waiting):
            self._drop(waiting)
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def wait_closed(self) -> None:
        """Return when the connections that are not made yet have ended."""
        await asyncio.gather(*self._tasks, return_exceptions=True)

    # Accepting

    def _accept(self) -> None:
        if not self._is_accepting and self._rest_timer is None:
            self._is_accepting = True
            for listening in self._sockets:
                self._loop.add_reader(listening.fileno(), self._accept_from, listening)

    def _pause(self) -> None:
        if self._is_accepting:
            self._is_accepting = False
            for listening in self._sockets:
                self._loop.remove_reader(listening.fileno())

    def _accept_from(self, listening: socket.socket) -> None:
        for _ in range(self.bounds.accepted_of_turn):
            if not self._is_accepting:
                return
            if len(self._waiting) >= self.bounds.waiting_max and not self._make_room():
                self._pause()  # until one of them goes on, or has taken too long
                if self._room_timer is None:
                    wait_s = SHED_EVERY_S if self._stalling() else PATIENCE_S
                    self._room_timer = self._loop.call_later(wait_s, self._shed)
                return
            try:
                accepted, address = listening.accept()
            except (BlockingIOError, InterruptedError, ConnectionAbortedError):
                return
            except OSError as error:  # above all, there is no file left
                if self._seldom.permits(f"{error.strerror}"):
                    logger.error("accept_failed error=%s", error.strerror)
                self._pause()
                self._loop.call_later(_FAILED_PAUSE_S, self._accept_again)
                return
            accepted.setblocking(False)
            with contextlib.suppress(OSError):  # macOS refuses it for a client that has gone already
                accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            now = self._loop.time()
            waiting = _Waiting(accepted, str(address[0]), now, now)
            self._waiting[waiting] = None
            self._loop.add_reader(accepted.fileno(), self._look, waiting)
            if self._timer is None:
                self._timer = self._loop.call_later(WAIT_S, self._end_late)
        if self.bounds.rest_s:
            self._pause()
            self._rest_timer = self._loop.call_later(self.bounds.rest_s, self._end_rest)

    def _end_rest(self) -> None:
        self._rest_timer = None
        self._sockets.append(self._sockets.pop(0))  # else a flood at the first would keep the others waiting
        self._accept_again()

    def _accept_again(self) -> None:
        if self._sockets:
            self._accept()

    def _make_room(self) -> bool:
        """Drop connections whose clients keep this side waiting; return whether there were any."""
        waiting = [each for each in self._waiting if not each.is_queued]
        if not waiting:
            return False
        impatient_since = self._loop.time() - self.bounds.patience_s
        oldest = of_busiest_host(waiting)[: self.bounds.accepted_of_turn]
        silent = [each for each in oldest if each.since <= impatient_since and not _has_spoken(each)]
        for each in silent:
            self._drop(each)
        return bool(silent)

    def _stalling(self) -> set[str]:
        return {host for host, count in self._stalls.items() if count >= STALLS_MAX}

    def _shed(self) -> None:
        """Drop the oldest connections of addresses that stall (invariant 9), and try to accept again."""
        self._room_timer = None
        if len(self._waiting) >= self.bounds.waiting_max and (hosts := self._stalling()):
            theirs = (each for each in self._waiting if each.task is None and each.host in hosts)
            idle = (each for each in theirs if each.is_queued or not _has_spoken(each))
            for each in list(islice(idle, SHED_AT_ONCE)):
                if each.is_queued:
                    self._queues[each.host].remove(each)
                    if not self._queues[each.host]:
                        del self._queues[each.host]
                self._drop(each)
        self._accept_again()

    def _end_late(self) -> None:
        """Drop the connections that have taken too long."""
        self._timer = None
        now = self._loop.time()
        for waiting in [
            each for each in self._waiting if each.accepted_at + WAIT_S <= now and not each.is_queued
        ]:
            if not _has_spoken(waiting):
                self._drop(waiting)
        if self._waiting:
            oldest = min(each.accepted_at for each in self._waiting)
            self._timer = self._loop.call_later(max(PATIENCE_S, oldest + WAIT_S - now), self._end_late)

    def _drop(self, waiting: _Waiting) -> None:
        if waiting.task is not None:
            waiting.task.cancel()
        else:
            self._loop.remove_reader(waiting.socket.fileno())
            waiting.socket.close()
        self._leave(waiting)

    def _leave(self, waiting: _Waiting) -> None:
        """It keeps no place any more."""
        self._waiting.pop(waiting, None)
        self._accept_again()

    # Making connections

    def _look(self, waiting: _Waiting) -> None:
        """The client has begun to speak."""
        self._loop.remove_reader(waiting.socket.fileno())
        try:
            first = waiting.socket.recv(1, socket.MSG_PEEK)
        except (BlockingIOError, InterruptedError):
            self._loop.add_reader(waiting.socket.fileno(), self._look, waiting)
            return
        except OSError:
            first = b""
        if not first:  # it has gone
            waiting.socket.close()
            self._leave(waiting)
        elif first == _TLS_RECORD and self._certificate is not None:
            waiting.is_queued = True
            self._queues.setdefault(waiting.host, deque()).append(waiting)
            self._begin_soon()
        else:
            self._begin(waiting, is_encrypted=False)

    def _begin_soon(self) -> None:
        if self._queues and self._queue_handle is None:
            self._queue_handle = self._loop.call_soon(self._begin_some)

    def _begin_some(self) -> None:
        self._queue_handle = None
        if self._first_steps >= HANDSHAKES_OF_TURN:
            return  # until `_computed_first`
        for _ in range(HANDSHAKES_OF_TURN):
            later = self._greeted_later
            host = next((each for each in self._queues if later[each] < GREETED_LATER_MAX), None)
            if host is None:
                return  # until `_forget_greeting`
            queue = self._queues.pop(host)
            waiting = queue.popleft()
            if queue:
                self._queues[host] = queue  # as the last one
            if waiting in self._waiting and _has_gone(waiting.socket):
                waiting.socket.close()
                self._leave(waiting)
            elif waiting in self._waiting:
                waiting.is_greeted_later = True
                # One after the other is forgotten: else a flood would have all its handshakes at once.
                counts_for_s = PATIENCE_S * (1 + later[host] / GREETED_LATER_MAX)
                later[host] += 1
                self._loop.call_later(counts_for_s, self._miss_greeting, waiting)
                self._begin(waiting, is_encrypted=True)
        self._begin_soon()

    def _compute(self, waiting: _Waiting, step: Callable[[], _T]) -> asyncio.Future[_T]:
        if self._sockets:
            future = self._loop.run_in_executor(self._thread, step)
        else:  # closed in this turn: the thread has gone, and the connection is about to
            future = self._loop.create_future()
            future.cancel()
        if not waiting.is_computed:  # later steps do not count: who sends byte by byte would keep others out
            waiting.is_computed = True
            self._first_steps += 1
            future.add_done_callback(self._computed_first)
        return future

    def _computed_first(self, _: object) -> None:
        self._first_steps -= 1
        self._begin_soon()

    def _miss_greeting(self, waiting: _Waiting) -> None:
        if waiting.is_greeted_later:
            self._stalls[waiting.host] += 1
            self._loop.call_later(WAIT_S, _count_down, self._stalls, waiting.host)
            self._forget_greeting(waiting)

    def _forget_greeting(self, waiting: _Waiting) -> None:
        if waiting.is_greeted_later:
            waiting.is_greeted_later = False
            _count_down(self._greeted_later, waiting.host)
            self._begin_soon()

    def _begin(self, waiting: _Waiting, *, is_encrypted: bool) -> None:
        waiting.is_queued = True  # until its task runs
        waiting.task = task = self._loop.create_task(self._make(waiting, is_encrypted=is_encrypted))
        self._tasks[task] = waiting
        task.add_done_callback(self._ended)

    async def _make(self, waiting: _Waiting, *, is_encrypted: bool) -> None:
        """Hand the connection to a protocol, after the handshake if there is one."""
        try:
            if not is_encrypted or self._certificate is None:
                waiting.is_handed_on = True
                self._leave(waiting)
                await self._loop.connect_accepted_socket(self._factory, waiting.socket)
                return
            await self._certificate.make()
            protocol = self._factory()
            aside = partial(self._compute, waiting)
            transport = TlsTransport(protocol, self._certificate.to_accept(), aside=aside)
            waiting.is_handed_on, waiting.is_queued, waiting.since = True, False, self._loop.time()
            await self._loop.connect_accepted_socket(lambda: transport, waiting.socket)
            await transport.shake_hands()
            greeted: asyncio.Future[None] | None = getattr(protocol, "greeted", None)
            if greeted is None:
                self._forget_greeting(waiting)
            else:
                greeted.add_done_callback(lambda _: self._forget_greeting(waiting))
        except TlsError as error:
            if self._seldom.permits(str(error)):
                logger.error("tls_failed text=%r", str(error))
        except OSError as error:  # that of `ssl` as well
            logger.debug("handshake_failed peer=%s error=%s", waiting.host, error)

    def _ended(self, task: asyncio.Task[None]) -> None:
        waiting = self._tasks.pop(task)
        if not waiting.is_handed_on:  # else its transport closes the socket
            waiting.socket.close()
        self._leave(waiting)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._loop.call_exception_handler({"message": "a connection was not made", "exception": error})


def _count_down(counts: Counter[str], host: str) -> None:
    counts[host] -= 1
    if not counts[host]:
        del counts[host]


def _has_spoken(waiting: _Waiting) -> bool:
    """Whether the first byte of a client lies unread: then this side was slow, and will look at it soon."""
    if waiting.is_handed_on:
        return False
    try:
        return bool(waiting.socket.recv(1, socket.MSG_PEEK))
    except OSError:
        return False


def _has_gone(connection: socket.socket) -> bool:
    """Whether the other side has closed; False if the system does not tell."""
    if sys.platform != "linux":
        return False
    try:
        return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] != _ESTABLISHED
    except OSError:
        return True
