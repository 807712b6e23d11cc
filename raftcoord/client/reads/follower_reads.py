"""Follower reads, over a connection that is separate from the session's.

`read` sends requests that any replica may serve from possibly stale state, such as a subscriber's long poll.
`read_linearizable` sends linearizable reads. If the follower does not respond quickly, the caller falls back
to the leader.

Invariants:
  1. A read gets a response, or ends with None within bounded time. The caller may then retry. That time
     does not run out while a response to `read` keeps arriving, because a retry would take as long again.
  2. The client abandons a replica that has lost its leader, is unresponsive or has closed the connection. It
     tries all other replicas before it returns to that one.
  3. All reads share one connection attempt at a time, and one backoff between attempts.
  4. If an attempt finds no replica, the reads that waited for it end with `NO_REPLICA`. The caller can then
     send them to the leader, on the session's connection. They also end so while the attempt waits for a
     stalled token or certificate file.
  5. `read_linearizable` never waits for a connection. It waits at most `READ_TIMEOUT_S` for a response, and
     at most `SILENCE_TIMEOUT_S` if the follower sends no responses at all. Its own slow response is
     never awaited: the leader serves that read, and the useless rest would delay the responses to `read`.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from typing import Any, Final, TypeAlias

import msgspec

from raftcoord.client.addresses import KnownReplicas
from raftcoord.client.net.backoff import Backoff, ConnectTimeouts
from raftcoord.client.net.connection import ClientLink
from raftcoord.client.net.file_reader import STALL_S
from raftcoord.client.net.handshake import is_hello, permanent_rejection, try_handshake
from raftcoord.client.net.resolver import Endpoint, Resolver, take_current
from raftcoord.client.process.logs import get_logger
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import encode_frame
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.requests import LONG_POLL_S
from raftcoord.runtime import Runtime
from raftcoord.runtime.tasks import start_background

logger = get_logger(__name__)

LONG_POLL_TIMEOUT_S: Final = LONG_POLL_S + 1.0
READ_TIMEOUT_S: Final = 1.0  # for requests that never wait
SILENCE_TIMEOUT_S: Final = 0.25
DOWNLOAD_SILENCE_S: Final = 2.0  # allowed in the middle of an overdue response
NEWEST_MAX: Final = 1000  # linearizable reads in flight; further reads go to the leader
BUSY_PAUSE_S: Final = 0.1
IDLE_S: Final = 60.0  # an idle connection is closed after this time
LEADER_FALLBACK_S: Final = 30.0  # how long to use the leader before trying followers again

Response: TypeAlias = "tuple[int, Any]"  # code, payload
PendingRead: TypeAlias = "asyncio.Future[Response | None]"  # None means that the caller should retry
NO_REPLICA: Final[Response] = (int(Code.NOT_LEADER), None)
_NOT_LEADER: Final = int(Code.NOT_LEADER)  # hot path: enum member lookup is slow
_BUSY: Final = int(Code.BUSY)
# Codes with which a follower declines a read: it has no leader, or it cannot serve this read.
_UNAVAILABLE_CODES: Final = frozenset({Code.NOT_LEADER, Code.SHUTTING_DOWN})
_UNSUPPORTED_CODES: Final = frozenset({Code.UNKNOWN_OPERATION, Code.MALFORMED})
_FALLBACK_CODES: Final = frozenset({Code.WAITING, Code.READ_AGAIN, Code.BUSY, Code.DENIED})


def _resolve(future: PendingRead, response: Response | None) -> None:
    if not future.done():
        future.set_result(response)


class _Follower(msgspec.Struct, frozen=True, eq=False):
    """The replica that serves the reads, and the connection to it."""

    connection: ClientLink
    server: object  # the replica's name
    cluster: object
    since: float
    unsupported: set[type[Operation[Any]]] = msgspec.field(default_factory=set)  # reads that it cannot serve


class FollowerReads:
    """The follower reads of one client. Bound to one event loop.

    Args:
        leader: returns the name of the replica where the session is attached. That replica is used only if no
            other one is available.
    """

    def __init__(
        self,
        replicas: KnownReplicas,
        resolver: Resolver,
        token: TokenSource,
        client_name: str,
        runtime: Runtime,
        leader: Callable[[], object],
    ) -> None:
        self._replicas = replicas
        self._resolver = resolver
        self._token = token
        self._client_name = client_name
        self._timeouts = ConnectTimeouts()
        self._runtime = runtime
        self._leader = leader
        self._backoff = Backoff(runtime.rng)
        self._needs_backoff = False  # set until the replica from the last attempt has served a read
        self._attempt: asyncio.Task[None] | None = None
        self._stall_timer: asyncio.TimerHandle | None = None  # armed during an attempt that reads files
        self._follower: _Follower | None = None
        self._failed_addresses: dict[str, None] = {}  # abandoned since the last successful read
        self._rejection: Response | None = None  # set if the cluster permanently rejects the client
        self._unsent: list[tuple[PendingRead, list[Any]]] = []  # requests that wait for `_attempt`
        self._pending: dict[int, tuple[PendingRead, float]] = {}  # with their deadlines, in loop time
        # One timer for all of `_pending`. It fires no later than the earliest deadline.
        self._timeout_timer: asyncio.TimerHandle | None = None
        self._timeout_at = math.inf
        self._paused: dict[PendingRead, asyncio.TimerHandle] = {}  # refused with BUSY, and about to end
        self._last_id = 0
        self._pending_linearizable: dict[int, tuple[PendingRead, float]] = {}  # with their send times
        self._last_linearizable_id = 0
        self._last_response_at = 0.0  # loop time of the last response to a linearizable read
        self._is_downloading = False  # whether a response to `read` has held up linearizable reads
        # armed while linearizable reads are pending, and shortly after
        self._silence_timer: asyncio.TimerHandle | None = None
        self._idle_timer: asyncio.TimerHandle | None = None
        self._idle_at = 0.0  # loop time at which an unused connection is closed
        self.problem = "no connection attempt yet"

    def __repr__(self) -> str:
        return f"<FollowerReads pending={len(self._pending)} {self._follower!r} problem={self.problem!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no read is in flight or waiting for a connection."""
        return not (self._pending or self._paused or self._pending_linearizable or self._attempt)

    def read(self, request: str, *arguments: Any) -> PendingRead:
        """Start a request that any replica may serve (invariant 1). The caller may cancel the future."""
        loop = asyncio.get_running_loop()
        future: PendingRead = loop.create_future()
        if (follower := self._ensure_connection()) is None:
            self._unsent.append((future, [request, *arguments]))
        else:
            self._send_request(loop, follower, future, [request, *arguments])
        return future

    def close(self) -> list[asyncio.Task[Any]]:
        """Close the connection and end all reads with None. Return the cancelled tasks."""
        for timer in (self._silence_timer, self._timeout_timer, self._idle_timer, *self._paused.values()):
            if timer is not None:
                timer.cancel()
        for future in [*self._paused]:
            self._end_pause(future)
        self._disconnect()
        if self._attempt is None:
            return []
        self._attempt.cancel()
        return [self._attempt]

    def avoid_leader(self, address: str) -> None:
        """Stop waiting for the session's leader at endpoint `address`, which has been replaced."""
        self._failed_addresses[address] = None
        self._timeouts.note_lost(address)
        if self._follower is not None and self._follower.server == self._leader():
            self._abandon_follower(self._follower, "the replica was replaced as the leader")
        if self._attempt is not None:  # it may be connecting to that leader
            self._attempt.cancel()

    def _mark_used(self) -> None:
        """Restart the idle period, without rescheduling its timer."""
        loop = asyncio.get_running_loop()
        self._idle_at = loop.time() + IDLE_S
        if self._idle_timer is None:
            self._idle_timer = loop.call_at(self._idle_at, self._on_idle_timer, self._idle_at)

    def _on_idle_timer(self, due_at: float) -> None:
        self._idle_timer = None
        if self._idle_at > due_at:
            loop = asyncio.get_running_loop()
            self._idle_timer = loop.call_at(self._idle_at, self._on_idle_timer, self._idle_at)
        elif not (self._pending or self._silence_timer):
            self._disconnect()

    async def read_linearizable(self, session: int, operation: Operation[Any]) -> Response | None:
        """Send a linearizable read to a follower. Return None if the caller must ask the leader instead.

        Args:
            session: the client's session id, with which the follower checks that it is in the same cluster.
        """
        follower = self._follower
        if follower is None or self._should_replace(follower):
            if self._replicas.has_followers:
                self._ensure_connection()
            return None
        if (
            follower.server == self._leader()
            or type(operation) in follower.unsupported
            or len(self._pending_linearizable) >= NEWEST_MAX
            or not follower.connection.writable
            or self._is_downloading
        ):
            return None
        loop = asyncio.get_running_loop()
        self._last_linearizable_id += 1
        request_id = self._last_linearizable_id
        future: PendingRead = loop.create_future()
        self._pending_linearizable[request_id] = future, loop.time()
        if self._silence_timer is None:
            self._silence_timer = loop.call_later(SILENCE_TIMEOUT_S, self._on_silence_timer)
        frame = encode_frame([request_id, session, operation])
        follower.connection.send(frame, cork=len(self._pending_linearizable) > 1)
        try:
            response = await future
        finally:
            del self._pending_linearizable[request_id]
        if response is None:
            return None
        self._last_response_at = loop.time()
        return self._check_response(follower, type(operation), response)

    def _check_response(
        self, follower: _Follower, operation: type[Operation[Any]], response: Response
    ) -> Response | None:
        """Return a follower's response if it is the result of the read, or None to fall back to the
        leader.
        """
        code, _ = response
        if code in _UNAVAILABLE_CODES:
            self._abandon_follower(follower, "the replica cannot serve reads now")
        elif code in _UNSUPPORTED_CODES:
            follower.unsupported.add(operation)
        elif code not in _FALLBACK_CODES:
            if self._needs_backoff:
                self._record_success()
            return response
        return None

    def _on_silence_timer(self) -> None:
        """Abandon a follower that misses the timeouts of invariant 5, which ends all its pending reads.

        A busy follower that still responds gets more time: if all clients abandoned it, the load would only
        move to the leader. Reads that wait behind a download move to the leader without aborting it.
        """
        loop, self._silence_timer = asyncio.get_running_loop(), None
        if not self._pending_linearizable:
            self._mark_used()
            return
        _, oldest_at = next(iter(self._pending_linearizable.values()))
        due_at = min(max(oldest_at, self._last_response_at) + SILENCE_TIMEOUT_S, oldest_at + READ_TIMEOUT_S)
        left_s = due_at - loop.time()
        if left_s <= 0 and self._follower is not None:
            # `_on_timeout_timer` watches the download.
            if self._pending and self._follower.connection.is_mid_control_response:
                self._is_downloading = True
                for future, _ in self._pending_linearizable.values():
                    _resolve(future, None)
            else:
                self._abandon_follower(self._follower, "the replica is unresponsive")
        self._silence_timer = loop.call_later(
            left_s if left_s > 0 else SILENCE_TIMEOUT_S, self._on_silence_timer
        )

    def _send_request(
        self, loop: asyncio.AbstractEventLoop, follower: _Follower, future: PendingRead, request: list[Any]
    ) -> None:
        self._last_id -= 1
        frame = encode_frame([self._last_id, *request])
        deadline = loop.time() + (LONG_POLL_TIMEOUT_S if request[0] == "follow" else READ_TIMEOUT_S)
        self._pending[self._last_id] = future, deadline
        if deadline < self._timeout_at:
            self._arm_timeout_timer(deadline)
        follower.connection.send(frame, cork=len(self._pending) > 1)

    def _arm_timeout_timer(self, deadline: float) -> None:
        if self._timeout_timer is not None:
            self._timeout_timer.cancel()
        self._timeout_at = deadline
        self._timeout_timer = asyncio.get_running_loop().call_at(deadline, self._on_timeout_timer)

    def _on_timeout_timer(self) -> None:
        """Abandon a follower that has missed a deadline, which ends all its pending reads."""
        due_at, self._timeout_at, self._timeout_timer = self._timeout_at, math.inf, None
        if not self._pending:
            return
        if (deadline := min(deadline for _, deadline in self._pending.values())) > due_at:
            self._arm_timeout_timer(deadline)
        elif self._follower is not None:
            connection = self._follower.connection
            if connection.is_mid_control_response and connection.has_received:
                connection.has_received = False
                self._postpone_deadlines(asyncio.get_running_loop().time() + DOWNLOAD_SILENCE_S)
            else:
                self._abandon_follower(self._follower, "the replica is unresponsive")

    def _postpone_deadlines(self, until: float) -> None:
        """Give all reads time until `until`, because their responses may be queued behind the download."""
        self._pending = {key: (future, max(at, until)) for key, (future, at) in self._pending.items()}
        self._arm_timeout_timer(until)

    def _finish_read(self, follower: _Follower, future: PendingRead, response: Response) -> None:
        if response[0] == _NOT_LEADER:
            _resolve(future, None)
            self._abandon_follower(
                follower, "the replica has lost contact with the leader, or lags far behind"
            )
        elif response[0] == _BUSY:
            pause_s = BUSY_PAUSE_S * (0.5 + self._runtime.rng.random())
            self._paused[future] = asyncio.get_running_loop().call_later(pause_s, self._end_pause, future)
        else:
            if self._needs_backoff:
                self._record_success()
            _resolve(future, response)

    def _end_pause(self, future: PendingRead) -> None:
        del self._paused[future]
        _resolve(future, None)

    def _record_success(self) -> None:
        """Reset the backoff after a successful read, so that the next failover needs no delay."""
        self._failed_addresses.clear()
        self._needs_backoff = False
        self._backoff.reset()

    # Connection

    def _ensure_connection(self) -> _Follower | None:
        """Return the follower if its connection is usable. Otherwise start or join a connection attempt."""
        follower = self._follower
        if follower is not None and self._should_replace(follower):
            logger.info("follower_not_used address=%s", follower.connection.address)
            self._disconnect()
        if self._follower is None and self._attempt is None:
            self._attempt = start_background(self._connect_with_backoff())
            self._attempt.add_done_callback(self._on_attempt_done)
            if self._token.has_files:
                self._watch_files()
        return self._follower

    def _watch_files(self) -> None:
        """End the waiting reads while a file stalls (invariant 4). The attempt goes on."""
        self._stall_timer = asyncio.get_running_loop().call_later(STALL_S, self._watch_files)
        if self._token.stall:
            unsent, self._unsent = self._unsent, []
            for future, _ in unsent:
                _resolve(future, NO_REPLICA)

    def _on_attempt_done(self, attempt: asyncio.Task[None]) -> None:
        """Send the reads that waited for a connection, or end them (invariant 4)."""
        if self._stall_timer is not None:
            self._stall_timer.cancel()
        unsent, self._unsent, self._attempt = self._unsent, [], None
        for future, request in unsent:
            if self._follower is None:
                _resolve(future, None if attempt.cancelled() else self._rejection or NO_REPLICA)
            elif not future.done():
                try:
                    self._send_request(attempt.get_loop(), self._follower, future, request)
                except Exception as error:  # an argument cannot be encoded: fail only this read
                    future.set_exception(error)

    def _should_replace(self, follower: _Follower) -> bool:
        """Whether to reconnect: the replica is in another cluster, or is the leader and was used long
        enough.
        """
        cluster = self._replicas.cluster
        if follower.cluster != cluster and "" not in (follower.cluster, cluster):
            return True
        leads = follower.server == self._leader() and self._replicas.has_followers
        return leads and self._runtime.clock.now() - follower.since > LEADER_FALLBACK_S

    async def _connect_with_backoff(self) -> None:
        """Try each endpoint once, in random order. Abandoned endpoints come last, even after the leader."""
        if self._needs_backoff:
            await asyncio.tasks.sleep(self._backoff.next_s())
        self._needs_backoff = True
        self._rejection = None
        await self._try_endpoints()

    async def _try_endpoints(self) -> None:
        rng, failed = self._runtime.rng, self._failed_addresses
        leader: _Follower | None = None
        if not self._replicas.is_confirmed and (unusable := await self._token.load_rejection()):
            self.problem = unusable[1]
            self._rejection = unusable
            return
        rejections: list[tuple[int | None, str]] = []  # code and description
        order = sorted(
            await self._resolver.resolve(self._replicas.all),
            key=lambda endpoint: (
                endpoint.name in failed,
                self._timeouts.penalty(endpoint.name),
                rng.random(),
            ),
        )
        try:
            for endpoint in take_current(deque(order)):
                if leader is not None and endpoint.name in failed:
                    break
                outcome = await self._try_endpoint(endpoint)
                if not isinstance(outcome, _Follower):
                    rejections.append((outcome, self.problem))
                elif outcome.server != self._leader():
                    self._adopt(outcome)
                    return
                elif leader is None:
                    leader = outcome
                else:  # the leader again, at another address
                    outcome.connection.close()
            if leader is not None:
                self._adopt(leader)
            elif (code := permanent_rejection([code for code, _ in rejections])) is not None:
                self.problem = dict(rejections)[code]
                self._rejection = code, self.problem
        finally:
            if leader is not None and leader is not self._follower:
                leader.connection.close()

    async def _try_endpoint(self, endpoint: Endpoint) -> _Follower | int | None:
        """Connect to `endpoint`. Return the replica, its rejection code, or None without a valid response."""
        if self._replicas.is_foreign(endpoint.port):
            return None
        options = {"name": self._client_name}
        if self._replicas.cluster:
            options["cluster"] = self._replicas.cluster
        response = await try_handshake(
            self._timeouts, self._runtime, endpoint, "observer", options, self._token
        )
        if isinstance(response, str):
            self.problem = f"{endpoint}: {response}"
            return None
        connection, message, _ = response
        _, _, code, payload = message if is_hello(message) else (None, None, None, None)
        if code == Code.OK and isinstance(payload, dict) and connection.is_open:
            server, cluster = payload.get("server"), payload.get("cluster", "")
            return _Follower(connection, server, cluster, self._runtime.clock.now())
        connection.close()
        if type(code) is int and code != Code.OK:
            self.problem = f"{endpoint}: {payload!r:.200} (code {code})"
            return code
        self.problem = f"{endpoint}: connection closed, or invalid handshake response"
        return None

    def _adopt(self, follower: _Follower) -> None:
        connection = follower.connection
        if not connection.is_open:
            return
        self._follower, self._is_downloading = follower, False
        connection.on_message = self._on_message
        connection.on_closed = lambda: self._on_closed(follower)
        logger.info("follower_connected address=%s", connection.address)

    def _abandon_follower(self, follower: _Follower, reason: str) -> None:
        """Disconnect from `follower`, and try other replicas first on the next attempt."""
        if follower is self._follower:
            self.problem = f"{follower.connection.address}: {reason}"
            logger.info("follower_left address=%s reason=%s", follower.connection.address, reason)
            self._failed_addresses[follower.connection.address] = None
            self._disconnect()

    def _disconnect(self) -> None:
        """Close the connection. Its pending reads end with None, and their callers retry."""
        follower, self._follower = self._follower, None
        if follower is not None:
            follower.connection.close()

    def _on_closed(self, follower: _Follower) -> None:
        if follower is self._follower:  # the replica closed it, or crashed
            self._follower = None
            self.problem = f"{follower.connection.address}: connection lost"
            self._failed_addresses[follower.connection.address] = None
        pending, self._pending = self._pending, {}
        for future, _ in (*pending.values(), *self._pending_linearizable.values()):
            _resolve(future, None)

    def _on_message(self, message: Any) -> None:
        follower = self._follower
        if follower is None:
            return
        if type(message) is not tuple:
            self._abandon_follower(follower, "the replica sent a message that is not a response")
            return
        request_id, code, payload = message
        if request_id in self._pending_linearizable:
            _resolve(self._pending_linearizable[request_id][0], (code, payload))
        elif request_id in self._pending:
            self._is_downloading = False
            self._finish_read(follower, self._pending.pop(request_id)[0], (code, payload))
            if not self._pending:
                self._mark_used()
