"""One client within one process and event loop: its session, its connection, and its calls, put together.

Invariants:
  1. At most one connection is attached at a time, under the session that is current at that moment.
  2. A session counts as lost once its time to live has run out on the client's clock, whatever replicas
     answer later: from then on they may grant its locks to other clients.
  3. Every change of state is reported once and in order. `LOST` comes after the loss of the session's locks.
  4. After `close`, also after a cancelled one, nothing renews the session.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
from collections.abc import Callable
from typing import Any, Final

from raftcoord.client import forking
from raftcoord.client.addresses import KnownReplicas
from raftcoord.client.background import BackgroundTasks
from raftcoord.client.follower_reads import FollowerReads
from raftcoord.client.logs import get_logger
from raftcoord.client.net.backoff import Backoff
from raftcoord.client.net.resolver import Resolver
from raftcoord.client.net.standby import StandbyConnections
from raftcoord.client.ownership import Owner
from raftcoord.client.session.dispatcher import Dispatcher
from raftcoord.client.session.keepalive import Heartbeat
from raftcoord.client.session.leader_discovery import LeaderDiscovery, Welcome
from raftcoord.client.session.state import ClientSession
from raftcoord.client.states import ClientState
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.errors import ClientClosed, Code, NotConnected, RaftcoordError, SessionLost
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.sessions import NONCE_BYTES
from raftcoord.runtime import Runtime, busy_parts

logger = get_logger(__name__)

CLOSE_TIMEOUT_S: Final = 1.0
LIFETIME_MIN_S: Final = 0.1  # a connection that is shorter counts as a failed attempt
_TIMER_SLACK_S: Final = 0.001  # timers of some loops fire up to a millisecond early
_EXPIRY_CHECK_INTERVAL_S: Final = 1.0  # whether the session has expired
_STALL_TTL_FRACTION: Final = (
    0.3  # of the time to live: if that look is so late, the event loop has stood still
)
_NOT_RENEWED: Final = "no replica renewed it within its time to live"
_FOLLOWER_READ_TIMEOUT_MIN_S: Final = (
    2.0  # with a shorter timeout, a read has no time to ask a follower first
)
WARN_AFTER_S: Final = 5.0  # how long a search may take before the log says why
WARN_EVERY_S: Final = 60.0
_RESTART_AFTER_S: Final = 0.1  # a new task would be reported if the loop were closed at once
# These answers are about the session or the replica, whichever call they answer.
_CONNECTION_LEVEL_CODES: Final = frozenset({Code.NOT_LEADER, Code.SHUTTING_DOWN, Code.SESSION_LOST})


class Core:
    """A client within one process and event loop, from its first use to its end.

    Args:
        replicas: the known addresses. This adds what replicas tell.
        token: finds what to prove to the replicas.
        name: free text that the replicas show.
        ttl_s: time to live of its sessions, in seconds.
        timeout_s: bound on calls that do not wait, in seconds.
        on_state: called on every change of state.

    Attributes:
        cluster_version: that of the cluster; None until a replica told it.
        background: tasks of objects, which end with the client.
    """

    def __init__(
        self,
        replicas: KnownReplicas,
        token: TokenSource,
        *,
        name: str,
        ttl_s: float,
        timeout_s: float,
        runtime: Runtime,
        on_state: Callable[[ClientState], None],
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.thread = threading.get_ident()
        self.generation = forking.generation
        self.background = BackgroundTasks()
        self.state = ClientState.NEW
        self.is_closing = False
        self.cluster_version: int | None = None
        self._ttl_s = ttl_s
        self._runtime = runtime
        self._on_state = on_state
        self._replicas = replicas
        self._resolver = Resolver(runtime.network)
        self._leader_name: object = None  # the name of the replica that attached the session last
        self._standby = StandbyConnections(
            self._replicas,
            self._resolver,
            token,
            runtime,
            lambda: (self._leader_name, self.cluster_version or 1),
        )
        self._discovery = LeaderDiscovery(self._replicas, self._resolver, token, name, runtime, self._standby)
        self._connection_task: asyncio.Task[None] | None = None
        self._next_start: asyncio.TimerHandle | None = None
        self._detached = asyncio.Event()
        self._heartbeat: Heartbeat | None = None
        self._session_timer: asyncio.TimerHandle | None = None
        self._checked_at = self._next_check_at = 0.0  # when that timer has run last, and when it runs next
        self._on_lost: dict[object, tuple[Callable[[], None], Owner | None]] = {}
        self._attach_waiters: list[asyncio.Future[None]] = []
        self._closing_task: asyncio.Task[None] | None = None  # an event loop keeps no task alive
        self.dispatcher = Dispatcher(
            self._new_session(), timeout_s, runtime, self.start, self.timeout_reason, self._end_if_expired
        )
        self.follower_reads = FollowerReads(
            self._replicas, self._resolver, token, runtime, lambda: self._leader_name
        )

    def __repr__(self) -> str:
        return f"<Core {self.state.value} {self._discovery!r} {self.dispatcher!r}>"

    def _new_session(self) -> ClientSession:
        return ClientSession(self._runtime.rng.token(NONCE_BYTES), self._ttl_s)

    @property
    def session(self) -> ClientSession:
        """The present session."""
        return self.dispatcher.session

    async def read(self, operation: Operation[Any], timeout_s: float | None) -> tuple[int, Any]:
        """Make a read at a follower, if that answers soon, else at the leader; as `Dispatcher.request`."""
        if (
            self.session.id
            and not self.is_closing
            and (timeout_s is None or timeout_s >= _FOLLOWER_READ_TIMEOUT_MIN_S)
        ):
            started_at = self.loop.time()
            response = await self.follower_reads.read_linearizable(self.session.id, operation)
            if response is not None:
                return response
            if timeout_s is not None:
                timeout_s -= self.loop.time() - started_at
        return await self.dispatcher.request(operation, timeout_s)

    @property
    def is_inherited(self) -> bool:
        """Whether this belongs to a parent process: nothing of it may be used, closed or freed here."""
        return self.generation != forking.generation

    def at_work(self) -> list[object]:
        """Return the parts that are not at rest, the calls that wait for a session, and what is held."""
        return [
            *self._on_lost,
            *self._attach_waiters,
            *busy_parts(self.dispatcher, self.follower_reads, self._resolver, self.background),
        ]

    def start(self) -> None:
        """Keep a connection from now on; does nothing if already started."""
        if self._connection_task is None and not self.is_closing:
            self._connection_task = self.loop.create_task(self._stay_attached(), name="raftcoord-link")
            self._connection_task.add_done_callback(self._on_connection_task_done)

    def _on_connection_task_done(self, link: asyncio.Task[None]) -> None:
        """Somebody has cancelled all tasks of the loop: continue, unless the loop ends now."""
        if not self.is_closing:
            self._connection_task = None
            self._next_start = self.loop.call_later(_RESTART_AFTER_S, self.start)

    async def connect(self, timeout_s: float) -> None:
        """Return once a session is attached.

        Raises:
            NotConnected: that took longer than the timeout (seconds).
            RaftcoordError: every replica permanently refuses this client, or the client was closed.
        """
        self.start()
        if self.state is ClientState.CONNECTED:
            return
        waiter: asyncio.Future[None] = self.loop.create_future()
        self._attach_waiters.append(waiter)
        try:
            async with asyncio.timeout(timeout_s):
                await waiter
        except TimeoutError:
            if not waiter.cancelled():
                raise  # all replicas refuse this client, and the error says why
            raise NotConnected(
                f"not connected within {timeout_s:g} s: {self.timeout_reason(was_sent=False)}"
            ) from None
        finally:
            if waiter in self._attach_waiters:
                self._attach_waiters.remove(waiter)

    async def close(self) -> None:
        """End the session, if a replica can be reached within a second, and close the connection."""
        self.is_closing = True
        self._wake_attach_waiters(ClientClosed("the client was closed"))
        deadline = self.loop.time() + CLOSE_TIMEOUT_S
        try:
            if not self.session.id:  # one that is being opened would live on without its client
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(deadline):
                        await self._discovery.no_hello_in_flight.wait()
            await self.dispatcher.close(deadline - self.loop.time())
        finally:
            self._end_session("the client was closed", SessionLost("the client was closed"))
            tasks = [
                *self.background.cancel(),
                *self.follower_reads.close(),
                *self._standby.close(),
                *self._resolver.close(),
            ]
            if self._next_start is not None:
                self._next_start.cancel()
            if self._connection_task is not None:
                self._connection_task.cancel()
                tasks.append(self._connection_task)
            if self.dispatcher.connection is not None:
                self.dispatcher.connection.finish()
        # Not in `finally`: a coroutine that is thrown away with its loop must end without another `await`.
        await asyncio.gather(*tasks, return_exceptions=True)

    async def close_from_other_loop(self) -> None:
        """Close from another event loop. If the client's own loop is paused, the client closes later."""
        closed: concurrent.futures.Future[None] = concurrent.futures.Future()

        def start_closing() -> None:
            self._closing_task = self.loop.create_task(self.close())
            self._closing_task.add_done_callback(lambda task: closed.set_result(None))

        try:
            self.loop.call_soon_threadsafe(start_closing)
        except RuntimeError:
            return  # the loop is closed: nothing of this client runs any more
        if self.loop.is_running():
            await asyncio.wait({asyncio.wrap_future(closed)}, timeout=2 * CLOSE_TIMEOUT_S)

    def timeout_reason(self, *, was_sent: bool) -> str:
        """Return in one line why a call has no answer, and what to do."""
        if self.state is ClientState.CONNECTED:
            if not was_sent:
                return "too many calls were waiting to be sent"
            return (
                f"the replica {self._leader_name!r:.100} leads, or did so; see whether it reaches the others"
            )
        seeds = ",".join(self._replicas.seeds)
        problem, advice = self._discovery.last_problem, self._discovery.advice
        return f"no replica of {seeds} accepted the session ({problem}). {advice}"

    # The session

    def is_alive(self, session: ClientSession) -> bool:
        """Whether a session is certainly not expired, by the clock: timers may be late.

        Safe from any thread.
        """
        return not self.is_inherited and session.is_alive(self._runtime.clock.now())

    def call_when_lost(self, key: object, function: Callable[[], None], owner: Owner | None = None) -> None:
        """Call a function when the present session is lost, unless `forget` comes first.

        Args:
            loser: who loses something then.
        """
        self._on_lost[key] = function, owner

    def forget(self, key: object) -> None:
        self._on_lost.pop(key, None)

    def on_session_lost(self, session: ClientSession, reason: str) -> None:
        """Replace a session: its calls fail, its locks are lost, and a new one is opened."""
        if session is not self.session or session.lost:
            return
        reason = self._stall_reason() or reason
        if not self.is_closing:  # else the user ended it
            logger.warning("session_lost session=%d reason=%s", session.id, reason)
        self._end_session(reason, SessionLost(f"session {session.id} has ended: {reason}"))

    def loss_reason(self, session: ClientSession) -> str:
        """Return in one line why a session is lost, or is about to be. Safe from any thread."""
        if self.is_inherited:
            return "it belongs to the process that has forked this one"
        return session.loss_reason or self._stall_reason() or _NOT_RENEWED

    def _stall_reason(self) -> str:
        """Return what has kept the event loop from running, if that is late by a good part of a session."""
        now = self._runtime.clock.now()
        if not self._next_check_at or now - self._next_check_at < _STALL_TTL_FRACTION * self.session.ttl_s:
            return ""
        return (
            f"the event loop did not run for {now - self._checked_at:.1f} s, and the session lives for "
            f"{self.session.ttl_s:g} s: a call has blocked it, or the program was suspended. In asyncio, "
            "make such calls with `await asyncio.to_thread(function)`"
        )

    def _end_session(self, reason: str, error: SessionLost) -> None:
        self.session.lost, self.session.loss_reason = True, reason
        if self._session_timer is not None:
            self._session_timer.cancel()
            self._session_timer = None
        self._next_check_at = 0.0
        holders = {owner for _, owner in self._on_lost.values() if owner is not None}
        self.dispatcher.replace_session(self._new_session(), error, holders)
        if not self.is_closing:
            # Before any function of the user: a call that it starts at once belongs to the new session, and
            # this connection still belongs to the old one.
            self.disconnect("the session is lost")
        on_lost, self._on_lost = self._on_lost, {}
        for function, _ in on_lost.values():
            function()
        self._set_state(ClientState.LOST)

    def _watch_session(self) -> None:
        """Arm the timer that ends the session on this side; renewals only move its target.

        It looks every second: timers stand still while the machine is suspended.
        """
        remaining_s = self.session.expires_at - self._runtime.clock.now()
        delay_s = min(max(0.0, remaining_s), _EXPIRY_CHECK_INTERVAL_S) + _TIMER_SLACK_S
        self._checked_at = self._runtime.clock.now()
        self._next_check_at = self._checked_at + delay_s
        self._session_timer = self.loop.call_later(delay_s, self._on_session_timer)

    def _on_session_timer(self) -> None:
        self._end_if_expired()
        if self.session.id:
            self._watch_session()

    def _end_if_expired(self) -> None:
        """End the session if its time to live is over, also before its timer notices that."""
        if self.session.id and not self.is_alive(self.session):
            self.on_session_lost(self.session, _NOT_RENEWED)

    # The connection

    async def _stay_attached(self) -> None:
        """Attach the session, again after each loss of the connection, until this task is cancelled."""
        clock, backoff = self._runtime.clock, Backoff(self._runtime.rng)
        since, warn_after_s = clock.now(), WARN_AFTER_S
        while True:
            try:
                is_attached = self.dispatcher.connection is not None or await self._find_and_attach()
            except Exception as error:  # a client that stopped searching would hang for ever
                logger.exception("attach_failed")
                self._discovery.last_problem = f"{type(error).__name__}: {error}"
                is_attached = False
            if is_attached:
                attached_at = clock.now()
                await self._detached.wait()
                since, warn_after_s = clock.now(), WARN_AFTER_S
                if clock.now() - attached_at > LIFETIME_MIN_S:
                    backoff.reset()
                    continue
            elif clock.now() - since >= warn_after_s:
                warn_after_s += WARN_EVERY_S
                reason = self.timeout_reason(was_sent=False)
                logger.warning("no_leader_reached for_s=%.0f text=%r", clock.now() - since, reason)
            await asyncio.sleep(backoff.next_s())

    async def _find_and_attach(self) -> bool:
        """Have the leader attach the session, or a new one if it is lost; return whether that succeeded."""
        while True:
            session = self.session
            outcome = await self._discovery.find(session)
            self._end_if_expired()  # a new leader may still know it
            if session is not self.session:  # its time to live ran out meanwhile
                if isinstance(outcome, Welcome):
                    outcome.connection.close()
            elif isinstance(outcome, Welcome):
                self._attach(outcome, session)
                return True
            elif isinstance(outcome, SessionLost):
                self.on_session_lost(session, str(outcome))
            else:
                if outcome is not None:
                    self.dispatcher.fail_unsent(outcome)
                    self._wake_attach_waiters(outcome)
                return False

    def _attach(self, welcome: Welcome, session: ClientSession) -> None:
        connection = welcome.connection
        session.id, session.ttl_s = welcome.session_id, welcome.ttl_s
        session.renew(welcome.sent_at, self._runtime.clock.now())
        self._leader_name, self.cluster_version = welcome.server, welcome.version
        self._detached.clear()
        connection.on_closed = self._on_closed
        connection.on_message = self._on_message
        logger.info("connection_attached address=%s session=%d", connection.address, session.id)
        self._heartbeat = Heartbeat(connection, session, self._runtime.clock, self.disconnect)
        if self._session_timer is None:
            self._watch_session()
        if connection.proof is not None:
            self._standby.start(connection.address)
        self._set_state(ClientState.CONNECTED)
        self.dispatcher.attach(connection)
        self._wake_attach_waiters(None)

    def disconnect(self, reason: str, hint: Any = None) -> None:
        """Close the connection and search for the leader again, at `hint` first."""
        connection = self.dispatcher.connection
        if connection is not None:
            logger.info("connection_left address=%s reason=%s hint=%s", connection.address, reason, hint)
            self._discovery.note_disconnect(connection.address, reason, hint)
            connection.close()

    def _on_closed(self) -> None:
        connection = self.dispatcher.connection
        assert connection is not None
        assert self._heartbeat is not None
        logger.info("connection_lost address=%s", connection.address)
        self._discovery.note_lost(connection.address)
        self._heartbeat.stop()
        self._heartbeat = None
        self._standby.pause()
        self._detached.set()
        self.dispatcher.detach()
        if self.state is ClientState.CONNECTED and self.session.id:  # else the session has just ended
            self._set_state(ClientState.SUSPENDED)

    def _on_message(self, message: Any) -> None:
        if type(message) is not tuple:
            self.disconnect("it sent a message that is not an answer")
            return
        sequence, code, payload = message
        if code in _CONNECTION_LEVEL_CODES:
            if code == Code.SESSION_LOST:
                self.on_session_lost(self.session, "the replicas ended it")
            else:
                self.disconnect("it is not the leader any more", payload)
        elif sequence > 0:
            self.dispatcher.on_response(sequence, code, payload)
        elif not sequence:  # news that no call asked for; a later release may have others
            version = payload.get("version") if type(payload) is dict else None
            self.cluster_version = version if type(version) is int else self.cluster_version
        elif self._heartbeat is not None:
            self._heartbeat.on_response(sequence, code)
            self._replicas.update_advertised(payload)

    def _wake_attach_waiters(self, error: RaftcoordError | None) -> None:
        waiters, self._attach_waiters = self._attach_waiters, []
        for waiter in waiters:
            if waiter.done():
                continue
            if error is None:
                waiter.set_result(None)
            else:
                waiter.set_exception(error)

    def _set_state(self, state: ClientState) -> None:
        if state is not self.state:
            logger.info(
                "client_state from=%s to=%s session=%d", self.state.value, state.value, self.session.id
            )
            self.state = state
            self._on_state(state)
