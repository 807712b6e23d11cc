"""Reference model of the store's limits, which some seeds lower until they are reached.

The model does not prescribe the order in which the store checks its limits, only whether a limit is reached.
The store may reject a command only in that case, and no accepted command may exceed a limit.
"""

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from raftcoord.objects.queue.operations import Configure, Pause
from raftcoord.objects.semaphore import operations as semaphore
from raftcoord.objects.store.operations import Commit, UseReserve
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation, name_of
from raftcoord.protocol.quota import QuotaState
from raftcoord.protocol.sessions import CloseSession

if TYPE_CHECKING:
    from simulator.model.store import Model, ObjectKind, OperationResult

# Production values, which `scenarios/knobs.py` overrides.
SESSIONS_MAX = 100_000
OBJECTS_PER_KIND_MAX = 10_000_000
OPEN_SEQUENCES_MAX = 100_000
WAITERS_PER_OBJECT_MAX = 100_000
HOLDS_PER_SESSION_MAX = 50_000
HOLDERS_MAX = 100_000
QUEUE_ITEMS_MAX = 10_000_000
ONCE_KEYS_MAX = 1_000_000
PLACES_MAX = 12_000
ADMITTED_PER_BATCH_MAX = 1000
LEFTOVERS_PER_BATCH_MAX = 100
RETRY_DELAY_MS_MAX = 300_000
BATCH_ITEMS_MAX = 10_000
GET_BYTES_MAX = 8_000_000
LARGE_ANSWER_BYTES = 16_384
_OVERFULL_WAIT_RANGES_MAX: Final = 10
_REACHED_IN_A_RUN: Final = 1000

SESSION_FULL: Final = (Code.LIMIT, "too many unconfirmed sequences in this session")
READERS_FULL: Final = (
    Code.LIMIT,
    "too many calls wait, or are unconfirmed, of this token, which permits only to read",
)
NOT_STORED: Final = (SESSION_FULL, READERS_FULL)  # a retry counts as a new command


def may_lack_dead_letters() -> bool:
    """Whether creating a dead-letter queue may fail, in which case its items are redelivered."""
    return OBJECTS_PER_KIND_MAX < _REACHED_IN_A_RUN


def names_in(operation: Operation[Any]) -> list[bytes]:
    """Return the names of the objects that an operation targets."""
    names: list[bytes] = getattr(operation, "names", None) or [getattr(operation, "name", b"")]
    return names


def is_session_full(model: Model, session_id: int, operation: Operation[Any]) -> bool:
    """Whether a session has too many stored results and waits to accept this operation."""
    count = len(model.sessions[session_id].results) + _count_waits(model, session_id)
    if isinstance(operation, CloseSession):
        return False
    return count >= OPEN_SEQUENCES_MAX * (2 if operation.gives_back else 1)


def rejection(
    model: Model, session_id: int, operation: Operation[Any], limit: OperationResult | None
) -> OperationResult | None:
    """Return the expected rejection of a new operation, or None if it must be accepted.

    `limit` is the limit error that the real store returned, if any. It is accepted only if justified.
    """
    if isinstance(operation, Pause | Configure) and operation.name in model.kinds["queue"].names():
        return None
    if isinstance(operation, semaphore.Configure) and operation.name in model.kinds["semaphore"].names():
        return None
    if isinstance(operation, UseReserve):
        is_over_quota = model.fullness is QuotaState.OVERFULL
    else:
        is_over_quota = model.fullness.rejects(operation.stores)
    if is_over_quota:
        return Code.STORE_FULL, None
    if prefixes := model.quotas.refusing(operation):
        return Code.STORE_FULL, f"the prefix '{prefixes[0]}' is over its quota"
    return limit if limit is not None and may_reject(model, session_id, operation) else None


def refuses_fenced_wait(model: Model, operation: Operation[Any], ranges: int) -> bool:
    """Whether an overfull store refuses to let a write wait, because it has too many token ranges."""
    return operation.waits and ranges > _OVERFULL_WAIT_RANGES_MAX and model.fullness is QuotaState.OVERFULL


def may_reject(model: Model, session_id: int, operation: Operation[Any]) -> bool:
    """Whether a limit that applies to this operation is reached."""
    if isinstance(operation, UseReserve):
        return may_reject(model, session_id, operation.write)
    if isinstance(operation, Commit):
        alone = any(may_reject(model, session_id, change) for change in operation.changes)
        return alone or _exceed_limit_together(model, session_id, operation.changes)
    kind = model.kinds.get(name_of(type(operation)).partition("_")[0])
    if kind is None:
        return False
    names, known = names_in(operation), _names_of(kind)
    new = [name for name in names if name not in known]
    takes = operation.grants or getattr(operation, "ephemeral", False)
    return (
        (bool(new) and len(known) + len(new) > OBJECTS_PER_KIND_MAX)
        or (
            operation.waits
            and any(
                length >= WAITERS_PER_OBJECT_MAX and name in names
                for (name, _), length in _wait_queue_lengths(kind).items()
            )
        )
        or (takes and not may_hold(model, session_id, 1))
    )


def may_hold(model: Model, session_id: int, count: int) -> bool:
    """Whether a session may hold `count` more grants. Each of its waits counts as a grant."""
    return _count_held(model, session_id) + _count_waits(model, session_id) + count <= HOLDS_PER_SESSION_MAX


def _exceed_limit_together(model: Model, session_id: int, changes: Iterable[Operation[Any]]) -> bool:
    """Whether the changes of a transaction exceed a limit in combination."""
    new: Counter[str] = Counter()
    grants = 0
    for change in changes:
        tag = name_of(type(change)).partition("_")[0]
        new[tag] += len(set(names_in(change)) - _names_of(model.kinds[tag]))
        grants += getattr(change, "ephemeral", False)
    made = [(len(_names_of(model.kinds[tag])), count) for tag, count in new.items()]
    if any(count and existing + count > OBJECTS_PER_KIND_MAX for existing, count in made):
        return True
    return grants > 0 and not may_hold(model, session_id, grants)


def exceeded_limit(model: Model) -> str | None:
    """Describe a limit that the store exceeds, or return None."""
    if min(OBJECTS_PER_KIND_MAX, WAITERS_PER_OBJECT_MAX, HOLDS_PER_SESSION_MAX) > _REACHED_IN_A_RUN:
        return None
    for kind in model.kinds.values():
        if len(_names_of(kind)) > OBJECTS_PER_KIND_MAX:
            return f"{len(_names_of(kind))} {kind.tag}"
        if any(length > WAITERS_PER_OBJECT_MAX for length in _wait_queue_lengths(kind).values()):
            return f"wait queues of {kind.tag}: {_wait_queue_lengths(kind)}"
    for session_id in model.sessions:
        if _count_held(model, session_id) > HOLDS_PER_SESSION_MAX:
            return f"grants of session {session_id}: {_count_held(model, session_id)}"
    return None


def stored_form(result: OperationResult | None) -> OperationResult | None:
    """Return the result of a logged read. Sessions store results, so a large one becomes READ_AGAIN."""
    if result is None or result[0] != Code.OK or _bytes_of(result[1]) <= LARGE_ANSWER_BYTES:
        return result
    return Code.READ_AGAIN, None


def _bytes_of(value: Any) -> int:
    if isinstance(value, list | tuple):
        return sum(48 + _bytes_of(part) for part in value)
    return len(value) if isinstance(value, bytes | str) else 0


def is_full(kind: ObjectKind) -> bool:
    """Whether this kind has reached its limit of objects."""
    return len(_names_of(kind)) >= OBJECTS_PER_KIND_MAX


def _names_of(kind: ObjectKind) -> set[bytes]:
    return {*kind.names(), *(name for wait in kind.waits() for name in names_in(wait.operation))}


def _wait_queue_lengths(kind: ObjectKind) -> Counter[tuple[bytes, int]]:
    """Return the length of each wait queue. A queue object has two: getters and putters."""
    return Counter(
        (name, kind.wait_priority(wait)) for wait in kind.waits() for name in names_in(wait.operation)
    )


def _count_held(model: Model, session_id: int) -> int:
    return sum(hold.session == session_id for kind in model.kinds.values() for hold in kind.held())


def _count_waits(model: Model, session_id: int) -> int:
    return sum(wait.session == session_id for wait in model.open_waits)
