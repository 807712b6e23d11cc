"""Reads that a follower answers, over a connection of their own.

`read` makes requests that any replica may answer, such as those of subscribers: what they see may be old.
`read_newest` makes linearizable reads, if a follower answers them soon; else the caller asks the leader.

Invariants:
  1. A read is answered, or ends with None within bounded time: the caller may then try again.
  2. If a replica has lost its leader, is silent or has closed the connection, the client leaves it. It tries
     all others before it tries that replica again.
  3. However many reads there are, there is one attempt to connect at a time, and one pause between attempts.
  4. If an attempt finds no replica, the reads that waited for it end with `NOBODY`: the leader, at which the
     session is attached, can answer them.
  5. `read_newest` never waits for a connection. It waits for an answer for at most `LOOK_LIMIT_S`, and for
     `NEWEST_LIMIT_S` if the follower answers nothing at all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, Final, TypeAlias

import msgspec

from raftcoord.client.addresses import KnownReplicas
from raftcoord.client.logs import get_logger
from raftcoord.client.net.backoff import Backoff, TryLimits
from raftcoord.client.net.connection import ClientLink
from raftcoord.client.net.handshake import final_refusal, is_hello, try_hello
from raftcoord.client.net.resolver import HostNames, Place
from raftcoord.client.token_source import TokenSource
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import encode_frame
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.requests import FOLLOW_HOLD_S
from raftcoord.runtime import Runtime

logger = get_logger(__name__)

ANSWER_LIMIT_S: Final = FOLLOW_HOLD_S + 1.0
LOOK_LIMIT_S: Final = 1.0  # for requests that never wait
NEWEST_LIMIT_S: Final = 0.25
NEWEST_MAX: Final = 1000  # reads that are open; the leader answers further ones
BUSY_PAUSE_S: Final = 0.1
IDLE_S: Final = 60.0  # after so long without a read the connection is closed
STAY_S: Final = 30.0  # how long to use the leader before followers are tried again

Answer: TypeAlias = "tuple[int, Any]"  # code, payload
NOBODY: Final[Answer] = (int(Code.NOT_LEADER), None)
# A follower sends these instead of an answer: it has no leader, or this read is not for followers.
_CANNOT: Final = frozenset({Code.NOT_LEADER, Code.SHUTTING_DOWN})
_NEVER: Final = frozenset({Code.UNKNOWN_OPERATION, Code.MALFORMED})
_NOT_NOW: Final = frozenset({Code.WAITING, Code.READ_AGAIN, Code.BUSY, Code.DENIED})


class _Follower(msgspec.Struct, frozen=True, eq=False):
    """A replica that accepted the connection."""

    connection: ClientLink
    server: object  # its name
    cluster: object
    since: float
    refused: set[type[Operation[Any]]] = msgspec.field(default_factory=set)  # reads that it never answers


class FollowerReads:
    """All such reads of one client; belongs to one event loop.

    Args:
        leader: returns the name of the replica at which the client's session is attached. That one is used
            only if no other replica serves.
    """

    def __init__(
        self,
        replicas: KnownReplicas,
        names: HostNames,
        token: TokenSource,
        runtime: Runtime,
        leader: Callable[[], object],
    ) -> None:
        self._replicas = replicas
        self._names = names
        self._token = token
        self._limits = TryLimits()
        self._runtime = runtime
        self._leader = leader
        self._backoff = Backoff(runtime.rng)
        self._pauses = False  # before the next attempt: the replica of the last one has not answered a read
        self._attempt: asyncio.Task[None] | None = None
        self._follower: _Follower | None = None
        self._disappointing: dict[str, None] = {}  # addresses that were left since a replica last answered
        self._refusal: Answer | None = None  # by every replica, and permanent
        self._open: dict[int, asyncio.Future[Answer | None]] = {}
        self._last_id = 0
        self._newest: dict[int, tuple[asyncio.Future[Answer | None], float]] = {}  # with when each was sent
        self._last_newest = 0
        self._answered_at = 0.0  # when the last of them was answered, by the clock of the event loop
        self._silence_timer: asyncio.TimerHandle | None = None  # while there are some, and a little longer
        self._reads: dict[asyncio.Task[Answer | None], None] = {}
        self._idle_timer: asyncio.TimerHandle | None = None
        self.problem = "no attempt was made yet"

    def __repr__(self) -> str:
        return f"<FollowerReads open={len(self._open)} {self._follower!r} problem={self.problem!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no read is open, and none waits for a connection."""
        return not (self._reads or self._open or self._newest or self._attempt)

    def read(self, request: str, *arguments: Any) -> asyncio.Task[Answer | None]:
        """Begin a request that any replica may answer; see invariant 1. Cancelled by `close` only."""
        self._stop_idle_timer()
        task = asyncio.get_running_loop().create_task(self._read([request, *arguments]))
        self._reads[task] = None
        task.add_done_callback(self._read_done)
        return task

    def close(self) -> list[asyncio.Task[Any]]:
        """Close the connection and cancel all reads; return their tasks."""
        ending: list[asyncio.Task[Any]] = [*self._reads]
        if self._attempt is not None:
            ending.append(self._attempt)
        for task in ending:
            task.cancel()
        self._stop_idle_timer()
        if self._silence_timer is not None:
            self._silence_timer.cancel()
        self._hang_up()
        return ending

    def _read_done(self, task: asyncio.Task[Answer | None]) -> None:
        del self._reads[task]
        self._start_idle_timer()

    def _start_idle_timer(self) -> None:
        if self._follower is not None and not (self._reads or self._silence_timer):
            self._idle_timer = asyncio.get_running_loop().call_later(IDLE_S, self._hang_up)

    def _stop_idle_timer(self) -> None:
        if self._idle_timer is not None:
            self._idle_timer.cancel()
            self._idle_timer = None

    async def read_newest(self, session: int, operation: Operation[Any]) -> Answer | None:
        """Return the answer of a follower to a linearizable read; None if the leader must answer it.

        Args:
            session: the number of the client's session: so the follower knows that it is in the same cluster.
        """
        follower = self._follower
        if follower is None or self._is_due(follower):
            if len(self._replicas.all) > 1:
                self._seek()
            return None
        if (
            follower.server == self._leader()
            or type(operation) in follower.refused
            or len(self._newest) >= NEWEST_MAX
            or not follower.connection.writable
        ):
            return None
        self._stop_idle_timer()
        loop = asyncio.get_running_loop()
        self._last_newest += 1
        identifier = self._last_newest
        future: asyncio.Future[Answer | None] = loop.create_future()
        self._newest[identifier] = future, loop.time()
        if self._silence_timer is None:
            self._silence_timer = loop.call_later(NEWEST_LIMIT_S, self._end_silence)
        frame = encode_frame([identifier, session, operation])
        follower.connection.send(frame, others_follow=len(self._newest) > 1)
        try:
            answer = await future
        finally:
            del self._newest[identifier]
        if answer is None:
            return None
        self._answered_at = loop.time()
        return self._accepted(follower, type(operation), answer)

    def _accepted(
        self, follower: _Follower, operation: type[Operation[Any]], answer: Answer
    ) -> Answer | None:
        """Return what a follower has sent, if it is an answer."""
        code, _ = answer
        if code in _CANNOT:
            self._leave(follower, "it cannot answer reads now")
        elif code in _NEVER:
            follower.refused.add(operation)
        elif code not in _NOT_NOW:
            if self._pauses:
                self._content()
            return answer
        return None

    def _end_silence(self) -> None:
        """Leave a follower that does not answer in time: that ends all its reads.

        One that has much work still answers: if all clients left it, they would only give the leader more.
        """
        loop, self._silence_timer = asyncio.get_running_loop(), None
        if not self._newest:
            self._start_idle_timer()
            return
        _, oldest_at = next(iter(self._newest.values()))
        due_at = min(max(oldest_at, self._answered_at) + NEWEST_LIMIT_S, oldest_at + LOOK_LIMIT_S)
        left_s = due_at - loop.time()
        if left_s <= 0 and self._follower is not None:
            self._leave(self._follower, "it is silent")
        self._silence_timer = loop.call_later(left_s if left_s > 0 else NEWEST_LIMIT_S, self._end_silence)

    async def _read(self, request: list[Any]) -> Answer | None:
        if (attempt := self._seek()) is not None:
            await asyncio.wait({attempt})
        follower = self._follower
        if follower is None:
            return self._refusal or NOBODY
        answer = await self._ask(follower, request)
        if answer is None:
            return None
        if answer[0] == Code.NOT_LEADER:
            self._leave(follower, "it is out of touch with its leader, or far behind")
            return None
        if answer[0] == Code.BUSY:
            await asyncio.sleep(BUSY_PAUSE_S * (0.5 + self._runtime.rng.random()))
            return None
        self._content()
        return answer

    def _content(self) -> None:
        """A replica has answered a read: from now on, others that fail are left at once."""
        self._disappointing.clear()
        self._pauses = False
        self._backoff.reset()

    async def _ask(self, follower: _Follower, request: list[Any]) -> Answer | None:
        self._last_id -= 1
        identifier = self._last_id
        future: asyncio.Future[Answer | None] = asyncio.get_running_loop().create_future()
        self._open[identifier] = future
        frame = encode_frame([identifier, *request])
        follower.connection.send(frame, others_follow=len(self._open) > 1)
        try:
            async with asyncio.timeout(ANSWER_LIMIT_S if request[0] == "follow" else LOOK_LIMIT_S):
                return await future
        except TimeoutError:
            self._leave(follower, "it is silent")
            return None
        finally:
            del self._open[identifier]

    # The connection

    def _seek(self) -> asyncio.Task[None] | None:
        """Return the attempt to find a replica, unless there is one to use."""
        follower = self._follower
        if follower is not None and self._is_due(follower):
            logger.info("follower_not_used address=%s", follower.connection.address)
            self._hang_up()
        if self._follower is None:
            if self._attempt is None:
                self._attempt = asyncio.get_running_loop().create_task(self._find())
            return self._attempt
        return None

    def _is_due(self, follower: _Follower) -> bool:
        """Whether to look for another one: it leads, or the session is in another cluster now."""
        cluster = self._replicas.cluster
        if follower.cluster != cluster and "" not in (follower.cluster, cluster):
            return True
        leads = follower.server == self._leader() and len(self._replicas.all) > 1
        return leads and self._runtime.clock.now() - follower.since > STAY_S

    async def _find(self) -> None:
        """Try every place once, at random, and the disappointing ones last; prefer a leader to these."""
        try:
            if self._pauses:
                await asyncio.sleep(self._backoff.next_s())
            self._pauses = True
            self._refusal = None
            await self._try_all()
        finally:
            self._attempt = None

    async def _try_all(self) -> None:
        rng, disappointing = self._runtime.rng, self._disappointing
        leading: _Follower | None = None
        if not self._replicas.is_met and (problem := self._token.problem()):
            self.problem = problem
            self._refusal = Code.UNAUTHENTICATED, problem
            return
        refusals: list[tuple[int | None, str]] = []  # codes, and what was said
        order = sorted(
            await self._names.places(self._replicas.all),
            key=lambda place: (place.name in disappointing, self._limits.doubt(place.name), rng.random()),
        )
        try:
            for place in order:
                if leading is not None and place.name in disappointing:
                    break
                found = await self._try(place)
                if not isinstance(found, _Follower):
                    refusals.append((found, self.problem))
                elif found.server != self._leader():
                    self._use(found)
                    return
                elif leading is None:
                    leading = found
                else:  # under another address
                    found.connection.close()
            if leading is not None:
                self._use(leading)
            elif (code := final_refusal([code for code, _ in refusals])) is not None:
                self.problem = dict(refusals)[code]
                self._refusal = code, self.problem
        finally:
            if leading is not None and leading is not self._follower:
                leading.connection.close()

    async def _try(self, place: Place) -> _Follower | int | None:
        """Return the replica at a place, or the code of its refusal; None when it did not answer."""
        if self._replicas.is_foreign(place.port):
            return None
        options = {"cluster": self._replicas.cluster} if self._replicas.cluster else {}
        answer = await try_hello(self._limits, self._runtime, place, "observer", options, self._token)
        if isinstance(answer, str):
            self.problem = f"{place}: {answer}"
            return None
        connection, message, _ = answer
        _, _, code, payload = message if is_hello(message) else (None, None, None, None)
        if code == Code.OK and isinstance(payload, dict) and connection.is_open:
            server, cluster = payload.get("server"), payload.get("cluster", "")
            return _Follower(connection, server, cluster, self._runtime.clock.now())
        connection.close()
        if type(code) is int and code != Code.OK:
            self.problem = f"{place}: {payload!r:.200} (code {code})"
            return code
        self.problem = f"{place}: it closed the connection, or its answer is not a hello"
        return None

    def _use(self, follower: _Follower) -> None:
        connection = follower.connection
        if not connection.is_open:
            return
        self._follower = follower
        connection.on_message = self._on_message
        connection.on_closed = lambda: self._on_closed(follower)
        logger.info("follower_connected address=%s", connection.address)

    def _leave(self, follower: _Follower, reason: str) -> None:
        """Look for another replica."""
        if follower is self._follower:
            self.problem = f"{follower.connection.address}: {reason}"
            logger.info("follower_left address=%s reason=%s", follower.connection.address, reason)
            self._disappointing[follower.connection.address] = None
            self._hang_up()

    def _hang_up(self) -> None:
        """Close the connection; its unanswered reads are repeated."""
        follower, self._follower = self._follower, None
        if follower is not None:
            follower.connection.close()

    def _on_closed(self, follower: _Follower) -> None:
        if follower is self._follower:  # the replica closed it, or crashed
            self._follower = None
            self.problem = f"{follower.connection.address}: the connection was lost"
            self._disappointing[follower.connection.address] = None
        for future in (*self._open.values(), *(future for future, _ in self._newest.values())):
            if not future.done():
                future.set_result(None)

    def _on_message(self, message: Any) -> None:
        follower = self._follower
        if type(message) is tuple:
            identifier, code, payload = message
            future = self._newest[identifier][0] if identifier in self._newest else self._open.get(identifier)
            if future is not None and not future.done():
                future.set_result((code, payload))
        elif follower is not None:
            self._leave(follower, "it sent a message that is not an answer")
