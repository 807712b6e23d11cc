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
from raftcoord.server.net.connection import Connection, ConnectionContext, ConnectionState, Handler
from raftcoord.server.proposals.batcher import Batcher, OnResult
from raftcoord.testing.world.violation import Violation

_ACKNOWLEDGED_TYPES: Final = frozenset({m.APPEND, m.SNAPSHOT_CHUNK})
# What a replica may say of itself, or of the request, whoever leads.
_LOCAL_CODES: Final = frozenset(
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


class QuorumConfirmations:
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
        self._acknowledged: dict[str, int] = {}  # by peer: the newest of them that it answered
        self._read_index_requests: dict[
            tuple[str, int], tuple[int, int]
        ] = {}  # by peer and number: term, and `sent`
        self.last_heard_at: dict[int, float] = {}  # by session: when bytes of its client last arrived

    def __repr__(self) -> str:
        return f"<QuorumConfirmations of {self.name} sent={self.sent} answered={self._acknowledged}>"

    def on_sent(self, envelope: m.Envelope) -> None:
        """The replica sends a message."""
        if envelope["body"]["type"] in _ACKNOWLEDGED_TYPES:
            self.sent = max(self.sent, envelope["number"])

    def on_read_index_reply(self, peer: str, envelope: m.Envelope) -> None:
        """The replica answers the question of a follower. Raises Violation."""
        term, since = self._read_index_requests.pop((peer, envelope["body"]["number"]))
        if envelope["body"]["index"]:
            self.require_quorum(
                since, f"tells {peer} an index", also=[peer] if term == envelope["term"] else []
            )

    def on_received(self, peer: str, envelope: m.Envelope) -> None:
        """A message of a peer arrives."""
        echo = envelope["echo"]
        if echo is not None:
            self._acknowledged[peer] = max(self._acknowledged.get(peer, 0), echo[1])
        if envelope["body"]["type"] == m.READ_INDEX:
            self._read_index_requests[peer, envelope["body"]["number"]] = envelope["term"], self.sent

    def require_quorum(self, since: int, what: str, also: Collection[str] = ()) -> None:
        """Check that a majority answered what has left since `sent` was `since`. Raises Violation.

        Args:
            also: those who count without an answer.
        """
        if not self.is_watching:
            return
        acknowledged = sorted(
            {*also, *(peer for peer, number in self._acknowledged.items() if number > since)}
        )
        is_enough = 2 * (1 + len(acknowledged)) > self._replicas
        if self.has_majority is not None:
            is_enough = self.has_majority(acknowledged)
        if not is_enough:
            raise Violation(
                "confirmed since it was asked",
                f"{self.name} {what}; of what it sent since it was asked for that, from number {since + 1} "
                f"on, only {acknowledged} answered something",
            )


class WatchedConnection(Connection):
    """A client's connection, of which is checked what is answered, and when that was asked.

    Args:
        check: `Scheduler.check`.
    """

    __slots__ = ("_arrived", "_check", "_confirmations", "_pending_since")

    def __init__(
        self,
        shared: ConnectionContext,
        handler: Handler,
        confirmations: QuorumConfirmations,
        check: Callable[..., None],
    ) -> None:
        super().__init__(shared, handler)
        self._confirmations, self._check = confirmations, check
        self._arrived = 0  # what had left when the newest bytes, or the end of the hello, arrived
        self._pending_since: dict[int, int] = {}  # likewise, by the sequence of what is not answered

    def data_received(self, data: bytes) -> None:
        """See `asyncio.Protocol`."""
        if self.state is not ConnectionState.ATTACHING:
            self._arrived = self._confirmations.sent
        if self.is_backlogged and not self.closed:
            self._check(self._fail_backpressure)
        super().data_received(data)
        if not self.closed:
            self._check(self._check_buffer_accounting)
            self._confirmations.last_heard_at[self.session] = self._shared.clock.now()

    def _fail_backpressure(self) -> None:
        raise Violation(
            "memory is counted",
            f"{self.peer} is read from, though {len(self.in_flight)} of its requests have no answer",
        )

    def _check_buffer_accounting(self) -> None:
        counted, held = self.buffered_bytes, self._decoder.buffered_bytes
        if counted != held:
            raise Violation(
                "memory is counted",
                f"{self.peer} has {held} bytes of an incomplete frame, counted are {counted}",
            )

    def admit_request(self, sequence: int) -> bool:
        """See `Connection.admit_request`."""
        if self.state is ConnectionState.SESSION:
            self._pending_since.setdefault(sequence, self._arrived)  # a repetition may meet the first answer
        return super().admit_request(sequence)

    def send_at_once(self, message: Any) -> None:
        """See `Connection.send_at_once`; a hello is answered by it alone."""
        if self.state is ConnectionState.SESSION and message[0] == MAGIC and message[2] == Code.OK:
            what = f"attaches a client to session {message[3]['session']}"
            self._check(self._confirmations.require_quorum, self._arrived, what)
        super().send_at_once(message)

    def respond(self, sequence: int, code: int, payload: Any) -> None:
        """See `Connection.respond`."""
        since = self._pending_since.pop(sequence, None)
        if since is not None and not self.closed and code not in _LOCAL_CODES:
            what = f"answers request {sequence} of {self.peer} with code {code}"
            self._check(self._confirmations.require_quorum, since, what)
        super().respond(sequence, code, payload)


class OrderCheckingBatcher:
    """Stands between the requests of clients and their batcher.

    Args:
        check: `Scheduler.check`.
    """

    def __init__(self, batcher: Batcher, check: Callable[..., None]) -> None:
        self._batcher, self._check = batcher, check
        self._submitted = 0  # how many commands were
        self._applied: dict[str, int] = {}  # by token: the place of the newest one among those

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batcher, name)

    def submit(self, on_result: OnResult, *command: Any, principal: str) -> bool:
        """See `Batcher.submit`."""
        position = self._submitted + 1

        def watched_result(sequence: int, code: int, payload: Any) -> None:
            if position <= self._submitted:  # else it is refused at once, and not logged
                self._check(self._check_order, principal, position)
            on_result(sequence, code, payload)

        is_accepted = self._batcher.submit(watched_result, *command, principal=principal)
        self._submitted = position
        return is_accepted

    def _check_order(self, principal: str, position: int) -> None:
        if position <= self._applied.get(principal, 0):
            text = f"of token {principal!r}, command {position} is applied after command {self._applied[principal]}"
            raise Violation("commands stay in order", text)
        self._applied[principal] = position


class Submitter(Protocol):
    """What a session clock needs of its batcher."""

    def submit(self, on_result: OnResult, command: Command[Any], *, bounded: bool = True) -> bool: ...


class ExpiryCheckingBatcher:
    """Stands between a session clock, whose `entries` these are, and its batcher.

    Args:
        check: `Scheduler.check`.
    """

    def __init__(
        self,
        batcher: Submitter,
        entries: Mapping[int, SessionEntry],
        now: Callable[[], float],
        confirmations: QuorumConfirmations,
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
        heard_at, ttl_s = self._confirmations.last_heard_at.get(session), self._entries[session].ttl_ms / 1000
        if heard_at is not None and self._now() < heard_at + ttl_s:
            raise Violation(
                "a session has its time",
                f"{self._confirmations.name} ends session {session} {self._now() - heard_at:.3f} s after "
                f"the last bytes of its client, which may be silent for {ttl_s:g} s",
            )
