"""Status codes of the wire and the exceptions that users see.

Invariants:
  1. Every code has exactly one meaning and is never reused by a later release.
  2. The first level of the exception tree says what a caller must know after a failure:
     `NotApplied` (the call had no effect; repeat it), `Indeterminate` (it may have taken effect),
     `Rejected` (the store refused it, and will do so until something changes).
  3. Texts of replicas, and of whoever pretends to be one, stand in errors only as `sanitize.py` says.
"""

from __future__ import annotations

import builtins
from enum import IntEnum
from typing import Any, TypeAlias

from raftcoord.protocol.public import public
from raftcoord.protocol.sanitize import sanitize_error


class Code(IntEnum):
    """Status of one answer on the wire."""

    OK = 0
    WAITING = 1  # the wait is registered in the log; the answer follows under the same sequence
    READ_AGAIN = 2  # the wait has ended, and its answer is large: repeat the request under a new sequence

    # The request was not applied; the client may send it again (elsewhere).
    NOT_LEADER = 10  # payload: client address of the leader, or None
    BUSY = 11  # back pressure: too much in flight
    CANCELLED = 12  # the wait ended because its client cancelled it
    SHUTTING_DOWN = 13
    OTHER_CLUSTER = 14  # the replica belongs to another cluster than the one that the client knows

    # The session has ended: the replicas do not know any more which of its calls were applied.
    SESSION_LOST = 20

    # The store refuses the call.
    UNSET = 30  # the variable has no value, the event is not set
    # Variable: it is not as expected; payload: [value, revision] or None. Semaphore: it exists with another
    # number of leases; payload: [max_leases].
    CONFLICT = 31
    FULL = 32  # queue is full, and the call does not wait
    EMPTY = 33  # nothing (or too little) to read, and the call does not wait
    HELD = 34  # another client holds it, or is in line, and the call does not wait
    NOT_HOLDER = 35  # the session does not hold this
    CLOSED = 36  # queue, semaphore or topic were closed or deleted while the call waited
    WRONG_TYPE = 37  # e.g. add to a value that is not a number
    OVERFLOW = 38  # the sum does not fit into 64 bits
    TOO_LARGE = 39  # value, name, frame or batch over its bound
    MALFORMED = 40  # arguments of the wrong number, type or range
    UNKNOWN_OPERATION = 41
    UNSUPPORTED_VERSION = 42
    STALE = 43  # the sequence was confirmed before: it is not applied again, and its answer is forgotten
    LIMIT = 44  # a table bound (sessions, waiters, connections) is reached
    UNAUTHENTICATED = 45
    REFUSED = 46  # what an operator asks for would do harm, or is impossible now; payload: the reason
    STORE_FULL = 47  # the operation would store more, and the log says that the store is full
    UPGRADE_NEEDED = 48  # the cluster's version is too low for the operation; payload: what to do
    DENIED = 49  # the token does not permit it; payload: the missing grant, and the command that gives it


@public("raftcoord")
class RaftcoordError(Exception):
    """Root of every exception that raftcoord raises on purpose."""

    def __str__(self) -> str:
        return sanitize_error(super().__str__())


@public("raftcoord")
class NotApplied(RaftcoordError):
    """Nothing was changed; repeating the call is safe."""


@public("raftcoord")
class Indeterminate(RaftcoordError):
    """The call may or may not have taken effect."""


@public("raftcoord")
class Rejected(RaftcoordError):
    """The store refused the call; nothing was changed."""


@public("raftcoord")
class CallTimeout(NotApplied, TimeoutError):
    """The call timed out, and had no effect.

    Cause: The value, item or lock that the call waited for did not come in time. If no leader answered, the
    error is a `NoAnswer`.

    Cure: Repeat the call, or give it a longer `timeout`. If all calls time out, look at `raftcoord
    status`.
    """


@public("raftcoord")
class OutcomeUnknown(Indeterminate, TimeoutError):
    """The call timed out after it was sent. It may still take effect.

    Cause: The leader failed or became slow while the call was under way.

    Cure: Read the present state, then decide. A repeated `set` does no harm; a repeated `put` may add the
    item twice.
    """


@public("raftcoord")
class NotConnected(NotApplied, ConnectionError, TimeoutError):
    """No leader could be reached, and the call was never sent.

    Cause: The address is wrong, the replicas are down, or a firewall blocks the connection.

    Cure: Check the address with `raftcoord --address HOST:PORT status`. Then repeat the call.
    """


@public("raftcoord")
class NoAnswer(CallTimeout, NotConnected):
    """No leader answered the call in time. It had no effect.

    Cause: The program cannot reach the replica that leads, or the replicas have no leader. The text names the
    addresses that were not reached.

    Cure: A program must reach the client port of every replica, 7400 by default. If it does, look at
    `raftcoord status`. Then repeat the call.
    """


@public("raftcoord")
class Overloaded(NotApplied):
    """The client or the replica has too much work.

    Cause: The program makes calls faster than the replicas answer them, and too many are waiting.

    Cure: Repeat the call later. Make fewer calls at a time, and use `put_many` for many items.
    """


@public("raftcoord")
class ClientClosed(NotApplied):
    """The client was closed before the call was sent.

    Cause: The program used an object after `close`, or after the `with` block of its client.

    Cure: Close the client later, or make a new one.
    """


@public("raftcoord")
class SessionLost(Indeterminate):
    """The session has ended: its locks are released. Unanswered calls may have taken effect.

    Cause: For longer than `session_ttl`, the process was paused, cut off from the replicas, or a call blocked
    its event loop. The text of the error says which.

    Cure: Acquire the locks again, and check what the unanswered calls did. If this happens often, use a
    longer `session_ttl`.
    """


@public("raftcoord")
class LockLost(Indeterminate):
    """The session that held this lock has ended: another client may hold it now.

    Cause: As for `SessionLost`.

    Cure: Stop the work that the lock protects, and acquire the lock again. Send `fence` with each write, so
    that the resource can refuse late ones.
    """


@public("raftcoord")
class NotHolder(Rejected, RuntimeError):
    """The caller does not hold the lock.

    Cause: It was released before, or another thread, task or handle acquired it.

    Cure: Release each lock once, where it was acquired. A `with` block does that by itself.
    """


@public("raftcoord")
class Conflict(Rejected):
    """The present state does not allow the call.

    Cause: Another client has made or changed the object.

    Cure: Read the present state, then decide again.
    """


@public("raftcoord")
class QueueClosed(Rejected):
    """The queue was closed.

    Cause: Another client called `close` while this call waited, or while an item was claimed.

    Cure: End the worker, or continue: the next call makes a new, empty queue.
    """


@public("raftcoord")
class WrongType(Rejected, TypeError):
    """The stored value does not support the operation, or does not have the `type` of the object.

    Cause: `add` was called for a value that is not a number. Or a program that names no type, or another one,
    has stored the value. Or this machine lacks its time zone. Or an item of a queue has a type that only a
    newer release knows.

    Cure: Use another name, or `set` a value of the right type. Items that a queue has already given out are
    in the `value` of the error, as they were stored; packed as `bytes` if their type or zone is not known.
    """

    value: Any = None


@public("raftcoord")
class OverflowError(Rejected, builtins.OverflowError):  # noqa: A001  # so a program sees what Python raises, too
    """The result of `add` does not fit into 64 bits.

    Cause: `add` went beyond ±9.2 · 10¹⁸.

    Cure: Start again at 0, or store a float.
    """


NumberOverflow: TypeAlias = OverflowError  # `from raftcoord import *` must not hide Python's
OverflowError.__qualname__ = "NumberOverflow"  # the name under which pickle and Celery find it in `raftcoord`


@public("raftcoord")
class ValueTooLarge(Rejected, ValueError):
    """A value, name or batch is over its size limit.

    Cause: A value may have 1 MiB, a name 512 bytes, and a batch 10 000 items with 8 MiB, all packed.

    Cure: Store large data elsewhere, and its address here. Split the batch.
    """


@public("raftcoord")
class BadRequest(Rejected, ValueError):
    """The replica cannot handle the request.

    Cause: The client is newer than the replica, or an argument is out of range.

    Cure: Read the text of the error. If it names an unknown operation, upgrade the replicas.
    """


@public("raftcoord")
class LimitReached(Rejected):
    """There are too many sessions, objects or waiting calls, or one client holds too much.

    Cause: Many clients run, many objects exist, or many calls wait for the same object. Or one client holds
    50,000 locks, leases and claims.

    Cure: Share one client among the threads of a process, and close clients that are not needed.
    """


@public("raftcoord")
class StoreFull(Rejected):
    """The store is full, and refuses to store more. Reads, deletes and releases go on.

    Cause: The data has reached `store_bytes_max`, or the disks of a majority have no room for a snapshot.

    Cure: Delete variables, consume queues, or ask the operator to raise `store_bytes_max`.
    """


@public("raftcoord")
class AuthenticationFailed(Rejected, PermissionError):
    """The replica does not accept these credentials.

    Cause: The credentials are wrong or missing.

    Cure: Give the client the credentials that the replicas know.
    """


@public("raftcoord")
class AccessDenied(Rejected, PermissionError):
    """The token of the client does not permit the call.

    Cause: The token has no grant for this object, or only one for reading. The text names what is missing.

    Cure: Ask an administrator to type the command in the text, or use another token.
    """


@public("raftcoord")
class RequestImpossible(Rejected):
    """The cluster cannot do at present what an operator asked for.

    Cause: The text of the error says why.

    Cure: Do what the text says, then repeat the request.
    """


@public("raftcoord")
class UnsupportedVersion(Rejected):
    """The cluster does not know this call, or this client.

    Cause: The client is newer than the cluster, or much older.

    Cure: Install a newer release on the replicas, then run `raftcoord upgrade`. Or use an older client.
    """


# A replica that answers a hello so may lead soon: a connection that stands by there stays open.
STANDBY_CODES: frozenset[Code] = frozenset({Code.NOT_LEADER, Code.BUSY})

EXCEPTION_BY_CODE: dict[Code, type[RaftcoordError]] = {
    Code.NOT_LEADER: NotConnected,
    Code.BUSY: Overloaded,
    Code.CANCELLED: CallTimeout,
    Code.SHUTTING_DOWN: NotConnected,
    Code.OTHER_CLUSTER: NotConnected,
    Code.SESSION_LOST: SessionLost,
    Code.UNSET: CallTimeout,
    Code.CONFLICT: Conflict,
    Code.FULL: CallTimeout,
    Code.EMPTY: CallTimeout,
    Code.HELD: CallTimeout,
    Code.NOT_HOLDER: NotHolder,
    Code.CLOSED: QueueClosed,
    Code.WRONG_TYPE: WrongType,
    Code.OVERFLOW: NumberOverflow,
    Code.TOO_LARGE: ValueTooLarge,
    Code.MALFORMED: BadRequest,
    Code.UNKNOWN_OPERATION: UnsupportedVersion,
    Code.UNSUPPORTED_VERSION: UnsupportedVersion,
    Code.STALE: SessionLost,
    Code.LIMIT: LimitReached,
    Code.UNAUTHENTICATED: AuthenticationFailed,
    Code.REFUSED: RequestImpossible,
    Code.UPGRADE_NEEDED: UnsupportedVersion,
    Code.STORE_FULL: StoreFull,
    Code.DENIED: AccessDenied,
}


def exception_for(code: int, message: str) -> RaftcoordError:
    """Return the exception that stands for an error code; unknown codes become `BadRequest`."""
    try:
        kind = EXCEPTION_BY_CODE[Code(code)]
    except (ValueError, KeyError):
        return BadRequest(f"unknown status {code}: {message}")
    return kind(message)
