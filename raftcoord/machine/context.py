"""Shared by all kinds of objects: sessions, the counter, completed waits, and copy-on-write.

Invariants:
  1. `next_number` hands out each number once; revisions, fences and incarnations all come from it.
  2. Code that changes a session or an object calls `touch` on it first, so that a snapshot under way sees
     the state as of its beginning.
  3. A grant is in `Session.holds` under its fence, and in the object that granted it. After the end of the
     session it is in `unreleased` instead, until it is released.
  4. `store_bytes` is exact: what is stored or dropped is counted at once (see `sizes.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sized
from typing import Any, Final

from raftcoord.machine.deadlines import Deadlines
from raftcoord.machine.outcome import CANCELLED, OK, STALE, Applied, Completed, Result
from raftcoord.machine.reader_quota import ReaderQuota
from raftcoord.machine.revision_times import RevisionTimes
from raftcoord.machine.session import Hold, Loan, Session
from raftcoord.machine.sizes import (
    FIXED_SIZE_TYPES,
    OBJECT_BYTES,
    RESULT_BYTES,
    SLOT_BYTES,
    size_of,
    size_of_stored,
)
from raftcoord.machine.snapshot import CopyOnWrite, SnapshotObject
from raftcoord.machine.wait_queue import (
    BROADCAST_EXEMPT_WAITERS,
    BROADCAST_WAITERS_MAX,
    WAIT_QUEUE_LENGTH_MAX,
    WAITERS_PER_OBJECT_MAX,
    Kind,
    Waiter,
    Waiters,
)
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.versions import (
    BOUNDED_WAIT_QUEUES_SINCE,
    REVISION_TIMES_SINCE,
    WAIT_START_TIMES_SINCE,
)

HOLDS_PER_SESSION_MAX: Final = 50_000  # grants, and the waits that may become grants
LARGE_ANSWER_BYTES: Final = 16 * 1024
_READ_AGAIN: Final[Result] = (int(Code.READ_AGAIN), None)
TOO_MANY_WAITERS: Result = (int(Code.LIMIT), "too many waiters on this object")
TOO_MANY_BROADCAST_WAITERS: Result = (int(Code.LIMIT), "too many calls wait for events, variables and topics")
TOO_MANY_HOLDS: Result = (int(Code.LIMIT), "too many locks, leases and claims in this session")


class Context:
    """The part of the machine that kinds may use.

    Attributes:
        facts: what holds for the whole cluster, by name. Only the leader's own operations change it.
        store_bytes: how much the store holds.
        readers: what those hold of it who may only read.
        unreleased: what ended sessions still hold, in the order of the fences.
        moments: when numbers were given out; there are none before version 2 of the cluster.
        clock: the time of the cluster at the leader. Only answers to reads may depend on it.
        wall_clock: the time of day at the leader, for the same use.
        permits: whether the bearer of a token may have this done now, as the log says.
        kinds: of objects, by their tags.
        crowd: how many waits stand behind the first `BROADCAST_EXEMPT_WAITERS` of their objects, where a whole line is
            answered. One transaction may answer all of them.
        put_off: amid a transaction: objects whose waits are served when all changes are made, and by what.
    """

    def __init__(self) -> None:
        self.metadata: dict[str, int] = {}
        self.reader_quota = ReaderQuota(self.metadata)
        self.sessions: dict[int, Session] = {}
        self.orphaned_holds: dict[int, Hold] = {}
        self.kinds: dict[str, Any] = {}
        self.deferred_wakeups: dict[Any, Callable[[Any], None]] | None = None
        self.store_bytes = 0
        self.number = 0
        self.now_ms = 0
        self.deadlines = Deadlines()
        self.waiter_count = 0
        self.broadcast_waiters = 0
        self.applied = Applied()
        self.cow = CopyOnWrite()
        self.touch = self.cow.touch
        self.revision_times = RevisionTimes()
        self.clock: Callable[[], int] = lambda: 0
        self.wall_clock: Callable[[], int] = lambda: 0
        self.permits: Callable[[str, Operation[Any]], bool] = lambda principal, operation: True

    def __repr__(self) -> str:
        return f"<Context sessions={len(self.sessions)} number={self.number} waiters={self.waiter_count}>"

    @property
    def version(self) -> int:
        """The cluster's version, which decides the effects of operations and the form of snapshots."""
        return self.metadata.get("version", 1)

    @property
    def is_at_rest(self) -> bool:
        """Whether nobody waits or holds anything, and no snapshot is under way."""
        is_idle = not (self.sessions or self.orphaned_holds or self.waiter_count or self.broadcast_waiters)
        return is_idle and self.cow.is_at_rest and self.deadlines.is_at_rest

    def next_number(self) -> int:
        """Return the next revision, fence or incarnation."""
        self.number += 1
        return self.number

    def record_revision_time(self) -> None:
        """Note how far the store has counted, if that is due."""
        if self.version >= REVISION_TIMES_SINCE:
            self.touch(self.revision_times)
            self.revision_times.record(self.number, self.now_ms)
            self.grow(self.revision_times, self.revision_times.stored_bytes - self.revision_times.size_bytes)

    def ago_ms(self, time_ms: int | None) -> int | None:
        """Return how long ago that was, for the answer to a read; None if it is not known."""
        return None if time_ms is None else max(self.now_ms, self.clock()) - time_ms

    @property
    def wait_start_ms(self) -> int:
        """The time that a wait notes as its beginning; 0 for none, as before version 2 of the cluster."""
        return self.now_ms if self.version >= WAIT_START_TIMES_SINCE else 0

    def grow(self, item: SnapshotObject, by_bytes: int) -> None:
        """Count that a session or an object takes so many bytes more; less if the number is below 0."""
        item.size_bytes += by_bytes
        self.store_bytes += by_bytes

    def grow_session(self, session: Session, by_bytes: int) -> None:
        """Count that a session takes so many bytes more."""
        self.grow(session, by_bytes)
        if session.is_reader:
            self.reader_quota.charge(session.token, by_bytes)

    def load(self, decode: Callable[[list[Any]], SnapshotObject], stored: Iterable[list[Any]]) -> None:
        """Decode sessions or objects of a snapshot, and count their bytes; `decode` counts only waits."""
        for fields in stored:
            bytes_before = self.store_bytes
            item = decode(fields)
            size_bytes = size_of_stored(fields)
            item.size_bytes += size_bytes - (self.store_bytes - bytes_before)
            self.store_bytes = bytes_before + size_bytes

    # Answers.

    def cacheable_result(
        self, session: Session, operation: Operation[Any], result: Result, size_bytes: int | None = None
    ) -> Result:
        """Return the answer that a session stores for an operation from the log.

        Thousands may wait for one large value. If each session stored it, a single `set` could fill the
        store. So they are told to read it, and reads store nothing. So is who may only read, if his room has
        been used up meanwhile.
        """
        code, payload = result
        if code != OK or not operation.is_read or type(payload) in FIXED_SIZE_TYPES:
            return result
        if session.is_reader and not self.reader_quota.has_room_for(session.token):
            return _READ_AGAIN
        size_bytes = size_of(payload) if size_bytes is None else size_bytes
        return _READ_AGAIN if size_bytes > LARGE_ANSWER_BYTES else result

    def cache_result(
        self,
        session: Session,
        sequence: int,
        result: Result,
        size_bytes: int | None = None,
        extra_bytes: int = 0,
    ) -> None:
        """Store the answer of a command.

        Args:
            size_bytes: of its payload, if that is known.
            further_bytes: that the session takes besides.
        """
        results = session.results
        results[sequence] = result
        if type(result[1]) not in FIXED_SIZE_TYPES:
            size_bytes = size_of(result[1]) if size_bytes is None else size_bytes
            session.payload_bytes[sequence] = session.payload_bytes.get(sequence, 0) + size_bytes
            extra_bytes += size_bytes
        delta = len(results) - session.counted_results
        if delta:
            session.counted_results += delta
            extra_bytes += delta * RESULT_BYTES
        if extra_bytes:
            self.grow_session(session, extra_bytes)

    def account_results(self, session: Session) -> None:
        """Count the answers that a session has more, or fewer. Mostly a command confirms one and gets one."""
        delta = len(session.results) - session.counted_results
        if delta:
            session.counted_results += delta
            self.grow_session(session, delta * RESULT_BYTES)

    def cache_wait_result(
        self, session: Session, sequence: int, result: Result, size_bytes: int | None = None
    ) -> None:
        """Store the answer of a registered wait: the floor does not drop it."""
        self.cache_result(session, sequence, result, size_bytes, SLOT_BYTES)
        session.registered.add(sequence)

    def replace_result(self, session: Session, sequence: int, result: Result) -> None:
        """Store another answer in place of one, whose loan has ended."""
        self.grow_session(session, -session.payload_bytes.pop(sequence, 0))
        self.cache_result(session, sequence, result)

    def add_loan(self, session: Session, sequence: int, loan: Loan) -> None:
        """Lend items with the answer under this sequence, which is stored next."""
        self.grow_session(session, session.add_loan(sequence, loan))

    # Grants and waits.

    def can_hold(self, session: Session, count: int = 1) -> bool:
        """Whether the session may have so many more grants, now or after a wait."""
        return len(session.holds) + len(session.waits) + count <= HOLDS_PER_SESSION_MAX

    def add_hold(self, session: Session, kind: Kind, name: bytes) -> int:
        """Record a new grant of the session; return its fence."""
        self.number += 1
        session.holds[self.number] = (kind, name)
        return self.number

    def remove_hold(self, session_id: int, fence: int) -> None:
        """Remove a grant of the session, which may have ended."""
        session = self.sessions.get(session_id)
        if session is not None:
            del session.holds[fence]
        else:
            self.orphaned_holds.pop(fence, None)  # it may be the one that is being released

    def restore_hold(self, session_id: int, fence: int, kind: Kind, name: bytes) -> None:
        """Note a grant that a snapshot has in its object."""
        session = self.sessions.get(session_id)
        (self.orphaned_holds if session is None else session.holds)[fence] = (kind, name)

    def can_enqueue(self, wait_queue: Sized) -> bool:
        """Whether another wait fits into this line."""
        length = len(wait_queue)
        return length < WAITERS_PER_OBJECT_MAX and (
            length < WAIT_QUEUE_LENGTH_MAX or self.version < BOUNDED_WAIT_QUEUES_SINCE
        )

    def can_enqueue_broadcast(self, wait_queue: Sized, session: Session) -> bool:
        """Whether another wait fits into a line that is answered as a whole.

        Who may only read gets half of the room: else readers could keep others from waiting.
        """
        limit = BROADCAST_WAITERS_MAX // 2 if session.is_reader else BROADCAST_WAITERS_MAX
        return (
            len(wait_queue) < BROADCAST_EXEMPT_WAITERS
            or self.broadcast_waiters < limit
            or self.version < BOUNDED_WAIT_QUEUES_SINCE
        )

    def enqueue_waiter(self, waiters: Waiters, waiter: Waiter) -> None:
        """Put a wait at the end of a line that has room for it."""
        if waiter.kind.wakes_all_waiters and len(waiters) >= BROADCAST_EXEMPT_WAITERS:
            self.broadcast_waiters += 1
        waiters[waiter.session, waiter.sequence] = waiter
        session = self.sessions[waiter.session]
        session.waits[waiter.sequence] = waiter
        self._account_wait(session, waiter, 1)

    def dequeue_waiter(self, waiters: Waiters, waiter: Waiter) -> None:
        """Remove a wait from its line."""
        del waiters[waiter.session, waiter.sequence]
        if waiter.kind.wakes_all_waiters and len(waiters) >= BROADCAST_EXEMPT_WAITERS:
            self.broadcast_waiters -= 1

    def complete_wait(
        self, waiters: Waiters, waiter: Waiter, code: int, payload: Any, size_bytes: int | None = None
    ) -> None:
        """Remove a wait from its line and store its final answer.

        Args:
            size_bytes: of the payload, if many waits get the same one.
        """
        self.dequeue_waiter(waiters, waiter)
        session = self.sessions[waiter.session]
        self.touch(session)
        self.remove_session_wait(session, waiter)
        code, payload = self.cacheable_result(session, waiter.operation, (code, payload), size_bytes)
        self.cache_wait_result(session, waiter.sequence, (code, payload), size_bytes)
        self.applied.completed.append(Completed(waiter.session, waiter.sequence, code, payload))

    def remove_session_wait(self, session: Session, waiter: Waiter) -> None:
        """Remove a wait from its session; the caller removes it from its line."""
        del session.waits[waiter.sequence]
        self._account_wait(session, waiter, -1)

    def _account_wait(self, session: Session, waiter: Waiter, sign: int) -> None:
        self.waiter_count += sign
        self.store_bytes += sign * waiter.size_bytes
        if session.token:
            held_bytes = sign * (waiter.size_bytes + OBJECT_BYTES + len(waiter.name))  # it may have made that
            session.waits_bytes += held_bytes
            if session.is_reader:
                self.reader_quota.charge(session.token, held_bytes)

    def cancel(self, session: Session, sequence: int, target: int) -> Result:
        """End the wait under `target` for the command under `sequence`; return its final [code, payload]."""
        result = session.results.get(target)
        if result is not None:
            return OK, list(result)
        waiter = session.waits.get(target)
        if waiter is None:
            if target <= session.floor or target == sequence:
                return STALE
            self.cache_result(session, target, CANCELLED)  # if the request still arrives, it is not applied
            return OK, list(CANCELLED)
        waiter.kind.remove_waiter(waiter)
        self.remove_session_wait(session, waiter)
        self.cache_wait_result(session, target, CANCELLED)
        waiter.kind.serve(waiter.name)
        return OK, list(CANCELLED)
