"""Locks: Lock, RLock, RWLock and MultiLock are handles of the same locks, and exclude each other.

Names joined by "+" are those of a MultiLock.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from raftcoord import aio
from raftcoord.objects.lock import operations as ops
from raftcoord.protocol.errors import Code, NotHolder, RaftcoordError
from raftcoord.protocol.operation import Operation
from raftcoord.testing import linearizability as search
from raftcoord.testing import models
from raftcoord.testing.simulation.caller import Caller, step_timeout_s
from raftcoord.testing.simulation.checks.mutual_exclusion import (
    Grant,
    Share,
    check_release,
    fence_of,
    hold_and_release,
    query_handle,
    record_grant,
    release_grant,
)
from raftcoord.testing.simulation.kind import HOLDS_MS, Call, Kind, Theme
from raftcoord.testing.simulation.model import limits
from raftcoord.testing.simulation.model.store import (
    NOT_HOLDER,
    Hold,
    Model,
    Number,
    ObjectKind,
    OperationResult,
    Wait,
)
from raftcoord.testing.simulation.records import History, Outcome, Record, operation_of, succeeded
from raftcoord.testing.simulation.scenarios.scenario import Step

# The model: a request is granted once nothing that conflicts holds its locks or waits before it.


@dataclass(eq=False)
class Held(Hold):
    """Locks that a session was granted together; others may share them if it is `shared`."""

    names: list[bytes]
    shared: bool

    @property
    def objects(self) -> int:
        return len(self.names)


def _names_of(wait: Wait) -> list[bytes]:
    assert isinstance(wait.operation, ops.Acquire)
    return wait.operation.names


State: TypeAlias = "tuple[list[Held], list[int]]"  # who holds a lock, and the sessions that wait for it


class Locks(ObjectKind):
    """All that is held."""

    prefix = "lock"
    tag = "locks"
    may_remain = False

    def __init__(self, store: Model) -> None:
        super().__init__(store)
        self.grants: list[Held] = []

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
        self.grants = [held for held in self.grants if held.fence not in fences]

    def do_acquire(self, session_id: int, sequence: int, operation: ops.Acquire) -> OperationResult | None:
        taken = {name for wait in self.waits_before(session_id, sequence) for name in _names_of(wait)}
        for held in self.grants:
            is_full = (name for name in held.names if self._count_holders(name) >= limits.HOLDERS_MAX)
            taken.update(is_full if held.shared and operation.shared else held.names)
        free = [name for name in operation.names if name not in taken]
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


# What clients do.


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
    """Take a lock, and take it again on the inner levels, of which the store knows nothing."""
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
    """Acquire the lock as often as the step says; return on how many inner levels the caller is then."""
    for level in range(step.count):
        try:
            if not await lock.acquire(blocking=False) or lock.fence != fence:
                caller.fail("locks", f"an inner level of lock {step.name} does not have fence {fence}")
        except RaftcoordError:  # lost
            return level
    return step.count


async def _release_inner(caller: Caller, lock: aio.RLock, inner: int) -> None:
    for _ in range(inner):
        try:
            await lock.release()
        except NotHolder as error:
            caller.fail("locks", f"a release of an inner level: {error}")
        except RaftcoordError:  # lost
            pass


async def _guarded(caller: Caller, step: Step, value: str) -> None:
    """Hold a lock for a while in a guarded block, which has to end as soon as the lock is lost."""
    objects = caller.objects  # only asyncio has such blocks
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
            # These belong to the task that made the call, which cannot be cancelled alone.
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
            Call("write_lock", 4, _write_lock, waits=True, hold_ms=HOLDS_MS),
            Call("rwlock_status", 1, _rwlock_status),
        ),
        changes=("read_lock", "write_lock"),
        reads=("rwlock_status",),
    ),
)

# What callers saw; see also `testing/simulation/checks/mutual_exclusion.py`.

_ALL: Final = 1_000_000  # shares of a lock: a reader has one of them, any other holder all


def _names_held(record: Record) -> list[str]:
    """Return the locks that a grant, or the release of one, is about."""
    grant = record.argument if record.kind == "release" else record.result
    return list(grant[1]) if isinstance(grant, tuple) else record.name.split("+")


def _shares(record: Record) -> list[Share]:
    parts = 1 if record.kind == "acquire_read" else _ALL
    return [Share(f"lock {name}", parts, _ALL) for name in _names_held(record)]


_GRANTS: Final = dict.fromkeys(
    ("acquire", "acquire_read", "acquire_write", "acquire_many"), Grant("release", _shares)
)


def _check(records: list[Record], model: Model, fair_clocks: bool) -> Iterator[History]:
    return check_locks(records)


def check_locks(records: list[Record]) -> Iterator[History]:
    """Yield the history of every lock, which must be linearizable.

    Locks that have readers are left out: any of them may be gone early, in so many orders that a search does
    not come to an end. `testing/simulation/checks/mutual_exclusion.py` judges them.
    """
    object_records = [record for record in records if record.kind in (*_GRANTS, "release")]
    for name in sorted({name for record in object_records for name in record.name.split("+")}):
        calls = [record for record in object_records if name in _names_held(record)]
        kinds = {record.kind for record in calls}
        if "acquire_read" not in kinds:
            # While a MultiLock waits for its other names, those who do not wait are refused a free lock.
            refusals = "acquire_many" not in kinds
            operations = [
                one for number, record in enumerate(calls) for one in _operations(record, number, refusals)
            ]
            yield f"lock {name}", models.LockModel(), operations


def _operations(record: Record, number: int, refusals: bool) -> Iterator[search.Operation]:
    """Yield what a call did to a lock. Every grant is a holder of its own: handles exclude each other.

    Args:
        refusals: whether a lock must be held if it is refused to a call that does not wait.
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
        # Not in time: it may still have been granted for a moment, until the client released it by itself.
        yield search.Operation(client=record.client, call_at=record.call_at, input=model_input)
    else:
        yield operation_of(record, model_input, fence_of(record.result))
    # Its session may end at any time, and a grant that nobody took is released in the background.
    yield search.Operation(client=record.client, call_at=record.call_at, input=models.SessionEnd(number))


KIND: Final = Kind(models=(Locks,), themes=_THEMES, check=_check, grants=_GRANTS)
