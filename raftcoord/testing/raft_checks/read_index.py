"""What a leader says without the log: only once a majority has answered it since it was asked.

Reads, keep-alives and hellos for old sessions leave no trace in the log, so nothing shows afterwards that a
leader which was deposed, or slept, should not have answered them: mostly what it says is still true.

Invariants of what is checked, for every process of a replica that leads:
  1. A read barrier is passed only when a majority, the leader included, has answered an append or a chunk
     that left after the barrier was asked for.
  2. So it is for every answer to a client that says what the store holds, or that a session lives, counted
     from the arrival of what is answered. Connections without a session promise nothing of the kind.
  3. It reads from no client that has as many unanswered requests as it may have.
  4. It ends no session before that has had its time to live, counted from the last bytes of its client.
  5. It tells a follower an index to read at only when a majority has been heard of since that asked: the
     leader, the follower by its question, and those who answered what left after the question came.
  6. The commands of a token are applied in the order in which it took them, whatever is in flight.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final, Protocol

from raftcoord.peers import messages as m
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import MAGIC
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import ExpireSessions
from raftcoord.server.leader.session_expiry import SessionEntry
from raftcoord.server.net.connection import Connection, ConnectionState, Handler, Shared
from raftcoord.server.proposals.batcher import Batcher, OnResult
from raftcoord.testing.world.violation import Violation

_ASK_FOR_ANSWERS: Final = frozenset({m.APPEND, m.SNAPSHOT_CHUNK})
# What a replica may say of itself, or of the request, whoever leads.
_SAYS_NOTHING: Final = frozenset(
    {
        Code.NOT_LEADER,
        Code.BUSY,
        Code.SHUTTING_DOWN,
        Code.SESSION_LOST,
        Code.TOO_LARGE,
        Code.MALFORMED,
        Code.UNKNOWN_OPERATION,
        Code.UPGRADE_NEEDED,
    }
)


class Confirmations:
    """What one process of a replica sent that asks for an answer, and what it was answered.

    Args:
        replicas: how many there are, this one included.

    Attributes:
        has_majority: whether these replicas are a majority, where members may change.
    """

    def __init__(self, name: str, replicas: int) -> None:
        self.name = name
        self.sent = 0  # the number of the newest append or chunk that has left
        self.is_watching = False  # whether messages are told to this; nothing is required before
        self._replicas = replicas
        self.has_majority: Callable[[Collection[str]], bool] | None = None
        self._answered: dict[str, int] = {}  # by peer: the newest of them that it answered
        self._questions: dict[tuple[str, int], tuple[int, int]] = {}  # by peer and number: term, and `sent`
        self.heard: dict[int, float] = {}  # by session: when bytes of its client last arrived

    def __repr__(self) -> str:
        return f"<Confirmations of {self.name} sent={self.sent} answered={self._answered}>"

    def on_sent(self, envelope: m.Envelope) -> None:
        """The replica sends a message."""
        if envelope["body"]["type"] in _ASK_FOR_ANSWERS:
            self.sent = max(self.sent, envelope["number"])

    def on_index_told(self, peer: str, envelope: m.Envelope) -> None:
        """The replica answers the question of a follower. Raises Violation."""
        term, since = self._questions.pop((peer, envelope["body"]["number"]))
        if envelope["body"]["index"]:
            self.require(since, f"tells {peer} an index", also=[peer] if term == envelope["term"] else [])

    def on_received(self, peer: str, envelope: m.Envelope) -> None:
        """A message of a peer arrives."""
        echo = envelope["echo"]
        if echo is not None:
            self._answered[peer] = max(self._answered.get(peer, 0), echo[1])
        if envelope["body"]["type"] == m.READ_INDEX:
            self._questions[peer, envelope["body"]["number"]] = envelope["term"], self.sent

    def require(self, since: int, what: str, also: Collection[str] = ()) -> None:
        """Check that a majority answered what has left since `sent` was `since`. Raises Violation.

        Args:
            also: those who count without an answer.
        """
        if not self.is_watching:
            return
        answered = sorted({*also, *(peer for peer, number in self._answered.items() if number > since)})
        is_enough = 2 * (1 + len(answered)) > self._replicas
        if self.has_majority is not None:
            is_enough = self.has_majority(answered)
        if not is_enough:
            raise Violation(
                "confirmed since it was asked",
                f"{self.name} {what}; of what it sent since it was asked for that, from number {since + 1} "
                f"on, only {answered} answered something",
            )


class WatchedConnection(Connection):
    """A client's connection, of which is checked what is answered, and when that was asked.

    Args:
        check: `Scheduler.check`.
    """

    __slots__ = ("_arrived", "_asked", "_check", "_confirmations")

    def __init__(
        self, shared: Shared, handler: Handler, confirmations: Confirmations, check: Callable[..., None]
    ) -> None:
        super().__init__(shared, handler)
        self._confirmations, self._check = confirmations, check
        self._arrived = 0  # what had left when the newest bytes, or the end of the hello, arrived
        self._asked: dict[int, int] = {}  # likewise, by the sequence of what is not answered

    def data_received(self, data: bytes) -> None:
        """See `asyncio.Protocol`."""
        if self.state is not ConnectionState.ATTACHING:
            self._arrived = self._confirmations.sent
        if self.is_backlogged and not self.closed:
            self._check(self._fail_to_stop)
        super().data_received(data)
        if not self.closed:
            self._check(self._check_counted)
            self._confirmations.heard[self.session] = self._shared.clock.now()

    def _fail_to_stop(self) -> None:
        raise Violation(
            "memory is counted",
            f"{self.peer} is read from, though {len(self.unanswered)} of its requests have no answer",
        )

    def _check_counted(self) -> None:
        counted, held = self.buffered_bytes, self._decoder.buffered_bytes
        if counted != held:
            raise Violation(
                "memory is counted",
                f"{self.peer} has {held} bytes of an incomplete frame, counted are {counted}",
            )

    def accept(self, sequence: int) -> bool:
        """See `Connection.accept`."""
        if self.state is ConnectionState.SESSION:
            self._asked.setdefault(sequence, self._arrived)  # a repetition may meet the first answer
        return super().accept(sequence)

    def send_at_once(self, message: Any) -> None:
        """See `Connection.send_at_once`; a hello is answered by it alone."""
        if self.state is ConnectionState.SESSION and message[0] == MAGIC and message[2] == Code.OK:
            what = f"attaches a client to session {message[3]['session']}"
            self._check(self._confirmations.require, self._arrived, what)
        super().send_at_once(message)

    def answer(self, sequence: int, code: int, payload: Any) -> None:
        """See `Connection.answer`."""
        asked = self._asked.pop(sequence, None)
        if asked is not None and not self.closed and code not in _SAYS_NOTHING:
            what = f"answers request {sequence} of {self.peer} with code {code}"
            self._check(self._confirmations.require, asked, what)
        super().answer(sequence, code, payload)


class WatchedOrder:
    """Stands between the requests of clients and their batcher.

    Args:
        check: `Scheduler.check`.
    """

    def __init__(self, batcher: Batcher, check: Callable[..., None]) -> None:
        self._batcher, self._check = batcher, check
        self._taken = 0  # how many commands were
        self._applied: dict[str, int] = {}  # by token: the place of the newest one among those

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batcher, name)

    def submit(self, on_result: OnResult, *command: Any, bearer: str) -> bool:
        """See `Batcher.submit`."""
        place = self._taken + 1

        def watched_result(sequence: int, code: int, payload: Any) -> None:
            if place <= self._taken:  # else it is refused at once, and not logged
                self._check(self._check_order, bearer, place)
            on_result(sequence, code, payload)

        is_taken = self._batcher.submit(watched_result, *command, bearer=bearer)
        self._taken = place
        return is_taken

    def _check_order(self, bearer: str, place: int) -> None:
        if place <= self._applied.get(bearer, 0):
            text = f"of token {bearer!r}, command {place} is applied after command {self._applied[bearer]}"
            raise Violation("commands stay in order", text)
        self._applied[bearer] = place


class Submits(Protocol):
    """What a session clock needs of its batcher."""

    def submit(self, on_result: OnResult, command: Command[Any], *, bounded: bool = True) -> bool: ...


class WatchedExpiry:
    """Stands between a session clock, whose `entries` these are, and its batcher.

    Args:
        check: `Scheduler.check`.
    """

    def __init__(
        self,
        batcher: Submits,
        entries: Mapping[int, SessionEntry],
        now: Callable[[], float],
        confirmations: Confirmations,
        check: Callable[..., None],
    ) -> None:
        self._batcher, self._entries, self._now = batcher, entries, now
        self._confirmations, self._check = confirmations, check

    def submit(self, on_result: OnResult, command: Command[ExpireSessions], *, bounded: bool = True) -> bool:
        """See `Batcher.submit`."""
        for session in command.operation.sessions:
            self._check(self._check_time, session)
        return self._batcher.submit(on_result, command, bounded=bounded)

    def _check_time(self, session: int) -> None:
        heard, ttl_s = self._confirmations.heard.get(session), self._entries[session].ttl_ms / 1000
        if heard is not None and self._now() < heard + ttl_s:
            raise Violation(
                "a session has its time",
                f"{self._confirmations.name} ends session {session} {self._now() - heard:.3f} s after "
                f"the last bytes of its client, which may be silent for {ttl_s:g} s",
            )
