"""Model, workload and history check for events."""

from collections.abc import Iterable, Iterator
from typing import Any, Final

from raftcoord import aio
from raftcoord.objects.event import operations as ops
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.testing import linearizability as search
from raftcoord.testing import models
from simulator.caller import Caller, step_timeout_s
from simulator.kind import Call, Kind, Theme
from simulator.model.store import Model, ObjectKind, OperationResult
from simulator.records import History, Outcome, Record, group_by_name, operation_of
from simulator.scenarios.scenario import Step

# Model.


class Events(ObjectKind):
    """Model of events: the names of the events that are set."""

    prefix = "event"
    tag = "events"

    def __init__(self, store: Model) -> None:
        super().__init__(store)
        self.set: set[bytes] = set()

    def names(self) -> Iterable[bytes]:
        return self.set

    def state(self, name: bytes) -> bool | None:
        return True if name in self.set else None

    def final_reads(self, name: bytes) -> Iterable[Operation[Any]]:
        return [ops.IsSet(name)]

    def do_set(self, session_id: int, sequence: int, operation: ops.Set) -> OperationResult:
        was_clear = operation.name not in self.set
        self.set.add(operation.name)
        for wait in self.wait_queue(operation.name):  # wake them now: a transaction may clear the event again
            self.store.finish(wait, (Code.OK, None))
        return Code.OK, was_clear

    def do_clear(self, session_id: int, sequence: int, operation: ops.Clear) -> OperationResult:
        was_set = operation.name in self.set
        self.set.discard(operation.name)
        return Code.OK, was_set

    def read_wait(self, state: bool | None, operation: ops.Wait) -> OperationResult | None:
        if state:
            return Code.OK, None
        return None if operation.wait else (Code.UNSET, None)

    def read_is_set(self, state: bool | None, operation: ops.IsSet) -> OperationResult:
        return Code.OK, state is not None


# Workload.


def _handle(caller: Caller, name: str) -> aio.Event:
    objects = caller.objects
    return objects.get_or_create(("event", name), lambda: objects.new(aio.Event, name))


async def _set(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "event_set", None, _handle(caller, step.name).set())


async def _clear(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "event_clear", None, _handle(caller, step.name).clear())


async def _wait(caller: Caller, step: Step, value: str) -> None:
    work = _handle(caller, step.name).wait(step_timeout_s(step))
    await caller.call(step, "event_wait", step.timeout_ms != 0, work)


async def _is_set(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "event_is_set", None, _handle(caller, step.name).is_set())


_THEME: Final = Theme(
    "event",
    ("e1", "e2"),
    (
        Call("event_set", 3, _set, cancelled=True),
        Call("event_clear", 3, _clear),
        Call("event_wait", 4, _wait, waits=True),
        Call("event_is_set", 2, _is_set),
    ),
    changes=("event_set", "event_clear"),
    reads=("event_is_set", "event_wait"),
)

# History check: each event is linearizable.


def _check(records: list[Record], model: Model, fair_clocks: bool) -> Iterator[History]:
    for name, object_records in group_by_name(records, {call.name for call in _THEME.calls}):
        operations = [operation for record in object_records for operation in _operations(record)]
        yield f"event {name}", models.EventModel(), operations


def _operations(record: Record) -> Iterator[search.Operation]:
    """`checks/negative_results.py` checks False from a timed wait."""
    if record.outcome is Outcome.FAILED:
        return
    if record.kind == "event_set":
        yield operation_of(record, models.SetEvent(), record.result)
    elif record.kind == "event_clear":
        yield operation_of(record, models.ClearEvent(), record.result)
    elif record.outcome is Outcome.OK and (record.kind == "event_is_set" or not record.argument):
        yield operation_of(record, models.IsSet(), record.result)
    elif record.outcome is Outcome.OK and record.result:
        yield operation_of(record, models.IsSet(), True)


KIND: Final = Kind(models=(Events,), themes=(_THEME,), check=_check)
