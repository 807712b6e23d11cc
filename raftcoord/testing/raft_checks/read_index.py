"""Checks for responses that bypass the log: the leader must first confirm its leadership (thesis, 6.4).

Reads, keep-alives and session resumptions leave no trace in the log, and a deposed or paused leader's
responses are usually still correct. Checking results would therefore rarely catch a missing confirmation, so
this module checks the protocol itself.

Checked invariants, for every leader process:
  1. A read barrier passes only after a quorum, including the leader, has acknowledged an append or snapshot
     chunk that was sent after the barrier was requested.
  2. The same holds for every response that reports the store's contents or a live session, measured from the
     arrival of the request. Connections without a session have no such guarantee.
  3. The leader stops reading from a client that has reached its limit of in-flight requests (backpressure).
  4. The leader expires a session only after its full TTL has passed since the client's last bytes.
  5. The leader answers a follower's ReadIndex request only after hearing from a quorum since the request. The
     leader and the requesting follower count, as does each peer that acknowledged a later message.
  6. Commands of the same session are applied in the order of acceptance, whatever else is in flight.
"""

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
# Codes about the replica or the request itself, which need no confirmation of leadership.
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
    """Tracks the appends and snapshot chunks that one replica process sent, and their acknowledgements.

    Args:
        replicas: the cluster size, including this replica.

    Attributes:
        has_majority: if membership can change, tells whether the given peers and this replica form a quorum.
    """

    def __init__(self, name: str, replicas: int) -> None:
        self.name = name
        self.sent = 0  # the number of the latest append or chunk sent
        self.is_watching = False  # nothing is checked until messages are reported
        self._replicas = replicas
        self.has_majority: Callable[[Collection[str]], bool] | None = None
        self._acknowledged: dict[str, int] = {}  # by peer: the highest acknowledged message number
        self._read_index_requests: dict[
            tuple[str, int], tuple[int, int]
        ] = {}  # (peer, request number) -> term, `sent` on arrival
        self.last_heard_at: dict[int, float] = {}  # by session: when its client's last bytes arrived

    def __repr__(self) -> str:
        return f"<QuorumConfirmations of {self.name} sent={self.sent} acknowledged={self._acknowledged}>"

    def on_sent(self, envelope: m.Envelope) -> None:
        """Record an outgoing message."""
        if envelope["body"]["type"] in _ACKNOWLEDGED_TYPES:
            self.sent = max(self.sent, envelope["number"])

    def on_read_index_reply(self, peer: str, envelope: m.Envelope) -> None:
        """Check a reply to a follower's ReadIndex request (invariant 5). Raises `Violation`."""
        term, since = self._read_index_requests.pop((peer, envelope["body"]["number"]))
        if envelope["body"]["index"]:
            self.require_quorum(
                since, f"sends {peer} a read index", also=[peer] if term == envelope["term"] else []
            )

    def on_received(self, peer: str, envelope: m.Envelope) -> None:
        """Record the acknowledgement or ReadIndex request in an incoming message."""
        echo = envelope["echo"]
        if echo is not None:
            self._acknowledged[peer] = max(self._acknowledged.get(peer, 0), echo[1])
        if envelope["body"]["type"] == m.READ_INDEX:
            self._read_index_requests[peer, envelope["body"]["number"]] = envelope["term"], self.sent

    def require_quorum(self, since: int, what: str, also: Collection[str] = ()) -> None:
        """Raise `Violation` unless a quorum has acknowledged a message with a number above `since`.

        Args:
            what: the action that needs the quorum, for the error message.
            also: peers that count without an acknowledgement.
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
                "read index confirmation",
                f"{self.name} {what} without a quorum: only {acknowledged} acknowledged a message "
                f"sent after the request (number {since + 1} or later)",
            )


class WatchedConnection(Connection):
    """A client connection that checks quorum confirmation, backpressure and buffer accounting.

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
        self._arrived = 0  # `sent` when the latest bytes, or the end of the hello, arrived
        self._pending_since: dict[int, int] = {}  # the same for each pending request, by sequence

    def data_received(self, data: bytes) -> None:
        if self.state is not ConnectionState.ATTACHING:
            self._arrived = self._confirmations.sent
        if len(self.in_flight) >= self._shared.limits.in_flight_max and not self.closed:
            self._check(self._fail_backpressure)
        super().data_received(data)
        if not self.closed:
            self._check(self._check_buffer_accounting)
            self._confirmations.last_heard_at[self.session] = self._shared.clock.now()

    def _fail_backpressure(self) -> None:
        raise Violation(
            "memory is counted",
            f"the replica reads from {self.peer} despite {len(self.in_flight)} in-flight requests",
        )

    def _check_buffer_accounting(self) -> None:
        counted, held = self.buffered_bytes, self._decoder.buffered_bytes
        if counted != held:
            raise Violation(
                "memory is counted",
                f"{self.peer} has {held} bytes of an incomplete frame buffered, but {counted} are "
                "accounted for",
            )

    def admit_request(self, sequence: int) -> bool:
        if self.state is ConnectionState.SESSION:
            # a retry may get the first attempt's response
            self._pending_since.setdefault(sequence, self._arrived)
        return super().admit_request(sequence)

    def send_at_once(self, message: Any) -> None:
        """Check the reply to a hello, which is always sent through this method."""
        if self.state is ConnectionState.SESSION and message[0] == MAGIC and message[2] == Code.OK:
            what = f"attaches a client to session {message[3]['session']}"
            self._check(self._confirmations.require_quorum, self._arrived, what)
        super().send_at_once(message)

    def respond(self, sequence: int, code: int, payload: Any) -> None:
        since = self._pending_since.pop(sequence, None)
        if since is not None and not self.closed and code not in _LOCAL_CODES:
            what = f"responds to request {sequence} of {self.peer} with code {code}"
            self._check(self._confirmations.require_quorum, since, what)
        super().respond(sequence, code, payload)


class OrderCheckingBatcher:
    """A proxy for the batcher that checks the order of each session's commands (invariant 6).

    Args:
        check: `Scheduler.check`.
    """

    def __init__(self, batcher: Batcher, check: Callable[..., None]) -> None:
        self._batcher, self._check = batcher, check
        self._submitted = 0  # the number of commands submitted so far
        self._applied: dict[int, int] = {}  # by session: the position of its last applied command

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batcher, name)

    def submit(self, on_result: OnResult, request: Any, packed: tuple[int, bytes], *, principal: str) -> bool:
        position = self._submitted + 1

        def watched_result(sequence: int, code: int, payload: Any) -> None:
            if position <= self._submitted:  # otherwise it was rejected synchronously, and not logged
                self._check(self._check_order, packed[0], position)
            on_result(sequence, code, payload)

        is_accepted = self._batcher.submit(watched_result, request, packed, principal=principal)
        self._submitted = position
        return is_accepted

    def _check_order(self, session: int, position: int) -> None:
        if position <= self._applied.get(session, 0):
            text = (
                f"command {position} of session {session} is applied after command {self._applied[session]}"
            )
            raise Violation("commands stay in order", text)
        self._applied[session] = position


class Submitter(Protocol):
    """The part of the batcher that the session expirer uses."""

    def submit(self, on_result: OnResult, command: Command[Any], *, bounded: bool = True) -> bool: ...


class ExpiryCheckingBatcher:
    """A proxy for the session expirer's batcher that checks for premature expiry (invariant 4).

    Args:
        entries: the session expirer's table of sessions.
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
        for session in command.operation.sessions:
            self._check(self._check_time, session)
        return self._batcher.submit(on_result, command, bounded=bounded)

    def _check_time(self, session: int) -> None:
        heard_at, ttl_s = self._confirmations.last_heard_at.get(session), self._entries[session].ttl_ms / 1000
        if heard_at is not None and self._now() < heard_at + ttl_s:
            raise Violation(
                "no early session expiry",
                f"{self._confirmations.name} expires session {session} {self._now() - heard_at:.3f} "
                f"s after its client's last bytes, but the TTL is {ttl_s:g} s",
            )
