"""Model, workload and history check for variables, including TTLs and ephemeral variables."""

import math
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Any, Final

from raftcoord import aio
from raftcoord.objects.variable import operations as ops
from raftcoord.protocol.errors import BadRequest, Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.values import pack_value, unpack_value
from raftcoord.protocol.versions import KEPT_OWNER_SINCE
from raftcoord.testing import linearizability as search
from raftcoord.testing import models
from simulator.caller import Caller, step_timeout_s
from simulator.kind import Call, Kind, Theme
from simulator.model.store import (
    ANYTHING,
    Hold,
    Model,
    Number,
    ObjectKind,
    OperationResult,
)
from simulator.records import History, Outcome, Record, group_by_name, operation_of
from simulator.scenarios.scenario import Step

# Model.


@dataclass
class Variable:
    """A variable that is set."""

    value: bytes
    revision: Number
    deadline_ms: int | None = None
    owner: int | None = None


class Variables(ObjectKind):
    """Model of variables."""

    prefix = "variable"
    tag = "variables"

    def __init__(self, store: Model) -> None:
        super().__init__(store)
        self.table: dict[bytes, Variable] = {}

    def names(self) -> Iterable[bytes]:
        return self.table

    def state(self, name: bytes) -> tuple[bytes, Number] | None:
        variable = self.table.get(name)
        return None if variable is None else (variable.value, variable.revision)

    def final_reads(self, name: bytes) -> Iterable[Operation[Any]]:
        return [ops.Get(name, wait=False)]

    def held(self) -> Iterable[Hold]:
        ephemeral = ((variable.owner, variable.revision) for variable in self.table.values())
        return [Hold(owner, revision) for owner, revision in ephemeral if owner is not None]

    def end(self, ended: list[int], fences: set[Number]) -> None:
        for name, variable in list(self.table.items()):
            if variable.owner is not None and variable.revision in fences:
                del self.table[name]

    def deadlines(self) -> Iterable[tuple[int, int, bytes]]:
        for name, variable in self.table.items():
            if variable.deadline_ms is not None:
                yield variable.deadline_ms, variable.revision.assigned, name

    def expire(self, name: bytes) -> None:
        del self.table[name]

    def read_get(self, state: tuple[bytes, Number] | None, operation: ops.Get) -> OperationResult | None:
        if state is not None:
            return Code.OK, state
        return None if operation.wait else (Code.UNSET, None)

    def read_watch(self, state: tuple[bytes, Number] | None, operation: ops.Watch) -> OperationResult | None:
        revision = 0 if state is None else state[1].value
        if revision != operation.seen_revision:
            return Code.OK, state or (None, 0)
        return None if operation.wait else (Code.EMPTY, None)

    def _assign(self, name: bytes, value: bytes, deadline_ms: int | None) -> Number:
        self.table[name] = Variable(value, Number(), deadline_ms)
        return self.table[name].revision

    def _replace_value(self, name: bytes, value: bytes) -> Number:
        """Write a value that keeps the lifetime. It does not outlive an owner that has no session left."""
        variable = self.table[name] = replace(self.table[name], value=value, revision=Number())
        if variable.owner is not None and variable.owner not in self.store.sessions | self.store.ending:
            del self.table[name]
        return variable.revision

    def _deadline_ms(self, ttl_ms: int) -> int | None:
        return self.store.now_ms + ttl_ms if ttl_ms else None

    def do_set(self, session_id: int, sequence: int, operation: ops.Set) -> OperationResult:
        revision = self._assign(operation.name, operation.value, self._deadline_ms(operation.ttl_ms))
        if operation.ephemeral:
            self.table[operation.name].owner = session_id
        return Code.OK, revision

    def matches(self, name: bytes, condition: ops.Condition) -> bool:
        """Whether a variable matches a condition: a revision, a packed value, or None for unset."""
        current = self.table.get(name)
        if current is None or condition is None:
            return current is None and condition is None
        if isinstance(condition, int):
            return current.revision.value == condition
        return current.value == condition or self._equal(current.value, condition)

    def do_compare_and_set(
        self, session_id: int, sequence: int, operation: ops.CompareAndSet | ops.Update
    ) -> OperationResult:
        if isinstance(operation, ops.Update):
            if self.matches(operation.name, operation.revision):
                return Code.OK, self._replace_value(operation.name, operation.value)
            return Code.CONFLICT, self.state(operation.name)
        holds = self.matches(operation.name, operation.condition)
        if holds:
            deadline_ms = self._deadline_ms(operation.ttl_ms)
            return Code.OK, self._assign(operation.name, operation.value, deadline_ms)
        return Code.CONFLICT, self.state(operation.name)

    def do_swap(self, session_id: int, sequence: int, operation: ops.Swap) -> OperationResult:
        previous, _ = self.state(operation.name) or (b"", None)
        self._assign(operation.name, operation.value, None)
        is_marked = previous and previous.find(operation.marker, 0, ops.MARKER_WITHIN_BYTES) >= 0
        return Code.OK, previous if is_marked else None

    @staticmethod
    def _equal(left: bytes, right: bytes) -> bool:
        try:
            return bool(unpack_value(left) == unpack_value(right))
        except BadRequest:
            return False

    def do_add(self, session_id: int, sequence: int, operation: ops.Add) -> OperationResult:
        current = self.table.get(operation.name)
        numbers = []
        for blob in (pack_value(0) if current is None else current.value, operation.delta):
            try:
                numbers.append(unpack_value(blob))
            except BadRequest:
                return Code.WRONG_TYPE, None
        if not {type(number) for number in numbers} <= {int, float}:
            return Code.WRONG_TYPE, None
        number = numbers[0] + numbers[1]
        if type(number) is int and number >= 2**63:
            return Code.OVERFLOW, None
        try:
            total = pack_value(math.nan if math.isnan(number) else number)
        except ValueError:
            return Code.OVERFLOW, None
        if current is not None and self.store.version >= KEPT_OWNER_SINCE:
            return Code.OK, [total, self._replace_value(operation.name, total)]
        deadline_ms = self._deadline_ms(operation.ttl_ms) if current is None else current.deadline_ms
        return Code.OK, [total, self._assign(operation.name, total, deadline_ms)]

    def read_ttl(self, state: tuple[bytes, Number] | None, operation: ops.Ttl) -> OperationResult:
        return (Code.UNSET, None) if state is None else (Code.OK, ANYTHING)

    def do_touch(self, session_id: int, sequence: int, operation: ops.Touch) -> OperationResult:
        current = self.table.get(operation.name)
        if current is not None:
            current.deadline_ms = self._deadline_ms(operation.ttl_ms)
        return Code.OK, current is not None

    def take_over_limit(self, name: bytes) -> int:
        """Delete a variable that looks like the stored state of a rate limit, and return its time or 0."""
        current = self.table.get(name)
        try:
            until = None if current is None else unpack_value(current.value)
        except BadRequest:
            return 0
        if current is None or type(until) is not int or until <= 0:
            return 0
        if current.deadline_ms != max(1, math.ceil(Fraction(until, 1000))):
            return 0
        del self.table[name]
        return until

    def do_delete(self, session_id: int, sequence: int, operation: ops.Delete) -> OperationResult:
        current = self.table.get(operation.name)
        if operation.revision and (current is None or current.revision.value != operation.revision):
            return Code.CONFLICT, self.state(operation.name)
        if current is not None:
            del self.table[operation.name]
        return Code.OK, current is not None


# Workload.


def _handle(caller: Caller, name: str) -> aio.Variable:
    """Return the process's cached handle. Odd-numbered clients use typed handles."""
    objects = caller.objects
    kind = {"v": str, "n": int}.get(name[0]) if objects.number % 2 else None
    typed = {} if kind is None else {"type": kind}
    return objects.get_or_create(("variable", name), lambda: objects.new(aio.Variable, name, **typed))


def _last_read(caller: Caller) -> dict[str, aio.Versioned]:
    """Return the last value that the process read from each variable."""
    return caller.objects.get_or_create("variables seen", dict)


async def _set(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "set", value, _handle(caller, step.name).set(value))


async def _set_with_ttl(caller: Caller, step: Step, value: str) -> None:
    ttl_s = step.hold_ms / 1000
    work = _handle(caller, step.name).set(value, ttl=ttl_s)
    await caller.call(step, "set_for_a_while", (value, ttl_s), work)


async def _set_ephemeral(caller: Caller, step: Step, value: str) -> None:
    work = _handle(caller, step.name).set(value, ephemeral=True)
    await caller.call(step, "set_ephemeral", value, work)


async def _get(caller: Caller, step: Step, value: str) -> None:
    work = _handle(caller, step.name).get_versioned(step_timeout_s(step))
    record = await caller.call(step, "get", None, work)
    if record.outcome is Outcome.OK:
        _last_read(caller)[step.name] = record.result


async def _compare_and_set(caller: Caller, step: Step, value: str) -> None:
    seen = _last_read(caller).get(step.name)
    expected = aio.UNSET if seen is None else seen.value
    work = _handle(caller, step.name).compare_and_set(expected, value)
    await caller.call(step, "compare_and_set", (expected, value), work)


async def _compare_revision_and_set(caller: Caller, step: Step, value: str) -> None:
    seen = _last_read(caller).get(step.name)
    revision = 0 if seen is None else seen.revision
    work = _handle(caller, step.name).compare_and_set(value=value, revision=revision)
    await caller.call(step, "compare_revision_and_set", (revision, value), work)


async def _add(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "add", step.count, _handle(caller, step.name).add(step.count))


async def _update(caller: Caller, step: Step, value: str) -> None:
    def function(present: int) -> int:
        return present + step.count

    work = _handle(caller, step.name).update(function, step_timeout_s(step), default=0)
    await caller.call(step, "update", step.count, work)


async def _update_in_transaction(caller: Caller, step: Step, value: str) -> None:
    variable = aio.Variable[int](step.name, client=caller.objects.client)  # also in a synchronous client

    async def function(transaction: aio.Transaction) -> int:
        total: int = await transaction.get(variable, 0) + step.count
        transaction.set(variable, total)
        return total

    await caller.call(step, "update", step.count, variable.client.transact(function, "4s"))


async def _set_ephemeral_count(caller: Caller, step: Step, value: str) -> None:
    work = _handle(caller, step.name).set(step.count, ephemeral=True)
    await caller.call(step, "set_ephemeral", step.count, work)


async def _add_with_ttl(caller: Caller, step: Step, value: str) -> None:
    ttl_s = step.hold_ms / 1000
    work = _handle(caller, step.name).add(step.count, ttl=ttl_s)
    await caller.call(step, "add_for_a_while", (step.count, ttl_s), work)


async def _update_with_ttl(caller: Caller, step: Step, value: str) -> None:
    def function(present: int) -> int:
        return present + step.count

    ttl_s = step.hold_ms / 1000
    work = _handle(caller, step.name).update(function, step_timeout_s(step), default=0, ttl=ttl_s)
    await caller.call(step, "update_for_a_while", (step.count, ttl_s), work)


async def _take_count(caller: Caller, step: Step, value: str) -> None:
    seen: list[Any] = []

    def function(present: Any) -> Any:
        seen.append(present)
        return aio.UNSET

    async def take() -> Any:
        await _handle(caller, step.name).update(function, step_timeout_s(step), default=aio.UNSET)
        return seen[-1]

    await caller.call(step, "take_count", None, take())


async def _touch(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "touch", None, _handle(caller, step.name).touch(step.hold_ms / 1000))


async def _set_touched(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "set_touched", value, _handle(caller, step.name).set(value))


async def _ttl(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "ttl", None, _handle(caller, step.name).ttl(0))


async def _reserve(caller: Caller, step: Step, value: str) -> None:
    objects = caller.objects
    limit = objects.get_or_create("rate limit", lambda: objects.new(aio.RateLimit, "rate", 3, "300ms"))
    await caller.call(step, "reserve", None, limit.acquire(step.count, step_timeout_s(step)))


async def _delete(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "delete", None, _handle(caller, step.name).delete())


async def _watch(caller: Caller, step: Step, value: str) -> None:
    if step.name == ITERATED:
        await _iterate_watch(caller, step)
        return
    seen = _last_read(caller).get(step.name)
    revision = 0 if seen is None else seen.revision
    work = _handle(caller, step.name).next_change(revision, step_timeout_s(step))
    await caller.call(step, "watch", revision, work)


async def _iterate_watch(caller: Caller, step: Step) -> None:
    """Take the next change from this thread's watch. It must be as fresh as any other read."""
    key = "watch", caller.thread, step.timeout_ms
    watch: Any = caller.objects.get_or_create(
        key, lambda: _handle(caller, step.name).watch(timeout=step_timeout_s(step), deleted=True)
    )
    await caller.call(step, "watch", None, anext(watch))
    if watch._changes.is_closed:
        caller.objects.drop(key)


ITERATED: Final = "iterated"  # the variable that is watched with `watch`, instead of `next_change`
TTLS_MS: Final = (20, 100, 300, 1000, 3000)
VARIABLES: Final = ("v1", "v2")
COUNTERS: Final = ("n1", "n2")
EXPIRING_VARIABLES: Final = ("w1", "w2")
_THEMES: Final = (
    Theme(
        "variable",
        VARIABLES,
        (
            Call("set", 4, _set, cancelled=True),
            Call("get", 6, _get, waits=True),
            Call("compare_and_set", 3, _compare_and_set),
            Call("compare_revision_and_set", 2, _compare_revision_and_set),
            Call("delete", 1, _delete),
            Call("watch", 2, _watch, waits=True),
        ),
        changes=("set",),
        reads=("get",),
        is_basic=True,
    ),
    Theme(
        "counter",
        COUNTERS,
        (Call("add", 5, _add, cancelled=True),),
        changes=("add",),
        reads=("get",),
        is_basic=True,
    ),
    Theme("update", COUNTERS, (Call("update", 4, _update, waits=True),), changes=("update",), reads=("get",)),
    Theme(  # variables with a TTL, and ephemeral variables
        "mortal",
        EXPIRING_VARIABLES,
        (
            Call("set_for_a_while", 4, _set_with_ttl, cancelled=True, hold_ms=TTLS_MS),
            Call("set_ephemeral", 3, _set_ephemeral, cancelled=True),
            Call("get_mortal", 4, _get, waits=True),
            Call("watch_mortal", 1, _watch, waits=True),
            Call("replace_mortal", 1, _compare_revision_and_set),
        ),
        changes=("set_for_a_while", "set_ephemeral"),
        reads=("get_mortal", "watch_mortal"),
    ),
    Theme(
        "touched",
        ("t1", "t2"),
        (
            Call("touch", 3, _touch, hold_ms=TTLS_MS),
            Call("ttl", 3, _ttl),
            Call("set_touched", 2, _set_touched),
            Call("reserve", 3, _reserve, waits=True, cancelled=False),
        ),
        changes=("touch", "set_touched"),
        reads=("ttl",),
    ),
    Theme(  # counters that reset when they expire, lose their owner or are taken
        "limit",
        ("l1", "l2"),
        (
            Call("add_for_a_while", 5, _add_with_ttl, cancelled=True, hold_ms=TTLS_MS),
            Call("update_for_a_while", 2, _update_with_ttl, waits=True, hold_ms=TTLS_MS),
            Call("set_ephemeral_count", 2, _set_ephemeral_count),
            Call("update_mortal", 2, _update, waits=True),
            Call("transact_mortal", 2, _update_in_transaction),
            Call("take_count", 2, _take_count, waits=True),
            Call("get_limit", 3, _get, waits=True),
        ),
        changes=("add_for_a_while", "update_for_a_while", "take_count"),
        reads=("get_limit",),
    ),
)

# History check: each variable is linearizable.

_CHANGES: Final[dict[str, Callable[[Any], Any]]] = {
    "set": models.Set,
    "compare_and_set": lambda argument: models.CompareAndSet(*argument),
    "compare_revision_and_set": lambda argument: models.CompareRevisionAndSet(*argument),
    "add": models.Add,
    "update": models.Add,  # the update function adds the argument
    "set_for_a_while": lambda argument: models.Set(argument[0]),
    "set_ephemeral": models.Set,
    "add_for_a_while": lambda argument: models.Add(argument[0]),
    "update_for_a_while": lambda argument: models.Add(argument[0]),
    "take_count": lambda argument: models.Take(),
    "delete": lambda argument: models.Delete(),
}
_TTL_CALLS: Final = ("set_for_a_while", "add_for_a_while", "update_for_a_while")


def _check(records: list[Record], model: Model, fair_clocks: bool) -> Iterator[History]:
    for name, object_records in group_by_name(records, {*_CHANGES, "get", "watch"}):
        operations = [
            operation for record in object_records for operation in _operations(record, fair_clocks)
        ]
        yield f"variable {name}", models.RegisterModel(), operations


def _operations(record: Record, fair_clocks: bool) -> Iterator[search.Operation]:
    if record.outcome is Outcome.FAILED:
        if record.was_not_ready and (record.kind == "get" or (record.kind, record.argument) == ("watch", 0)):
            yield operation_of(replace(record, outcome=Outcome.OK), models.GetNow(), aio.UNSET)
        return
    if record.kind in _CHANGES:
        yield operation_of(record, _CHANGES[record.kind](record.argument), record.result)
        if record.kind in (*_TTL_CALLS, "set_ephemeral"):
            # Model the expiry as a delete that may take effect any time after the TTL, or never if the
            # variable is overwritten first. With fair clocks, it cannot happen early.
            ttl_s = record.argument[1] if record.kind in _TTL_CALLS and fair_clocks else 0
            unset_at = record.call_at + ttl_s
            yield search.Operation(
                client=record.client, call_at=unset_at, input=models.Delete(), output=search.UNKNOWN
            )
    elif record.outcome is Outcome.OK:
        value, revision = record.result
        if value is aio.UNSET:
            yield operation_of(record, models.GetNow(), aio.UNSET)
        elif revision is None:
            yield operation_of(record, models.Get(), value)
        else:
            yield operation_of(record, models.GetVersioned(), (value, revision))


KIND: Final = Kind(models=(Variables,), themes=_THEMES, check=_check)
