"""Model and workload for countdown latches."""

from collections.abc import Iterable
from typing import Any, Final

from raftcoord import aio
from raftcoord.objects.latch import operations as ops
from raftcoord.objects.latch.handle import LatchDeleted
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from simulator.caller import Caller, step_timeout_s
from simulator.client_objects import numeric_suffix
from simulator.kind import Call, Kind, Theme
from simulator.model.store import Model, ObjectKind, OperationResult
from simulator.scenarios.scenario import Step

# Model.


class Latches(ObjectKind):
    """Model of latches: (initial count, current count) by name."""

    prefix = "latch"
    tag = "latches"

    def __init__(self, store: Model) -> None:
        super().__init__(store)
        self.table: dict[bytes, tuple[int, int]] = {}

    def names(self) -> Iterable[bytes]:
        return {*self.table, *(wait.object_key[1] for wait in self.waits())}

    def state(self, name: bytes) -> tuple[int, int] | None:
        if name in self.table:
            return self.table[name]
        first = next((wait.operation for wait in self.wait_queue(name)), None)
        return (first.begins_at, first.begins_at) if isinstance(first, ops.Wait) else None

    def final_reads(self, name: bytes) -> Iterable[Operation[Any]]:
        return [ops.Left(name, self.table.get(name, (1, 0))[0])]

    def do_count_down(self, session_id: int, sequence: int, operation: ops.CountDown) -> OperationResult:
        begins_at, left = self.state(operation.name) or (operation.begins_at, operation.begins_at)
        if begins_at != operation.begins_at:
            return Code.CONFLICT, [begins_at]
        self.table[operation.name] = begins_at, max(0, left - operation.by)
        return Code.OK, self.table[operation.name][1]

    def do_delete(self, session_id: int, sequence: int, operation: ops.Delete) -> OperationResult:
        existed = self.state(operation.name) is not None
        self.table.pop(operation.name, None)
        for wait in self.wait_queue(operation.name):
            self.store.finish(wait, (Code.CLOSED, None))
        return Code.OK, existed

    def read_wait(self, state: tuple[int, int] | None, operation: ops.Wait) -> OperationResult | None:
        begins_at, left = state or (operation.begins_at, operation.begins_at)
        if begins_at != operation.begins_at:
            return Code.CONFLICT, [begins_at]
        if left == 0:
            return Code.OK, None
        return None if operation.wait else (Code.UNSET, None)

    def read_left(self, state: tuple[int, int] | None, operation: ops.Left) -> OperationResult:
        begins_at, left = state or (operation.begins_at, operation.begins_at)
        return (Code.OK, left) if begins_at == operation.begins_at else (Code.CONFLICT, [begins_at])


# Workload.


def _handle(caller: Caller, name: str) -> aio.Latch:
    """Return a latch handle. The name encodes the initial count: "d3" starts at 3."""
    objects = caller.objects
    return objects.get_or_create(
        ("latch", name), lambda: objects.new(aio.Latch, numeric_suffix(name, "d"), name)
    )


async def _count_down(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "count_down", step.count, _handle(caller, step.name).count_down(step.count))


async def _wait(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "latch_wait", None, _handle(caller, step.name).wait(step_timeout_s(step)))


async def _count(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "latch_count", None, _handle(caller, step.name).count())


async def _delete(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "delete_latch", None, _handle(caller, step.name).delete())


_THEME: Final = Theme(
    "latch",
    ("d7", "d3"),
    (
        Call("count_down", 4, _count_down, cancelled=True),
        Call("latch_wait", 4, _wait, waits=True),
        Call("latch_count", 2, _count),
        Call("delete_latch", 1, _delete),
    ),
    changes=("count_down", "delete_latch"),
    reads=("latch_count", "latch_wait"),
)

KIND: Final = Kind(models=(Latches,), themes=(_THEME,), refusals={LatchDeleted: "delete_latch"})
