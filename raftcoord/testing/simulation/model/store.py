"""What the store means, written to be obviously right and for nothing else.

Here is what all kinds of objects share: sessions, the line of waits, dedupe, confirmation, ends, and time.
Each kind has its own part in `kinds/`, which can be read alone.

All waits are one list in the order of the log. After every command the model tries each of them again, until
none can be served any more. Numbers (revisions, fences) are boxes that get their value from the machine's
answer; all that is asked of it is to be larger than every number before.

Invariants:
  1. What reads may see of an object is a value: what happens later does not change it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any, ClassVar, Final, TypeAlias, TypeVar

from raftcoord.objects.queue.operations import ClaimMany
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation, name_of
from raftcoord.protocol.quota import QuotaState
from raftcoord.protocol.sessions import Cancel, ClientNames, CloseSession, Confirm, Return
from raftcoord.testing.simulation.model import limits

OperationResult: TypeAlias = "tuple[Code, Any]"
ObjectKey: TypeAlias = "tuple[str, bytes]"  # kind of object, name
EXPIRIES_PER_BATCH_MAX = 10_000
RELEASED_PER_BATCH_MAX = 1000
WAITING: OperationResult = (Code.WAITING, None)
CANCELLED: OperationResult = (Code.CANCELLED, None)
NOT_HOLDER: OperationResult = (Code.NOT_HOLDER, None)
_SESSIONS: ObjectKey = ("session", b"")


class Number:
    """A revision or a fence; None until the machine has named it."""

    def __init__(self) -> None:
        self.value: int | None = None

    def __repr__(self) -> str:
        return f"Number({self.value})"

    @property
    def assigned(self) -> int:
        """Its value, which the machine has named by now."""
        assert self.value is not None
        return self.value


class _Anything:
    """Equal to all that the model does not know, such as sizes."""

    def __eq__(self, other: object) -> bool:
        return True

    __hash__ = None  # type: ignore[assignment]


ANYTHING: Final[Any] = _Anything()


@dataclass(frozen=True)
class Offset:
    """So many places after a number."""

    start: Number
    places: int


def compare(expected: Any, actual: Any, on_new: Callable[[Any], None]) -> bool:
    """Tell whether the machine's answer is the model's; numbers that it names are told to `on_new`."""
    if isinstance(expected, Number):
        if expected.value is None:
            on_new(actual)
            expected.value = actual
        return bool(actual == expected.value)
    if isinstance(expected, Offset):
        return type(actual) is int and compare(expected.start, actual - expected.places, on_new)
    if isinstance(expected, list | tuple):
        return (
            isinstance(actual, list | tuple)
            and len(actual) == len(expected)
            and all(compare(one, other, on_new) for one, other in zip(expected, actual, strict=True))
        )
    return bool(actual == expected) and isinstance(actual, bool) == isinstance(expected, bool)


def matches_read(expected: Any, actual: Any, *, learns: bool = True) -> bool:
    """Tell whether a read saw this state; only then, and if it `learns`, it names the numbers of this one."""
    unknown = [number for number in _numbers(expected) if number.value is None]
    is_seen = compare(expected, actual, lambda number: None)
    if not (is_seen and learns):
        for number in unknown:
            number.value = None
    return is_seen


def has_unknown_numbers(expected: Any) -> bool:
    """Whether an answer has a number that no answer of the real machine has told yet."""
    return any(number.value is None for number in _numbers(expected))


def _numbers(result: Any) -> Iterator[Number]:
    """Yield all numbers in an answer."""
    if isinstance(result, Number):
        yield result
    elif isinstance(result, Offset):
        yield result.start
    elif isinstance(result, list | tuple):
        for part in result:
            yield from _numbers(part)


def _contains_number(result: Any, number: Number) -> bool:
    """Whether an answer has this number."""
    return result is number or (
        isinstance(result, list | tuple) and any(_contains_number(part, number) for part in result)
    )


@dataclass(eq=False)
class Wait:
    """A wait that is registered."""

    session: int
    sequence: int
    operation: Operation[Any]

    @property
    def kind(self) -> str:
        """The kind of object that it waits for."""
        return kind_of(self.operation)

    @property
    def object_key(self) -> ObjectKey:
        """The object that it waits for; waits for one place are served in order."""
        if isinstance(self.operation, ClaimMany):  # it may pass others in one line while it waits in the next
            return self.kind, b"%d %d" % (self.session, self.sequence)
        return object_key_of(self.operation)

    @property
    def name(self) -> bytes:
        """The name of that object."""
        return self.object_key[1]


@dataclass(eq=False)
class Hold:
    """Something that a session was granted."""

    session: int
    fence: Number

    @property
    def objects(self) -> int:
        """How many objects that are."""
        return 1


@dataclass
class Session:
    """One session."""

    name: str = ""
    floor: int = 0
    results: dict[int, OperationResult] = field(default_factory=dict)
    completed_waits: list[int] = field(default_factory=list)


def kind_of(operation: Operation[Any]) -> str:
    """Return the kind of object that an operation is for."""
    return name_of(type(operation)).partition("_")[0]


def object_key_of(operation: Operation[Any]) -> ObjectKey:
    """Return the object that an operation is for; the name is empty if there may be several."""
    return kind_of(operation), getattr(operation, "name", b"")


class ObjectKind:
    """One kind of object.

    A `do_…` is an operation that changes something, a `read_…` one that may be answered without the log; both
    are named like the operation. They return None if it has to wait; then it is tried again later.
    `do_…` takes session, sequence and operation. `read_…` takes the state of the object, now or earlier, and
    the operation.

    Attributes:
        prefix: the first word in the names of its operations.
        tag: as in counts.
        may_remain: whether there may be such objects when all sessions have ended.
        has_objects: whether there can be such objects; else it has only operations.
    """

    prefix: ClassVar[str]
    tag: ClassVar[str]
    may_remain: ClassVar[bool] = True
    has_objects: ClassVar[bool] = True

    def __init__(self, store: Model) -> None:
        self.store = store

    def names(self) -> Iterable[bytes]:
        """Return the names of the objects that there are; those that are only waited for may be left out."""
        raise NotImplementedError

    def state(self, name: bytes) -> Any:
        """Return all that reads may see of an object; None when there is none."""
        raise NotImplementedError

    def final_reads(self, name: bytes) -> Iterable[Operation[Any]]:
        """Return reads that replicas must answer as the model does when a run is over."""
        raise NotImplementedError

    def wait_priority(self, wait: Wait) -> int:
        """Return a number: if two waits can be served, that with the lower one is, or else the older one."""
        return 0

    def rank(self, wait: Wait) -> tuple[int, bytes]:
        """Return the turn of a wait, and what comes before its age among those with the same turn."""
        return self.wait_priority(wait), b""

    def on_wait_abandoned(self, wait: Wait) -> None:
        """A wait has ended unserved: it was cancelled, or its session ended."""

    def end(self, ended: list[int], fences: set[Number]) -> None:
        """Take back what these sessions have on loan, and what was granted under these fences."""

    def held(self) -> Iterable[Hold]:
        """Return all that sessions hold."""
        return ()

    def held_by(self, session_id: int) -> Iterable[bytes]:
        """Return the names of the objects of which this session holds what an idle client does not."""
        return ()

    def on_confirmed(self, session_id: int, sequence: int) -> None:
        """The client has this answer for good."""

    def undo(self, session_id: int, target: int) -> OperationResult | None:
        """Undo what was taken under this sequence, if something was."""
        return None

    def prune(self) -> None:
        """Forget objects of which nothing is left."""

    def deadlines(self) -> Iterable[tuple[int, int, bytes]]:
        """Return deadline, number and name of all that changes by time."""
        return ()

    def expire(self, name: bytes) -> None:
        """The deadline of this object has come."""
        raise NotImplementedError

    def waits(self) -> list[Wait]:
        """Return the waits for all objects of this kind, in order."""
        return [wait for wait in self.store.waits if wait.kind == self.prefix]

    def waits_before(self, session_id: int, sequence: int) -> list[Wait]:
        """Return the waits that are older than this command, which may be a wait itself."""
        own = session_id, sequence
        return list(takewhile(lambda wait: (wait.session, wait.sequence) != own, self.waits()))

    def wait_queue(self, name: bytes) -> list[Wait]:
        """Return the waits for one object, in order."""
        return [wait for wait in self.waits() if wait.name == name]

    def count(self) -> int:
        """Return how many objects there are."""
        return len({*self.names(), *(wait.name for wait in self.waits())})


_K = TypeVar("_K", bound=ObjectKind)


class Model:
    """The whole store.

    Args:
        kinds: of objects.
    """

    def __init__(self, kinds: Iterable[type[ObjectKind]]) -> None:
        self.kinds = {kind.prefix: kind(self) for kind in kinds}
        self.sessions: dict[int, Session] = {}
        self.ending: dict[int, Session] = {}  # sessions that have ended, and of which waits are left
        self.expired: set[int] = set()  # sessions that ended because nothing was heard of them
        self.waits: list[Wait] = []
        self.effects: list[tuple[Wait, OperationResult]] = []
        self.served: dict[tuple[int, int], int] = {}  # in which order the machine served waits in this batch
        self.is_read_only: Callable[[int], bool] = lambda session: False  # its token permits only to read
        self.sent_to_read: set[tuple[int, int]] = set()  # sessions and sequences without room for the answer
        self.fullness = QuotaState.HAS_ROOM
        self.voided_fences: list[
            Number
        ] = []  # fences that ended by a close, of which their holders are not told
        self.now_ms = 0
        self.version = 1  # of the cluster
        self.owner_of: Callable[[int], str] = lambda session_id: ""  # the token of a session
        self.permits: Callable[[str, Operation[Any]], bool] = lambda owner, operation: True
        self.release_budget = self.wait_budget = 0  # of sessions that end in this batch

    def of(self, kind: type[_K]) -> _K:
        """Return all objects of a kind."""
        found = self.kinds[kind.prefix]
        assert isinstance(found, kind)
        return found

    # One command.

    def apply(
        self,
        session_id: int,
        sequence: int,
        acked: Any,
        operation: Operation[Any],
        limit: OperationResult | None = None,
    ) -> OperationResult:
        """Apply a command, unless `limit`, the store's refusal for a bound, is right; `effects` has waits."""
        self.effects = []
        session = self.sessions.get(session_id)
        if session is None:
            return Code.SESSION_LOST, None
        self._confirm(session_id, session, acked)
        result = self._apply_deduplicated(session_id, sequence, operation, limit)
        self.serve_all()
        return result

    def _apply_deduplicated(
        self, session_id: int, sequence: int, operation: Operation[Any], limit: OperationResult | None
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
        if limit == limits.READERS_FULL and self.is_read_only(session_id):
            return limit
        rejection = limits.rejection(self, session_id, operation, limit)
        result = rejection or self.attempt(session_id, sequence, operation)
        if result is None:
            self.waits.append(Wait(session_id, sequence, operation))
            return WAITING
        session.results[sequence] = result
        return result

    def attempt(self, session_id: int, sequence: int, operation: Operation[Any]) -> OperationResult | None:
        """Do what an operation asks for; None if it has to wait."""
        if operation.is_read:
            result = limits.stored_form(self.read(operation))
            is_sent = result is not None and (session_id, sequence) in self.sent_to_read
            return (Code.READ_AGAIN, None) if is_sent and self.is_read_only(session_id) else result
        done: OperationResult | None = self._method("do", operation)(session_id, sequence, operation)
        return done

    def _method(self, verb: str, operation: Operation[Any]) -> Callable[..., Any]:
        kind, _, name = name_of(type(operation)).partition("_")
        method: Callable[..., Any] = getattr(self.kinds.get(kind, self), f"{verb}_{name}")
        return method

    # Reads.

    def object_keys(self) -> list[ObjectKey]:
        """Return all objects that there are."""
        return [_SESSIONS, *((prefix, name) for prefix, kind in self.kinds.items() for name in kind.names())]

    def state(self, key: ObjectKey) -> Any:
        """Return all that reads may see of an object; None when there is none."""
        if key == _SESSIONS:
            return {number: session.name for number, session in self._all_sessions.items()}
        return self.kinds[key[0]].state(key[1])

    def final_reads(self, key: ObjectKey) -> Iterable[Operation[Any]]:
        """Return what is read of an object when a run is over: see `ObjectKind`."""
        return () if key == _SESSIONS else self.kinds[key[0]].final_reads(key[1])

    def read(self, operation: Operation[Any]) -> OperationResult | None:
        """Return what a read answers now; None when only a wait in the log can."""
        return self.read_in(self.state(object_key_of(operation)), operation)

    def read_in(self, state: Any, operation: Operation[Any]) -> OperationResult | None:
        """Return what a read answers when its object is in this state."""
        result: OperationResult | None = self._method("read", operation)(state, operation)
        return result

    def read_client_names(self, names: dict[int, str] | None, operation: ClientNames) -> OperationResult:
        return Code.OK, [(names or {}).get(session_id, "") for session_id in operation.sessions]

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
        """Return how many of everything there are."""
        counts = {kind.tag: kind.count() for kind in self.kinds.values() if kind.has_objects}
        counts["sessions"] = len(self._all_sessions)
        counts["waiters"] = len(self.waits)
        counts["answers"] = sum(len(session.results) for session in self._all_sessions.values())
        return counts

    @property
    def _all_sessions(self) -> dict[int, Session]:
        return self.sessions | self.ending

    def transient_counts(self) -> list[str]:
        """Return which of the counts are 0 when all sessions have ended."""
        return ["sessions", "waiters", "answers", *(k.tag for k in self.kinds.values() if not k.may_remain)]

    def fences(self) -> set[int]:
        """Return the fences of all that sessions hold, or held until a close of which they are not told."""
        held = [hold.fence for kind in self.kinds.values() for hold in kind.held()]
        return {fence.value for fence in (*held, *self.voided_fences) if fence.value is not None}

    def held_by(self, session_id: int) -> list[bytes]:
        """Return the names of all objects of which this session holds what an idle client does not."""
        return [name for kind in self.kinds.values() for name in kind.held_by(session_id)]

    # Time, and the end of sessions.

    def advance(self, now_ms: int) -> None:
        """A batch with this stamp begins; `effects` then holds the waits that were completed by time."""
        self.effects = []
        self.now_ms = max(self.now_ms, now_ms)
        most = EXPIRIES_PER_BATCH_MAX
        if self.version > 1:
            most = min(most, RELEASED_PER_BATCH_MAX)
        for _ in range(most):
            due = sorted(
                (deadline, number, name, prefix)
                for prefix, kind in self.kinds.items()
                for deadline, number, name in kind.deadlines()
                if deadline <= self.now_ms
            )
            if not due:
                break
            _, _, name, prefix = due[0]
            self.kinds[prefix].expire(name)
            self.serve_all()
        budget = self.release_budget = self.wait_budget = (
            RELEASED_PER_BATCH_MAX if self.version > 1 else 2**63
        )
        known = self._all_sessions
        self._release([], [hold for hold in self._held() if hold.session not in known], budget)
        self._clean_up_sessions(sorted(self.ending)[:budget])
        self.release_budget = self.wait_budget = budget

    def next_deadline_ms(self) -> int | None:
        """Return when something changes by time."""
        return min((due[0] for kind in self.kinds.values() for due in kind.deadlines()), default=None)

    def end(self, session_ids: list[int]) -> None:
        """End these sessions."""
        self.effects = []
        ended = [session_id for session_id in dict.fromkeys(session_ids) if session_id in self.sessions]
        self.ending |= {session_id: self.sessions.pop(session_id) for session_id in ended}
        self._clean_up_sessions(ended)

    def _clean_up_sessions(self, ended: list[int]) -> None:
        """Let these sessions give up waits while there is room, and release what those without waits hold."""
        for session_id in ended:
            waits = sorted(
                (wait for wait in self.waits if wait.session == session_id), key=lambda w: w.sequence
            )
            for wait in waits[: self.wait_budget]:
                self._abandon_wait(wait)
                self.wait_budget -= 1
        gone = [
            session_id for session_id in ended if not any(wait.session == session_id for wait in self.waits)
        ]
        for session_id in gone:
            del self.ending[session_id]
        self.release_budget = self._release(
            gone, [hold for hold in self._held() if hold.session in gone], self.release_budget
        )

    def _held(self) -> Iterable[Hold]:
        return (hold for kind in self.kinds.values() for hold in kind.held())

    def _release(self, ended: list[int], holds: list[Hold], budget: int) -> int:
        """Release the newest of these holds while there is room for objects; return the room that is left."""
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
        """Return what is larger for newer fences; those without a value are of this batch, the newest."""
        if fence.value is not None:
            return 0, fence.value
        keys = (
            (wait.session, wait.sequence) for wait, result in self.effects if _contains_number(result, fence)
        )
        return 1, self.served.get(next(keys), -1)

    # Waiting.

    def wait_of(self, session_id: int, sequence: int) -> Wait | None:
        """Return the wait under this sequence."""
        return next((w for w in self.waits if (w.session, w.sequence) == (session_id, sequence)), None)

    def finish(self, wait: Wait, result: OperationResult) -> None:
        """A wait has its final answer."""
        self.waits.remove(wait)
        session = self._all_sessions[wait.session]
        session.results[wait.sequence] = result
        session.completed_waits.append(wait.sequence)
        self.effects.append((wait, result))

    def _abandon_wait(self, wait: Wait) -> None:
        self.waits.remove(wait)
        self.kinds[wait.kind].on_wait_abandoned(wait)

    def serve_all(self) -> None:
        """Serve all waits that can be served now."""
        while any(map(self._serve, sorted(self.waits, key=lambda wait: self.kinds[wait.kind].rank(wait)))):
            pass
        self._prune()

    def _serve(self, wait: Wait) -> bool:
        result = self.attempt(wait.session, wait.sequence, wait.operation)
        if result is not None:
            self.finish(wait, result)
        return result is not None

    def _prune(self) -> None:
        for kind in self.kinds.values():
            kind.prune()

    # Operations of sessions.

    def do_confirm(self, session_id: int, sequence: int, operation: Confirm) -> OperationResult:
        return Code.OK, None

    def do_close_session(self, session_id: int, sequence: int, operation: CloseSession) -> OperationResult:
        self.end([session_id])
        return Code.OK, None

    def do_cancel(self, session_id: int, sequence: int, operation: Cancel) -> OperationResult:
        session, target = self.sessions[session_id], operation.target
        wait = self.wait_of(session_id, target)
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
