"""The bookkeeping of one session: its sequences, unanswered calls, and confirmations.

Pure: no clock, no socket, no asyncio.

Invariants:
  1. Each sequence is used once and in order. A call keeps its sequence when it is repeated, unless the log
     has refused it for a bound: then nothing is stored under that sequence.
  2. The floor never passes a sequence whose answer is not acknowledged, except registered waits. Replicas
     forget answers at or below the floor, and refuse late duplicates of their requests.
  3. The final answer of a wait is confirmed only when the floor has passed it. The confirmation travels on a
     command that goes through the log (loans) or may do so (all others). It is repeated until the log has
     certainly seen it.
  4. A grant is acknowledged only after its caller has accepted it.
"""

from __future__ import annotations

from typing import Any, Final

from raftcoord.client.session.call import (
    CANCEL,
    END,
    GRANT,
    GRANTED,
    NEXT_STATE,
    NO_CONFIRMATIONS,
    SEND,
    SENT,
    UNANSWERED,
    Call,
    Registered,
    Unconfirmed,
)
from raftcoord.protocol.errors import Code

LISTED_MAX: Final = 1000  # confirmations on one command; the next one carries the rest
# Above either bound, confirmations do not wait for another command: every replica keeps these answers.
CONFIRM_BACKLOG_MAX: Final = 100
CONFIRM_BACKLOG_BYTES_MAX: Final = 256 * 1024

# A gateway gives these answers before the log: the confirmations on the command had no effect.
_INCONCLUSIVE: Final = frozenset(
    {Code.MALFORMED, Code.UNKNOWN_OPERATION, Code.TOO_LARGE, Code.LIMIT, Code.UNAUTHENTICATED}
    | {Code.UPGRADE_NEEDED}
)


class SessionState:
    """Which calls of one session are open, and what the replicas may forget.

    `blocking` holds, by sequence and in order, the calls that keep the floor down; `registered` the waits
    that the log knows. A call is in at most one of them until it is acknowledged.
    """

    __slots__ = ("blocking", "last_sequence", "registered", "to_confirm")

    def __init__(self) -> None:
        self.last_sequence = 0
        self.blocking: dict[int, Call] = {}
        self.registered: dict[int, Call] = {}
        self.to_confirm: dict[int, Unconfirmed] = {}  # by sequence

    def __repr__(self) -> str:
        return (
            f"<SessionState last={self.last_sequence} floor={self.floor} blocking={len(self.blocking)}"
            f" registered={len(self.registered)} to_confirm={len(self.to_confirm)}>"
        )

    @property
    def floor(self) -> int:
        """The N of `acked`: every answer up to it is acknowledged, registered waits aside."""
        for first in self.blocking:
            return first - 1
        return self.last_sequence

    @property
    def has_unanswered(self) -> bool:
        """Whether a replica still has to answer a call (registered waits aside)."""
        return any(call.state in UNANSWERED for call in self.blocking.values())

    @property
    def is_at_rest(self) -> bool:
        """Whether no call is open, and what the replicas keep may wait for the next one."""
        return not (self.blocking or self.registered or self.needs_confirm())

    def needs_confirm(self) -> bool:
        """Whether to send a CONFIRM if no other command is sent."""
        if len(self.to_confirm) > CONFIRM_BACKLOG_MAX:
            return True
        size_bytes = 0
        for unconfirmed in self.to_confirm.values():
            size_bytes += unconfirmed.size_bytes
            if unconfirmed.loan or size_bytes > CONFIRM_BACKLOG_BYTES_MAX:
                return True
        return False

    def can_confirm(self) -> bool:
        """Whether a CONFIRM sent now could end a loan."""
        floor = self.floor
        return any(sequence <= floor for sequence in self.to_confirm)

    def can_end(self) -> bool:
        """Whether one more command can confirm all answers, and no caller has yet to accept one."""
        return not self.blocking and len(self.to_confirm) <= LISTED_MAX and not self.has_undecided

    @property
    def has_undecided(self) -> bool:
        """Whether a grant has reached its caller, which has not accepted it yet (`blocking` aside)."""
        return any(call.state is GRANTED for call in self.registered.values())

    def assign(self, call: Call) -> None:
        """Give a call its sequence; from here on it is open."""
        call.state = NEXT_STATE[call.state][SEND]
        self.last_sequence = call.sequence = sequence = self.last_sequence + 1
        self.blocking[sequence] = call

    def assign_next(self, call: Call) -> None:
        """The log has refused a call for a bound, and stored nothing: give it the next sequence.

        Under the old one it would keep the floor down, and with it the answers that take up the room.
        """
        self.end(call, Code.LIMIT, None)
        call.sends = 0
        self.assign(call)

    def find(self, sequence: int) -> Call | None:
        """Return an open call without a final answer."""
        call = self.blocking.get(sequence) or self.registered.get(sequence)
        return call if call is not None and call.state in UNANSWERED else None

    def is_open(self, call: Call) -> bool:
        """Whether a call belongs to this session and its answer is not acknowledged."""
        return (self.blocking.get(call.sequence) or self.registered.get(call.sequence)) is call

    def begin_send(self, call: Call) -> int | list[int]:
        """Count one more send of a call, which opens it if it is the first; return its `acked` field."""
        call.sends += 1
        if not call.sequence:
            self.assign(call)
            if not self.to_confirm:  # the usual case; the rest would return the floor, too
                for first in self.blocking:
                    return first - 1
        # Only on the first send. Of two copies, the one without the list may be applied and answered (the
        # answer of a registered wait comes on any connection): the list would count as taken in, and was not.
        if self.to_confirm and call.is_logged and call.sends == 1:
            floor, is_always_logged = self.floor, call.operation.is_logged
            ready = [
                sequence
                for sequence, unconfirmed in self.to_confirm.items()
                if sequence <= floor
                and (is_always_logged or not unconfirmed.loan)  # loans are not left to chance
            ][:LISTED_MAX]
            call.piggybacked = {sequence: self.to_confirm.pop(sequence) for sequence in ready}
        return [self.floor, *call.piggybacked] if call.piggybacked else self.floor

    def register(self, call: Call) -> None:
        """`WAITING` came for a call: the floor may pass it."""
        if self.blocking.pop(call.sequence, None) is not None:
            call.registered = Registered.YES
            self.registered[call.sequence] = call

    def grant(self, call: Call, code: int, payload: Any) -> None:
        """The final answer of a call came with a grant. The replicas keep it until `acknowledge`."""
        call.on(GRANT)
        self._note_response(call, code, payload)

    def end(self, call: Call, code: int, payload: Any) -> None:
        """The final answer of a call came, and the replicas need not keep it."""
        if call.wait or call.piggybacked or call.registered:
            self._note_response(call, code, payload)
            self.acknowledge(call)
        else:  # the usual case; the rest would do the same
            call.state = NEXT_STATE[call.state][END]
            self.blocking.pop(call.sequence, None)

    def _note_response(self, call: Call, code: int, payload: Any) -> None:
        if call.wait and (call.operation.lends or call.registered):
            call.result_bytes = _size_of(payload)
        if call.piggybacked:
            # The leader may answer some operations without the log. Then the log lacks the confirmations
            # on this call, unless the call had to wait there.
            in_log = call.operation.is_logged or call.registered is Registered.YES
            self._settle_piggybacked(call, delivered=in_log and code not in _INCONCLUSIVE)

    def acknowledge(self, call: Call, *, took: bool = False) -> None:
        """The caller has the answer, or needs none: the replicas may forget it.

        `took`: the answer brought items that are on loan until it is confirmed.
        """
        call.on(END)
        if self.blocking.pop(call.sequence, None) is None:
            self.registered.pop(call.sequence, None)
        loan = took and call.operation.lends
        if loan or (call.wait and call.registered):
            self.to_confirm[call.sequence] = Unconfirmed(loan, call.result_bytes)

    def drop_registered(self) -> list[Call]:
        """The session ends, and so do its waits: return them, and expect no answers to them."""
        waits = list(self.registered.values())
        self.registered.clear()
        return waits

    def cancel(self, call: Call) -> None:
        """A CANCEL replaces this call. Another command must carry its confirmations."""
        call.on(CANCEL)
        call.miss_waiting()
        self._settle_piggybacked(call, delivered=False)

    def calls_to_resend(self) -> list[Call]:
        """Return what must be sent again on a new connection, in order."""
        return [call for call in self.open_calls() if call.state is SENT]

    def open_calls(self) -> list[Call]:
        """Return every call whose answer is not acknowledged, in order."""
        both = self.blocking | self.registered
        return [both[sequence] for sequence in sorted(both)]

    def _settle_piggybacked(self, call: Call, *, delivered: bool) -> None:
        if call.piggybacked:
            if not delivered:
                self.to_confirm.update(call.piggybacked)
            call.piggybacked = NO_CONFIRMATIONS


class ClientSession:
    """One session of the client: its identity, its time to live as the client sees it, and its calls.

    The time to live counts from the moment at which the last request that renewed it was *sent*. The replicas
    count from a later moment. So a holder knows that it has lost a lock before they grant it to another
    client.

    Args:
        nonce: names the request to open the session, so that a repeated hello opens only one.
        ttl_s: time to live in seconds; the replicas' answer may correct it.

    Attributes:
        why_lost: the reason, once the session is lost.
    """

    __slots__ = ("expires_at", "id", "loss_reason", "lost", "nonce", "state", "ttl_s")

    def __init__(self, nonce: bytes, ttl_s: float) -> None:
        self.id = 0
        self.nonce = nonce
        self.ttl_s = ttl_s
        self.expires_at = 0.0
        self.lost = False
        self.loss_reason = ""
        self.state = SessionState()

    def __repr__(self) -> str:
        return f"<ClientSession id={self.id} ttl_s={self.ttl_s} lost={self.lost} {self.state!r}>"

    def renew(self, sent_at: float, now: float) -> None:
        """A request that was sent at `sent_at` is answered `now`: the session was alive at `sent_at`.

        A session that has expired meanwhile stays expired. If a caller released a lock in between, that
        raised `LockLost`; if the session lived on, that lock would never be released.
        """
        if not self.expires_at or now < self.expires_at:
            self.expires_at = max(self.expires_at, sent_at + self.ttl_s)

    def is_alive(self, now: float) -> bool:
        """Whether the session is open and certainly not expired."""
        return self.id != 0 and not self.lost and now < self.expires_at


def _size_of(payload: Any) -> int:
    """Return the size of the values of an answer in bytes."""
    if isinstance(payload, bytes):
        return len(payload)
    return sum(map(_size_of, payload)) if isinstance(payload, list) else 0
