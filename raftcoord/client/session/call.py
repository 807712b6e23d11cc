"""One call of the user, or of the client itself, from its start until its answer is acknowledged.

Pure: no clock, no socket; `future` and `timer` are only carried along for the owner.

Invariants:
  1. The state of a call changes only as `NEXT_STATE` says. If its session ends, it stays as it is.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from enum import IntEnum, StrEnum
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from msgspec import Struct

from raftcoord.protocol.errors import CallTimeout, NoAnswer, NotConnected, OutcomeUnknown, RaftcoordError
from raftcoord.protocol.operation import Operation, name_of


class Unconfirmed(NamedTuple):
    """An answer that the replicas keep until it is confirmed: whether it lends items, and its size."""

    loan: bool
    size_bytes: int


NO_CONFIRMATIONS: Final[Mapping[int, Unconfirmed]] = MappingProxyType({})  # the same for all calls


class State(StrEnum):
    """How far a call has come. From `SENT` until `DONE` it is *open*, and replicas keep its answer."""

    UNSENT = "unsent"  # it has no sequence
    SENT = "sent"  # it is repeated on each new connection
    CANCELLED = "cancelled"  # its caller has gone, or its time is over: a CANCEL is repeated in its place
    GRANTED = "granted"  # the answer has brought a lock or items, which its caller has not accepted yet
    RETURNING = "returning"  # its caller never will: a RETURN takes the items back
    DONE = "done"


class Event(StrEnum):
    """What happens to a call."""

    SEND = "send"  # it gets a sequence
    CANCEL = "cancel"
    GRANT = "grant"
    RETURN = "return"
    END = "end"  # its answer is delivered, accepted or undone, or does not matter


# Python takes as long for `State.SENT` as for a call of a function.
UNSENT, SENT, CANCELLED, GRANTED, RETURNING, DONE = State
SEND, CANCEL, GRANT, RETURN, END = Event

NEXT_STATE: Final[Mapping[State, Mapping[Event, State]]] = {
    UNSENT: {SEND: SENT},
    SENT: {CANCEL: CANCELLED, GRANT: GRANTED, END: DONE},
    CANCELLED: {GRANT: GRANTED, END: DONE},  # the CANCEL may come too late
    GRANTED: {RETURN: RETURNING, END: DONE},
    RETURNING: {END: DONE},
    DONE: {SEND: SENT},  # if its session was too full for what it gives back
}
UNANSWERED: Final = frozenset({SENT, CANCELLED})


class Registered(IntEnum):
    """Whether the log has a call as a wait, as far as the client knows. If so, its answer is confirmed."""

    NO = 0
    PERHAPS = 1  # its `WAITING` may be lost with a connection, or overtaken by the answer to its CANCEL
    YES = 2  # `WAITING` came


class Call(Struct, eq=False):
    """A request and the state of its answer.

    wait        whether it waits if it cannot succeed at once
    sequence    0 until it is first sent
    sends       how often it was sent under this sequence
    refusals    how often a replica was too busy for it, or its session too full
    listed      confirmations that travel on it, by sequence
    answer_bytes  of a wait that was answered: the size of its values
    target      of a CANCEL or RETURN: the call that it ends
    session     the only session in which it makes sense, or None; it is only compared with others
    """

    operation: Operation[Any]
    wait: bool
    future: asyncio.Future[tuple[int, Any]] | None = None
    session: object | None = None
    target: Call | None = None
    state: State = UNSENT
    registered: Registered = Registered.NO
    sequence: int = 0
    sends: int = 0
    rejections: int = 0
    piggybacked: Mapping[int, Unconfirmed] = NO_CONFIRMATIONS
    result_bytes: int = 0
    deadline: float = 0.0
    timer: asyncio.TimerHandle | None = None

    def __repr__(self) -> str:
        name = name_of(type(self.operation))
        return (
            f"<Call {name} {self.state} sequence={self.sequence} sends={self.sends}"
            f" registered={self.registered.name}>"
        )

    def on(self, event: Event) -> None:
        """Go to the next state. Raises KeyError if the event cannot happen in this one."""
        self.state = NEXT_STATE[self.state][event]

    def miss_waiting(self) -> None:
        """Its `WAITING` may never come, although the log has it as a wait."""
        self.registered = max(self.registered, Registered.PERHAPS)

    @property
    def is_logged(self) -> bool:
        """Whether the log may know this call."""
        return self.operation.is_logged or self.wait

    @property
    def is_awaited(self) -> bool:
        """Whether its caller still waits for the result."""
        return self.future is not None and not self.future.done()

    def timeout_error(self, reason: Callable[..., str], *, had_session: bool) -> RaftcoordError:
        """Return the exception for the caller of a call that timed out without an answer.

        Args:
            why: returns the reason in one line, given whether the call `was_sent`.
            had_session: whether the client ever had a session; if not, its addresses may be wrong.
        """
        operation, gives_back = name_of(type(self.operation)), self.operation.gives_back
        if not self.sequence and not gives_back:
            if had_session:
                return NoAnswer(f"{operation} timed out before it was sent: {reason(was_sent=False)}")
            return NotConnected(f"{operation} was not sent: {reason(was_sent=False)}")
        if not (self.operation.is_read or self.operation.grants):  # else a late grant is undone
            return OutcomeUnknown(f"{operation} was not answered in time, and may still take effect")
        if self.registered is Registered.YES:  # a leader has said that the call has to wait
            return CallTimeout(f"{operation} was not answered in time")
        return NoAnswer(f"{operation} was not answered in time: {reason(was_sent=True)}")

    def stop_timer(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
