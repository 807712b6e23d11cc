"""Model, workload and history check for locks.

`Lock`, `RLock`, `RWLock` and `MultiLock` are handles on the same locks, so they exclude each other. A step
names the locks of a `MultiLock` by joining them with "+".
"""

import asyncio
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from msgspec.structs import replace

from raftcoord import aio
from raftcoord.client.lease_handle import Block
from raftcoord.objects.lock import operations as ops
from raftcoord.protocol.errors import Code, NotHolder, RaftcoordError
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.values import pack_name
from raftcoord.testing import linearizability as search
from raftcoord.testing import models
from simulator.caller import Caller, step_timeout_s
from simulator.checks.mutual_exclusion import (
    Grant,
    Share,
    check_release,
    fence_of,
    hold_and_release,
    query_handle,
    record_grant,
    release_grant,
)
from simulator.kind import HOLDS_MS, Call, Kind, Theme
from simulator.model import limits
from simulator.model.store import (
    NOT_HOLDER,
    Hold,
    Model,
    Number,
    ObjectKind,
    OperationResult,
    Wait,
)
from simulator.records import History, Outcome, Record, operation_of, succeeded
from simulator.scenarios.scenario import Step

# Model: a request is granted once it has no conflicting holder and no waiter ahead of it.


@dataclass(eq=False)
class Held(Hold):
    """Locks that were granted to a session together. Other readers may also hold them if `shared`."""

    names: list[bytes]
    shared: bool

    @property
    def objects(self) -> int:
        return len(self.names)


def _names_of(wait: Wait) -> list[bytes]:
    assert isinstance(wait.operation, ops.Acquire)
    return wait.operation.names


State: TypeAlias = "tuple[list[Held], list[int]]"  # a lock's holders and waiting sessions


class Locks(ObjectKind):
    """Model of locks: a list of the current grants."""

    prefix = "lock"
    tag = "locks"
    may_remain = False

    def __init__(self, store: Model) -> None:
        super().__init__(store)
        self.grants: list[Held] = []
        self.lapsed: list[Held] = []  # the grants that ended with their session

    def names(self) -> Iterable[bytes]:
        held = [name for held in self.grants for name in held.names]
        return dict.fromkeys(held + [name for wait in self.waits() for name in _names_of(wait)])

    def count(self) -> int:
        return len(list(self.names()))

    def state(self, name: bytes) -> State | None:
        holders = [held for held in self.grants if name in held.names]
        waiting = [wait.session for wait in self.waits() if name in _names_of(wait)]
        return (holders, waiting) if holders or waiting else None

    def final_reads(self, name: bytes) -> Iterable[Operation[Any]]:
        return [ops.Status(name), ops.Waiters(name)]

    def held(self) -> Iterable[Hold]:
        return self.grants

    def held_by(self, session_id: int) -> Iterable[bytes]:
        return [name for held in self.grants if held.session == session_id for name in held.names]

    def end(self, ended: list[int], fences: set[Number]) -> None:
        self.lapsed += [held for held in self.grants if held.fence in fences]
        self.grants = [held for held in self.grants if held.fence not in fences]

    def offers(self, wait: Wait) -> Iterable[bytes]:
        assert isinstance(wait.operation, ops.Acquire)
        free = self._free_for(wait.session, wait.sequence, wait.operation)
        return free if len(free) >= wait.operation.count else ()

    def _free_for(self, session_id: int, sequence: int, operation: ops.Acquire) -> list[bytes]:
        taken = {name for wait in self.waits_before(session_id, sequence) for name in _names_of(wait)}
        for held in self.grants:
            is_full = (name for name in held.names if self._count_holders(name) >= limits.HOLDERS_MAX)
            taken.update(is_full if held.shared and operation.shared else held.names)
        return [name for name in operation.names if name not in taken]

    def do_acquire(self, session_id: int, sequence: int, operation: ops.Acquire) -> OperationResult | None:
        free = self._free_for(session_id, sequence, operation)
        if len(free) >= operation.count:
            self.grants.append(Held(session_id, Number(), free[: operation.count], operation.shared))
            return Code.OK, [self.grants[-1].fence, self.grants[-1].names]
        return None if operation.wait else (Code.HELD, None)

    def _count_holders(self, name: bytes) -> int:
        return sum(name in held.names for held in self.grants)

    def do_release(self, session_id: int, sequence: int, operation: ops.Release) -> OperationResult:
        for held in self.grants:
            if (held.session, held.fence.value) == (session_id, operation.fence):
                self.grants.remove(held)
                return Code.OK, None
        return NOT_HOLDER

    def read_status(self, state: State | None, operation: ops.Status) -> OperationResult:
        if state is None or not state[0]:
            return Code.OK, None
        holders, waiting = state
        return Code.OK, [holders[0].shared, [[one.session, one.fence] for one in holders], len(waiting)]

    def read_waiters(self, state: State | None, operation: ops.Waiters) -> OperationResult:
        return Code.OK, [] if state is None else state[1]


# Workload.


def _handle(caller: Caller, kind: type[Any], name: str | list[str]) -> Any:
    objects, key = caller.objects, ("lock", kind, *name)
    return objects.checkout_handle(lambda on_lost: objects.new(kind, name, on_lost=on_lost), key)


async def _lock(caller: Caller, step: Step, value: str) -> None:
    lock = _handle(caller, aio.Lock, step.name)
    granted = await caller.call(
        step, "acquire", step.timeout_ms != 0, lock.acquire(timeout=step_timeout_s(step))
    )
    await hold_and_release(caller, step, granted, lock, "release")


async def _rlock(caller: Caller, step: Step, value: str) -> None:
    """Acquire a lock, then re-acquire it several times. Nested acquisitions never reach the store."""
    lock = _handle(caller, aio.RLock, step.name)
    work = lock.acquire(timeout=step_timeout_s(step))
    granted = await caller.call_inline(step, "acquire", step.timeout_ms != 0, work)
    if succeeded(granted) and granted.result:
        record_grant(granted, lock)
        inner = await _acquire_inner(caller, step, lock, granted.result)
        await asyncio.sleep(step.hold_ms / 1000)
        await _release_inner(caller, lock, inner)
        ended = await caller.call_inline(step, "release", granted.result, release_grant(caller, lock))
        check_release(caller, ended, lock)
    caller.objects.return_handle(lock)


async def _acquire_inner(caller: Caller, step: Step, lock: aio.RLock, fence: int) -> int:
    """Re-acquire the lock `step.count` times, and return how many nested acquisitions succeeded."""
    for level in range(step.count):
        try:
            if not await lock.acquire(blocking=False) or lock.fence != fence:
                caller.fail("locks", f"re-acquiring lock {step.name} did not keep fencing token {fence}")
        except RaftcoordError:  # the lock was lost
            return level
    return step.count


async def _release_inner(caller: Caller, lock: aio.RLock, inner: int) -> None:
    for _ in range(inner):
        try:
            await lock.release()
        except NotHolder as error:
            caller.fail("locks", f"a nested release failed: {error}")
        except RaftcoordError:  # the lock was lost
            pass


async def _guarded(caller: Caller, step: Step, value: str) -> None:
    """Hold a lock in a guarded block, which must be cancelled as soon as the lock is lost."""
    objects = caller.objects  # only the asyncio API has guarded blocks
    lock = objects.checkout_handle(
        lambda on_lost: aio.Lock(step.name, objects.client, on_lost=on_lost), ("guarded", step.name)
    )
    guard = lock.guard(step_timeout_s(step))
    granted = await caller.call_inline(step, "acquire", step.timeout_ms != 0, guard.__aenter__())
    if succeeded(granted):
        record_grant(granted, lock)
        caller.objects.guarded.add(lock)
        error: BaseException | None = None
        try:
            await asyncio.sleep(step.hold_ms / 1000)
        except asyncio.CancelledError as cancelled:
            error = cancelled
        caller.objects.guarded.remove(lock)
        work = guard.__aexit__(None if error is None else type(error), error, None)
        check_release(caller, await caller.call_inline(step, "release", granted.result, work), lock)
    caller.objects.return_handle(lock)


async def _locked(caller: Caller, step: Step, value: str) -> None:
    lock = _handle(caller, aio.Lock, step.name)
    await query_handle(caller, step, "locked", lock, lock.locked())


async def _holder(caller: Caller, step: Step, value: str) -> None:
    lock = _handle(caller, aio.Lock, step.name)
    await query_handle(caller, step, "lock_holder", lock, lock.holder())


async def _waiters(caller: Caller, step: Step, value: str) -> None:
    lock = _handle(caller, aio.Lock, step.name)
    await query_handle(caller, step, "lock_waiters", lock, lock.waiters())


async def _multilock(caller: Caller, step: Step, value: str) -> None:
    lock = _handle(caller, aio.MultiLock, step.name.split("+"))
    count = min(step.count, len(lock.names))
    work = lock.acquire(timeout=step_timeout_s(step), num_locks=count)
    granted = await caller.call(step, "acquire_many", step.timeout_ms != 0, work)
    await hold_and_release(caller, step, granted, lock, "release", lambda lock: (lock.fence, lock.names_held))


async def _multilock_holders(caller: Caller, step: Step, value: str) -> None:
    lock = _handle(caller, aio.MultiLock, step.name.split("+"))
    await query_handle(caller, step, "multilock_holders", lock, lock.holders())


async def _read_lock(caller: Caller, step: Step, value: str) -> None:
    lock = _handle(caller, aio.RWLock, step.name)
    work = lock.acquire_read(timeout=step_timeout_s(step))
    granted = await caller.call(step, "acquire_read", step.timeout_ms != 0, work)
    await hold_and_release(caller, step, granted, lock, "release")


async def _nested_read(caller: Caller, step: Step, value: str) -> None:
    """Enter `step.count` read blocks inside a first one. With an even count, the outermost ends first.

    Blocks that share a grant count as one holder, from the first entry to the last exit. Only those two calls
    are confirmed by the store, so the calls in between get record kinds that the history check ignores.
    """
    objects = caller.objects  # these blocks belong to the calling task; `sync_blocks.py` nests on threads
    opened: list[tuple[aio.RWLock, Block[aio.RWLock], Record]] = []

    def is_shared(granted: Record) -> bool:
        return any(other.result == granted.result for _, _, other in opened)

    for level in range(1 + step.count):
        lock = objects.checkout_handle(lambda on_lost: aio.RWLock(step.name, objects.client, on_lost=on_lost))
        entry = replace(step, timeout_ms=None) if level else step
        block = lock.read(step_timeout_s(entry))
        granted = await caller.call_inline(entry, "acquire_read", entry.timeout_ms != 0, block.__aenter__())
        if not succeeded(granted):
            objects.return_handle(lock)
            break
        record_grant(granted, lock)
        if is_shared(granted):
            granted.kind = "share_read"
        opened.append((lock, block, granted))
        await asyncio.sleep(step.hold_ms / 1000 / (1 + step.count))
    while opened:
        lock, block, granted = opened.pop(-1 if step.count % 2 else 0)
        kind = "release" if succeeded(granted) and not is_shared(granted) else "end_share"
        ended = await caller.call_inline(step, kind, granted.result, block.__aexit__(None, None, None))
        if isinstance(ended.result, NotHolder):
            caller.fail("locks", f"leaving a read block failed: {ended.result}")
        check_release(caller, ended, lock)
        objects.return_handle(lock)


async def _write_lock(caller: Caller, step: Step, value: str) -> None:
    lock = _handle(caller, aio.RWLock, step.name)
    work = lock.acquire_write(timeout=step_timeout_s(step))
    granted = await caller.call(step, "acquire_write", step.timeout_ms != 0, work)
    await hold_and_release(caller, step, granted, lock, "release")


async def _rwlock_status(caller: Caller, step: Step, value: str) -> None:
    lock = _handle(caller, aio.RWLock, step.name)
    await query_handle(caller, step, "rwlock_status", lock, lock.status())


_NAMES: Final = ("l1", "l2")
_THEMES: Final = (
    Theme(
        "lock",
        _NAMES,
        (Call("lock", 6, _lock, waits=True, hold_ms=HOLDS_MS), Call("locked", 1, _locked)),
        changes=("lock",),
        reads=("locked",),
        is_basic=True,
    ),
    Theme(
        "reentrant",
        _NAMES,
        (
            # These locks belong to the calling task, so the call cannot be cancelled separately.
            Call("rlock", 4, _rlock, waits=True, cancelled=False, hold_ms=HOLDS_MS),
            Call("guarded", 4, _guarded, waits=True, cancelled=False, hold_ms=(30, 800, 2000)),
            Call("lock_holder", 1, _holder),
            Call("lock_waiters", 1, _waiters),
        ),
        changes=("rlock",),
        reads=("lock_holder", "lock_waiters"),
    ),
    Theme(
        "multilock",
        ("l1+l2+l3", "l3+l2", "l2+l4+l1"),
        (
            Call("multilock", 8, _multilock, waits=True, hold_ms=HOLDS_MS),
            Call("multilock_holders", 2, _multilock_holders),
        ),
        changes=("multilock",),
        reads=("multilock_holders",),
        overlaps=True,
    ),
    Theme(
        "rwlock",
        _NAMES,
        (
            Call("read_lock", 6, _read_lock, waits=True, hold_ms=HOLDS_MS),
            Call("nested_read", 3, _nested_read, waits=True, cancelled=False, hold_ms=HOLDS_MS),
            Call("write_lock", 4, _write_lock, waits=True, hold_ms=HOLDS_MS),
            Call("rwlock_status", 1, _rwlock_status),
        ),
        changes=("read_lock", "write_lock"),
        reads=("rwlock_status",),
    ),
)

# History check; see also `checks/mutual_exclusion.py`.

_ALL: Final = 1_000_000  # a lock's capacity: a reader takes one share, any other holder takes all


def _names_held(record: Record) -> list[str]:
    """Return the names of the locks that a grant or release covers."""
    grant = record.argument if record.kind == "release" else record.result
    return list(grant[1]) if isinstance(grant, tuple) else record.name.split("+")


def _shares(record: Record) -> list[Share]:
    parts = 1 if record.kind == "acquire_read" else _ALL
    return [Share(f"lock {name}", parts, _ALL) for name in _names_held(record)]


_GRANTS: Final = dict.fromkeys(
    ("acquire", "acquire_read", "acquire_write", "acquire_many"), Grant("release", _shares)
)


def _check(records: list[Record], model: Model, fair_clocks: bool) -> Iterator[History]:
    return check_locks(records, model.of(Locks).lapsed)


def check_locks(records: list[Record], lapsed: Sequence[Held] = ()) -> Iterator[History]:
    """Yield the history of each lock for the linearizability checker.

    Locks with readers are skipped: any reader may lose its grant early, in too many orders for the search to
    finish. `checks/mutual_exclusion.py` covers them.

    Args:
        lapsed: the grants that ended with their session, according to the log.
    """
    object_records = [record for record in records if record.kind in (*_GRANTS, "release")]
    for name in sorted({name for record in object_records for name in record.name.split("+")}):
        calls = [record for record in object_records if name in _names_held(record)]
        kinds = {record.kind for record in object_records if name in record.name.split("+")}
        if "acquire_read" not in kinds:
            # A waiting `MultiLock` can make a non-blocking acquire fail even though the lock is free.
            refusals = "acquire_many" not in kinds
            operations = [
                one for number, record in enumerate(calls) for one in _operations(record, number, refusals)
            ]
            if refusals:
                fences = [held.fence.assigned for held in lapsed if pack_name(name) in held.names]
                operations += _unseen_grants(calls, fences)
            yield f"lock {name}", models.LockModel(), operations


def _unseen_grants(calls: list[Record], lapsed_fences: list[int]) -> Iterator[search.Operation]:
    """Yield the operations for the lapsed grants that no call returned.

    If a waiter's session ends, the same call waits again in the next session, so it can be granted once in
    each. Meanwhile, others find the lock held. Each grant's fencing token fixes its place in the history, so
    it explains no refusal at another time.
    """
    granted = {fence_of(call.result): call for call in calls if succeeded(call) and call.result}
    for fence in lapsed_fences:
        if fence not in granted:
            holder = f"lapsed grant {fence}"
            call_at = max((call.call_at for other, call in granted.items() if other < fence), default=0)
            ends = (call.return_at for other, call in granted.items() if other > fence)
            yield search.Operation(
                client=holder,
                call_at=call_at,
                return_at=min(ends, default=math.inf),
                input=models.Acquire(holder),
                output=fence,
            )
            yield search.Operation(client=holder, call_at=call_at, input=models.SessionEnd(holder))


def _operations(record: Record, number: int, refusals: bool) -> Iterator[search.Operation]:
    """Yield the lock model's operations for a call. Each grant is a separate holder, even in one client.

    Args:
        refusals: whether a failed non-blocking acquire implies that the lock was held.
    """
    if record.kind == "release":
        yield operation_of(record, models.Release(fence_of(record.argument)), None)
        return
    model_input = models.Acquire(number) if record.argument else models.TryAcquire(number)
    refused = record.outcome is Outcome.OK and not record.result
    if refused and not record.argument:
        if refusals:
            yield operation_of(record, model_input, None)
        return
    if refused or record.outcome is Outcome.FAILED:
        # A call that timed out may still have held the lock briefly, until the client released it.
        yield search.Operation(client=record.client, call_at=record.call_at, input=model_input)
    else:
        yield operation_of(record, model_input, fence_of(record.result))
    # The session may end at any time, and an abandoned grant is released in the background.
    yield search.Operation(client=record.client, call_at=record.call_at, input=models.SessionEnd(number))


KIND: Final = Kind(models=(Locks,), themes=_THEMES, check=_check, grants=_GRANTS)
