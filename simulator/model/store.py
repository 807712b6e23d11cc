"""Reference model of the store, written to be obviously correct rather than fast.

This module has what all kinds of objects share: sessions, waits, request deduplication, confirmation, session
cleanup and time. Each kind has a self-contained model in `kinds/`.

All waits are kept in one list, in log order. After every command, the model retries them until none can be
served. Revisions and fencing tokens are placeholders (`Number`) that take their value from the real machine's
result. They only have to be larger than every earlier number.

Invariants:
  1. The readable state of an object is an immutable value, which later commands do not change.
"""

import copy
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, takewhile
from typing import Any, ClassVar, Final, TypeAlias, TypeVar

from raftcoord.machine import Applied
from raftcoord.machine.deadlines import lane_of
from raftcoord.objects.queue.operations import ClaimMany
from raftcoord.protocol.errors import Code
from raftcoord.protocol.fenced import Fenced
from raftcoord.protocol.operation import Operation, name_of, without_waiting
from raftcoord.protocol.quota import QuotaState
from raftcoord.protocol.sessions import Cancel, ClientNames, CloseSession, Confirm, Return, SessionOrigins
from raftcoord.protocol.versions import THIS_RELEASE
from simulator.model import limits
from simulator.model.deferral import Deferral
from simulator.model.quotas import QuotaModel

OperationResult: TypeAlias = "tuple[Code, Any]"
ObjectKey: TypeAlias = "tuple[str, bytes]"  # kind of object, name
EXPIRIES_PER_BATCH_MAX = 10_000
RELEASED_PER_BATCH_MAX = 1000
WAITING: OperationResult = (Code.WAITING, None)
CANCELLED: OperationResult = (Code.CANCELLED, None)
NOT_HOLDER: OperationResult = (Code.NOT_HOLDER, None)
_SESSIONS: ObjectKey = ("session", b"")


class Number:
    """A placeholder for a revision or fencing token. `value` is None until the machine reveals it."""

    def __init__(self) -> None:
        self.value: int | None = None

    def __repr__(self) -> str:
        return f"Number({self.value})"

    @property
    def assigned(self) -> int:
        """The value, which must be known by now."""
        assert self.value is not None
        return self.value


class _Anything:
    """A wildcard that equals everything, for values that the model does not track, such as sizes."""

    def __eq__(self, other: object) -> bool:
        return True

    __hash__ = None  # type: ignore[assignment]


ANYTHING: Final[Any] = _Anything()


@dataclass(frozen=True)
class Offset:
    """The value of `start` plus `places`."""

    start: Number
    places: int


class Reshaped(list[Any]):
    """The expected parts of a result whose layout the model does not predict."""

    @staticmethod
    def reshape(actual: Any) -> list[Any]:
        """Return the parts of an actual result."""
        raise NotImplementedError


def compare(expected: Any, actual: Any, on_new: Callable[[Any], None]) -> bool:
    """Whether `actual` matches `expected`. Binds unknown numbers, and passes each value to `on_new`."""
    if expected is ANYTHING:
        return True
    if isinstance(expected, Number):
        if expected.value is None:
            on_new(actual)
            expected.value = actual
        return bool(actual == expected.value)
    if isinstance(expected, Offset):
        return type(actual) is int and compare(expected.start, actual - expected.places, on_new)
    if isinstance(expected, Reshaped):
        actual = expected.reshape(actual)
    if isinstance(expected, list | tuple):
        return (
            isinstance(actual, list | tuple)
            and len(actual) == len(expected)
            and all(compare(one, other, on_new) for one, other in zip(expected, actual, strict=True))
        )
    return bool(actual == expected) and isinstance(actual, bool) == isinstance(expected, bool)


def matches_read(expected: Any, actual: Any, *, learns: bool = True) -> bool:
    """Whether a read result matches `expected`. Binds unknown numbers only on a match with `learns`."""
    unknown = [number for number in _numbers(expected) if number.value is None]
    is_seen = compare(expected, actual, lambda number: None)
    if not (is_seen and learns):
        for number in unknown:
            number.value = None
    return is_seen


def has_unknown_numbers(expected: Any) -> bool:
    """Whether a result contains a number that the machine has not revealed yet."""
    return any(number.value is None for number in _numbers(expected))


def _numbers(result: Any) -> Iterator[Number]:
    """Yield every `Number` in a result."""
    if isinstance(result, Number):
        yield result
    elif isinstance(result, Offset):
        yield result.start
    elif isinstance(result, list | tuple):
        for part in result:
            yield from _numbers(part)


def _contains_number(result: Any, number: Number) -> bool:
    """Whether a result contains this `Number`."""
    return result is number or (
        isinstance(result, list | tuple) and any(_contains_number(part, number) for part in result)
    )


@dataclass(eq=False)
class Wait:
    """A command that is waiting to be served."""

    session: int
    sequence: int
    operation: Operation[Any]
    ranges: tuple[range, ...] = ()  # the tokens of a fenced write

    @property
    def kind(self) -> str:
        """The kind of the awaited object."""
        return kind_of(self.operation)

    @property
    def object_key(self) -> ObjectKey:
        """The awaited object. Waits with the same key are served in order."""
        if isinstance(self.operation, ClaimMany):  # it is in several wait queues, so it has no single order
            return self.kind, b"%d %d" % (self.session, self.sequence)
        return object_key_of(self.operation)

    @property
    def name(self) -> bytes:
        """The name of the awaited object."""
        return self.object_key[1]


@dataclass(eq=False)
class Hold:
    """A grant that a session holds."""

    session: int
    fence: Number

    @property
    def objects(self) -> int:
        """The number of objects that the grant covers."""
        return 1


@dataclass
class Session:
    """A session's deduplication state: the confirmed floor and the stored results."""

    name: str = ""
    origin: dict[str, Any] | None = None
    floor: int = 0
    results: dict[int, OperationResult] = field(default_factory=dict)
    completed_waits: list[int] = field(default_factory=list)


def kind_of(operation: Operation[Any]) -> str:
    """Return the kind of object that an operation targets."""
    return name_of(type(operation)).partition("_")[0]


def object_key_of(operation: Operation[Any]) -> ObjectKey:
    """Return the key of an operation's object. The name is empty if it may target several objects."""
    return kind_of(operation), getattr(operation, "name", b"")


class ObjectKind:
    """Base class for the model of one kind of object.

    A subclass has one method per operation, named after it. `do_…(session_id, sequence, operation)` applies a
    write. `read_…(state, operation)` evaluates a read on a current or earlier state of the object. Both
    return None if the operation has to wait, and it is then retried later.

    Attributes:
        prefix: the first word of its operation names.
        tag: its key in `Model.counts`.
        may_remain: whether its objects may exist after all sessions have ended.
        has_objects: False for a kind that has only operations.
        rechecks_tokens: whether a fenced wait has its effect only when it is served.
    """

    prefix: ClassVar[str]
    tag: ClassVar[str]
    may_remain: ClassVar[bool] = True
    has_objects: ClassVar[bool] = True
    rechecks_tokens: ClassVar[bool] = False

    def __init__(self, store: Model) -> None:
        self.store = store

    def names(self) -> Iterable[bytes]:
        """Return the names of the existing objects. Objects that only have waiters may be omitted."""
        raise NotImplementedError

    def state(self, name: bytes) -> Any:
        """Return an object's readable state, or None if it does not exist."""
        raise NotImplementedError

    def remains(self) -> dict[bytes, Any]:
        """Return the state of the deleted objects that reads can tell from objects that never existed."""
        return {}

    def final_reads(self, name: bytes) -> Iterable[Operation[Any]]:
        """Return the reads that verify an object's state at the end of a run."""
        raise NotImplementedError

    def wait_priority(self, wait: Wait) -> int:
        """Return a wait's priority. Lower values are served first, and equal values in log order."""
        return 0

    def rank(self, wait: Wait) -> tuple[int, bytes]:
        """Return the sort key for serving waits: the priority, then a tiebreaker that precedes log order."""
        return self.wait_priority(wait), b""

    def offers(self, wait: Wait) -> Iterable[bytes]:
        """Return the objects from which a deferred wait could be served now. Has no side effects."""
        return ()

    def begin_batch(self) -> None:
        """Handle the start of a batch."""

    def begin_precheck(self) -> None:
        """Prepare a copy of the model for the trial run that decides whether a transaction is applied."""

    def on_written(self, operation: Operation[Any]) -> None:
        """Handle a successful write to an object of any kind."""

    def on_wait_abandoned(self, wait: Wait) -> None:
        """Handle a wait that was cancelled or fenced, or whose session ended."""

    def end(self, ended: list[int], fences: set[Number]) -> None:
        """Take back the loans of the `ended` sessions, and release the grants with these `fences`."""

    def held(self) -> Iterable[Hold]:
        """Return the grants of all sessions."""
        return ()

    def held_by(self, session_id: int) -> Iterable[bytes]:
        """Return the names of the objects on which a session holds something that an idle client must not."""
        return ()

    def on_confirmed(self, session_id: int, sequence: int) -> None:
        """Handle the client's confirmation that it received a result."""

    def undo(self, session_id: int, target: int) -> OperationResult | None:
        """Undo the delivery made under sequence `target`, or return None if this kind made none."""
        return None

    def prune(self) -> None:
        """Remove objects that have no state left."""

    def deadlines(self) -> Iterable[tuple[int, int, bytes]]:
        """Return (deadline in ms, tiebreaker, name) for each pending timed change."""
        return ()

    def expire(self, name: bytes) -> None:
        """Apply the timed change that is due for an object."""
        raise NotImplementedError

    def waits(self) -> list[Wait]:
        """Return the waits on all objects of this kind, in log order."""
        return [wait for wait in self.store.waits if wait.kind == self.prefix]

    def waits_before(self, session_id: int, sequence: int) -> list[Wait]:
        """Return the waits ahead of a command; all waits if the command itself is not waiting."""
        own = session_id, sequence
        return list(takewhile(lambda wait: (wait.session, wait.sequence) != own, self.waits()))

    def wait_queue(self, name: bytes) -> list[Wait]:
        """Return the waits on one object, in log order."""
        return [wait for wait in self.waits() if wait.name == name]

    def count(self) -> int:
        """Return the number of objects, including objects that only have waiters."""
        return len({*self.names(), *(wait.name for wait in self.waits())})


_K = TypeVar("_K", bound=ObjectKind)


class Model:
    """The reference model of the whole store.

    Args:
        kinds: the model class of each kind of object.
    """

    def __init__(self, kinds: Iterable[type[ObjectKind]]) -> None:
        self.kinds = {kind.prefix: kind(self) for kind in kinds}
        self.sessions: dict[int, Session] = {}
        self.ending: dict[int, Session] = {}  # ended sessions that still have waits
        self.expired: set[int] = set()  # sessions that ended by expiry
        self.waits: list[Wait] = []
        self.deferral = Deferral(self)
        self.effects: list[tuple[Wait, OperationResult]] = []
        # the order in which the machine served this batch's waits
        self.served: dict[tuple[int, int], int] = {}
        self.is_read_only: Callable[[int], bool] = lambda session: False  # has a read-only token
        self.sent_to_read: set[tuple[int, int]] = set()  # (session, sequence) that got READ_AGAIN
        self.fullness = QuotaState.HAS_ROOM
        self.quotas = QuotaModel()
        self.voided_fences: list[Number] = []  # revoked without notifying their holders
        self.now_ms = 0
        self.version = THIS_RELEASE.max_version  # the cluster version; the oracle follows the log
        self.owner_of: Callable[[int], str] = lambda session_id: ""  # a session's token
        self.permits: Callable[[str, Operation[Any]], bool] = lambda owner, operation: True
        self.release_budget = self.wait_budget = 0  # cleanup work left in this batch

    def of(self, kind: type[_K]) -> _K:
        """Return the model of one kind."""
        found = self.kinds[kind.prefix]
        assert isinstance(found, kind)
        return found

    def has_room(self, name: bytes) -> bool:
        """Whether both the store and the object's prefix accept new data."""
        return self.fullness == self.quotas.state_of(name) == QuotaState.HAS_ROOM

    # Commands.

    def apply(
        self,
        session_id: int,
        sequence: int,
        acked: Any,
        operation: Operation[Any],
        actual: tuple[int, Any] | None = None,
    ) -> OperationResult:
        """Apply a command and return its expected result. `effects` then lists the waits that it completed.

        `actual` is the result of the real store. LIMIT and BUSY are accepted only if they are justified.
        """
        self.effects = []
        session = self.sessions.get(session_id)
        if session is None:
            return Code.SESSION_LOST, None
        self._confirm(session_id, session, acked)
        result = self._apply_deduplicated(session_id, sequence, operation, actual or (Code.OK, None))
        self.serve_all()
        return result

    def _apply_deduplicated(
        self, session_id: int, sequence: int, operation: Operation[Any], actual: tuple[int, Any]
    ) -> OperationResult:
        session = self.sessions[session_id]
        if sequence in session.results:
            return session.results[sequence]
        if self.wait_of(session_id, sequence):
            return WAITING
        if sequence <= session.floor:
            return Code.STALE, None
        if limits.is_session_full(self, session_id, operation):
            return limits.SESSION_FULL
        limit = (Code.LIMIT, actual[1]) if actual[0] == Code.LIMIT else None
        if limit == limits.READERS_FULL and self.is_read_only(session_id):
            return limit
        ranges: tuple[range, ...] = ()
        if isinstance(operation, Fenced):
            ranges = tuple(range(one.first, one.first + one.count) for one in operation.guards.held)
            operation = operation.write
        if self.deferral.is_active:
            if actual[0] == Code.BUSY:
                return Code.BUSY, actual[1]
            self.deferral.check_result(session_id, operation, actual)
            if isinstance(operation, Cancel) and actual[1] == [Code.READ_AGAIN, None]:
                self.sent_to_read.add((session_id, operation.target))
        rejection = self._fencing_refusal(session_id, ranges) or limits.rejection(
            self, session_id, operation, limit
        )
        is_wait_refused = limits.refuses_fenced_wait(self, operation, len(ranges))
        result = rejection or self.attempt(
            session_id, sequence, without_waiting(operation) if is_wait_refused else operation
        )
        if is_wait_refused and result is not None and result[0] == Code.EMPTY:
            result = Code.STORE_FULL, None
        if result is None:
            self.waits.append(Wait(session_id, sequence, operation, ranges))
            return WAITING
        if not isinstance(operation, CloseSession):
            session.results[sequence] = result
        return result

    def tokens_of(self, session_id: int) -> set[int | None]:
        """Return the fencing tokens that a session holds."""
        return {hold.fence.value for hold in self._held() if hold.session == session_id}

    def _fencing_refusal(self, session_id: int, ranges: tuple[range, ...]) -> OperationResult | None:
        held = self.tokens_of(session_id) if ranges else set()
        return next(((Code.FENCED, token) for token in chain(*ranges) if token not in held), None)

    def attempt(self, session_id: int, sequence: int, operation: Operation[Any]) -> OperationResult | None:
        """Try an operation and return its result, or None if it has to wait."""
        if operation.is_read:
            result = limits.stored_form(self.read(operation))
            is_sent = result is not None and (session_id, sequence) in self.sent_to_read
            return (Code.READ_AGAIN, None) if is_sent and self.is_read_only(session_id) else result
        done: OperationResult | None = self._method("do", operation)(session_id, sequence, operation)
        if done is not None and done[0] == Code.OK:
            for kind in self.kinds.values():
                kind.on_written(operation)
        return done

    def _method(self, verb: str, operation: Operation[Any]) -> Callable[..., Any]:
        kind, _, name = name_of(type(operation)).partition("_")
        method: Callable[..., Any] = getattr(self.kinds.get(kind, self), f"{verb}_{name}")
        return method

    # Reads.

    def object_keys(self) -> list[ObjectKey]:
        """Return the keys of all existing objects."""
        return [_SESSIONS, *((prefix, name) for prefix, kind in self.kinds.items() for name in kind.names())]

    def state(self, key: ObjectKey) -> Any:
        """Return an object's readable state, or None if it does not exist."""
        if key == _SESSIONS:
            return {number: (session.name, session.origin) for number, session in self._all_sessions.items()}
        return self.kinds[key[0]].state(key[1])

    def final_reads(self, key: ObjectKey) -> Iterable[Operation[Any]]:
        """Return the reads that verify an object's state at the end of a run."""
        return () if key == _SESSIONS else self.kinds[key[0]].final_reads(key[1])

    def read(self, operation: Operation[Any]) -> OperationResult | None:
        """Return the current result of a read, or None if it has to wait in the log."""
        key = object_key_of(operation)
        return self.read_in(self.remains().get(key) or self.state(key), operation)

    def remains(self) -> dict[ObjectKey, Any]:
        """Return `ObjectKind.remains` of all kinds."""
        return {
            (prefix, name): state
            for prefix, kind in self.kinds.items()
            for name, state in kind.remains().items()
        }

    def read_in(self, state: Any, operation: Operation[Any]) -> OperationResult | None:
        """Return the result of a read on the given state of its object, or None if it has to wait."""
        result: OperationResult | None = self._method("read", operation)(state, operation)
        return result

    def read_client_names(self, state: dict[int, Any] | None, operation: ClientNames) -> OperationResult:
        return Code.OK, [(state or {}).get(number, ("", None))[0] for number in operation.sessions]

    def read_session_origins(
        self, state: dict[int, Any] | None, operation: SessionOrigins
    ) -> OperationResult:
        return Code.OK, [(state or {}).get(number, ("", None))[1] for number in operation.sessions]

    # Confirmation.

    def _confirm(self, session_id: int, session: Session, acked: Any) -> None:
        floor, *listed = acked if type(acked) is list else [acked]
        session.floor = max(session.floor, floor)
        for sequence in list(session.results):
            if sequence > session.floor or (sequence in session.completed_waits and sequence not in listed):
                continue
            del session.results[sequence]
            for kind in self.kinds.values():
                kind.on_confirmed(session_id, sequence)
            if sequence in session.completed_waits:
                session.completed_waits.remove(sequence)
        self._prune()

    def counts(self) -> dict[str, int]:
        """Return the number of objects of each kind, and of sessions, waiters and stored results."""
        counts = {kind.tag: kind.count() for kind in self.kinds.values() if kind.has_objects}
        counts["sessions"] = len(self._all_sessions)
        counts["waiters"] = len(self.open_waits)
        counts["answers"] = sum(len(session.results) for session in self._all_sessions.values())
        return counts

    @property
    def _all_sessions(self) -> dict[int, Session]:
        return self.sessions | self.ending

    def transient_counts(self) -> list[str]:
        """Return the keys of `counts` that must be 0 once all sessions have ended."""
        return ["sessions", "waiters", "answers", *(k.tag for k in self.kinds.values() if not k.may_remain)]

    def fences(self) -> set[int]:
        """Return the fencing tokens that are held, or were voided without notifying their holders."""
        held = [hold.fence for kind in self.kinds.values() for hold in kind.held()]
        return {fence.value for fence in (*held, *self.voided_fences) if fence.value is not None}

    def held_by(self, session_id: int) -> list[bytes]:
        """Return the names of the objects on which a session holds something that an idle client must not."""
        return [name for kind in self.kinds.values() for name in kind.held_by(session_id)]

    # Time and session cleanup.

    def advance(self, now_ms: int, applied: Applied | None = None) -> None:
        """Start a batch at `now_ms`: apply due expiries and cleanup. `effects` lists the completed waits."""
        self.effects = []
        self.now_ms = max(self.now_ms, now_ms)
        for kind in self.kinds.values():
            kind.begin_batch()
        self.deferral.begin_batch(applied or Applied())
        self._prune()
        self._expire_due()
        budget = self.release_budget = self.wait_budget = RELEASED_PER_BATCH_MAX
        known = self._all_sessions
        self._release([], [hold for hold in self._held() if hold.session not in known], budget)
        self._clean_up_sessions(sorted(self.ending)[:budget])
        self.release_budget = self.wait_budget = budget

    def _expire_due(self) -> None:
        """Fire timers in order. The lanes share the second half of the budget."""
        most = min(EXPIRIES_PER_BATCH_MAX, RELEASED_PER_BATCH_MAX)
        most -= self._fire(None, most // 2)
        while lanes := list(dict.fromkeys(lane_of("", name) for name, _ in self._due(None)))[:most]:
            most -= sum(self._fire(lane, most // len(lanes)) for lane in lanes)

    def _due(self, lane: int | None) -> list[tuple[bytes, str]]:
        due = sorted(
            (deadline, number, name, prefix)
            for prefix, kind in self.kinds.items()
            for deadline, number, name in kind.deadlines()
            if deadline <= self.now_ms and lane in (None, lane_of("", name))
        )
        return [(name, prefix) for _, _, name, prefix in due]

    def _fire(self, lane: int | None, most: int) -> int:
        for count in range(most):
            if not (due := self._due(lane)):
                return count
            name, prefix = due[0]
            self.kinds[prefix].expire(name)
            self.serve_all()
        return most

    def next_deadline_ms(self) -> int | None:
        """Return the time of the next timed change, or None."""
        if self.deferral.is_active:
            return 0
        return min((due[0] for kind in self.kinds.values() for due in kind.deadlines()), default=None)

    def expire(self, session_ids: list[int]) -> None:
        """End live sessions because they have expired."""
        self.expired.update(session_ids)
        self.end(session_ids)

    def end(self, session_ids: list[int]) -> None:
        """End sessions, and start cleaning up their waits and grants."""
        self.effects = []
        ended = [session_id for session_id in dict.fromkeys(session_ids) if session_id in self.sessions]
        self.ending |= {session_id: self.sessions.pop(session_id) for session_id in ended}
        self._clean_up_sessions(ended)

    def _clean_up_sessions(self, ended: list[int]) -> None:
        """Within the batch's budget, drop the sessions' waits, then the grants of sessions without waits."""
        for session_id in ended:
            waits = sorted(
                (wait for wait in self.open_waits if wait.session == session_id), key=lambda w: w.sequence
            )
            for wait in takewhile(lambda _: self.wait_budget > 0, waits):
                self._abandon_wait(wait)
                self.wait_budget -= 1 + len(limits.names_in(wait.operation)) // 32
        gone = [
            session_id
            for session_id in ended
            if not any(wait.session == session_id for wait in self.open_waits)
        ]
        for session_id in gone:
            del self.ending[session_id]
        self.release_budget = self._release(
            gone, [hold for hold in self._held() if hold.session in gone], self.release_budget
        )

    def _held(self) -> Iterable[Hold]:
        return (hold for kind in self.kinds.values() for hold in kind.held())

    def _release(self, ended: list[int], holds: list[Hold], budget: int) -> int:
        """Release `holds`, newest first, within a budget of objects. Return the remaining budget."""
        fences = set()
        for hold in sorted(holds, key=lambda hold: self._age(hold.fence), reverse=True):
            if budget > 0:
                fences.add(hold.fence)
                budget -= hold.objects
        for kind in self.kinds.values():
            kind.end(ended, fences)
        self.serve_all()
        return budget

    def _age(self, fence: Number) -> tuple[int, int]:
        """Return a sort key that is larger for newer tokens. Unknown tokens are from this batch, so
        newest.
        """
        if fence.value is not None:
            return 0, fence.value
        keys = (
            (wait.session, wait.sequence) for wait, result in self.effects if _contains_number(result, fence)
        )
        return 1, self.served.get(next(keys), -1)

    # Waits.

    @property
    def open_waits(self) -> list[Wait]:
        """The waits in a wait queue, and the woken waits whose result is not delivered yet."""
        return [*self.waits, *self.deferral.woken]

    def wait_of(self, session_id: int, sequence: int) -> Wait | None:
        """Return the wait with this session and sequence, or None."""
        return next((w for w in self.open_waits if (w.session, w.sequence) == (session_id, sequence)), None)

    def finish(self, wait: Wait, result: OperationResult) -> None:
        """Remove a wait from its wait queue with its final result."""
        self.waits.remove(wait)
        if self.deferral.defers_result(wait):
            self.deferral.woken[wait] = result
        else:
            self.deliver(wait, result)

    def deliver(self, wait: Wait, result: OperationResult) -> None:
        """Complete a wait that has left its wait queue."""
        session = self._all_sessions[wait.session]
        session.results[wait.sequence] = result
        session.completed_waits.append(wait.sequence)
        self.effects.append((wait, result))

    def _abandon_wait(self, wait: Wait) -> None:
        if self.deferral.woken.pop(wait, None) is None:
            self.waits.remove(wait)
            self.kinds[wait.kind].on_wait_abandoned(wait)

    def serve_all(self) -> None:
        """Serve waits until no more can be served."""
        while any(map(self.serve, sorted(self.waits, key=lambda wait: self.kinds[wait.kind].rank(wait)))):
            pass
        self._prune()

    def serve(self, wait: Wait) -> bool:
        """Finish a wait if that is possible, and return whether it was."""
        if self.deferral.defers_grant(wait):
            return False
        kind = self.kinds[wait.kind]
        refusal = self._fencing_refusal(wait.session, wait.ranges) if kind.rechecks_tokens else None
        # A wait that has lost a token stays in its wait queue until it could be served.
        result = (copy.deepcopy(self) if refusal else self).attempt(
            wait.session, wait.sequence, wait.operation
        )
        if refusal and result is not None:
            kind.on_wait_abandoned(wait)
            result = refusal
        if result is not None:
            self.finish(wait, result)
        return result is not None

    def _prune(self) -> None:
        for kind in self.kinds.values():
            kind.prune()

    # Session operations.

    def do_confirm(self, session_id: int, sequence: int, operation: Confirm) -> OperationResult:
        return Code.OK, None

    def do_close_session(self, session_id: int, sequence: int, operation: CloseSession) -> OperationResult:
        self.end([session_id])
        return Code.OK, None

    def do_cancel(self, session_id: int, sequence: int, operation: Cancel) -> OperationResult:
        session, target = self.sessions[session_id], operation.target
        wait = self.wait_of(session_id, target)
        if wait is not None and wait in self.deferral.woken:
            session.results[target] = self.deferral.take_result(wait)
            session.completed_waits.append(target)
        if target in session.results:
            return Code.OK, list(session.results[target])
        if wait is not None:
            self._abandon_wait(wait)
            session.completed_waits.append(target)
        elif target <= session.floor or target == sequence:
            return Code.STALE, None
        session.results[target] = CANCELLED
        return Code.OK, list(CANCELLED)

    def do_return(self, session_id: int, sequence: int, operation: Return) -> OperationResult:
        undone = (kind.undo(session_id, operation.target) for kind in self.kinds.values())
        return next((result for result in undone if result is not None), (Code.OK, 0))
