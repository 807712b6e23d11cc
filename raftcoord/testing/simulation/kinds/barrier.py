"""Barriers: parties that wait for each other, or all learn that one of them gave up."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from raftcoord import aio
from raftcoord.objects.barrier import operations as ops
from raftcoord.objects.barrier.handle import BarrierBroken
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.sessions import Cancel
from raftcoord.testing.simulation.caller import Caller, seconds
from raftcoord.testing.simulation.kind import Call, Kind, Theme
from raftcoord.testing.simulation.model import limits
from raftcoord.testing.simulation.model.store import Answer, Model, ObjectKind, Wait
from raftcoord.testing.simulation.objects import number_in
from raftcoord.testing.simulation.records import History, Outcome, Record, by_name, took
from raftcoord.testing.simulation.scenarios.scenario import Step
from raftcoord.testing.world.violation import Violation

# The model.


class Barriers(ObjectKind):
    """All barriers, as the names of those that are broken; who has arrived waits."""

    prefix = "barrier"
    tag = "barriers"

    def __init__(self, store: Model) -> None:
        super().__init__(store)
        self.broken: set[bytes] = set()

    def names(self) -> Iterable[bytes]:
        return {*self.broken, *(wait.place[1] for wait in self.waits())}

    def state(self, name: bytes) -> tuple[int, bool]:
        return len(self.line(name)), name in self.broken

    def final_reads(self, name: bytes) -> Iterable[Operation[Any]]:
        return [ops.Status(name)]

    def gave_up(self, wait: Wait) -> None:
        self.broken.add(wait.place[1])

    def do_arrive(self, session_id: int, sequence: int, operation: ops.Arrive) -> Answer | None:
        name, waiting = operation.name, self.line(operation.name)
        if name in self.broken:
            return Code.CLOSED, None
        if self.store.wait_of(session_id, sequence):
            return None  # the last one lets all of them go
        first = waiting[0].operation if waiting else operation
        assert isinstance(first, ops.Arrive)
        if first.parties != operation.parties:
            return Code.CONFLICT, [first.parties]
        if len(waiting) + 1 < operation.parties:
            if operation.wait:
                return None
            self.broken.add(name)
            return Code.CLOSED, None
        for index, wait in enumerate(waiting):
            self.store.finish(wait, (Code.OK, index))
        return Code.OK, len(waiting)

    def do_break(self, session_id: int, sequence: int, operation: ops.Break) -> Answer:
        was_whole = operation.name not in self.broken
        self.broken.add(operation.name)
        return Code.OK, was_whole

    def do_leave(self, session_id: int, sequence: int, operation: ops.Leave) -> Answer:
        session, target = self.store.sessions[session_id], operation.target
        is_known = target <= session.floor or target in session.answers
        if not is_known and self.store.wait_of(session_id, target) is None:
            names = self.names()
            if operation.name in names or len(set(names)) < limits.OBJECTS_PER_KIND_MAX:
                self.broken.add(operation.name)
        return self.store.do_cancel(session_id, sequence, Cancel(target))

    def do_reset(self, session_id: int, sequence: int, operation: ops.Reset) -> Answer:
        changes = self.state(operation.name) != (0, False)
        self.broken.discard(operation.name)
        for wait in self.line(operation.name):
            self.store.finish(wait, (Code.CLOSED, None))
        return Code.OK, changes

    def read_status(self, state: tuple[int, bool] | None, operation: ops.Status) -> Answer:
        return Code.OK, state or (0, False)


# What clients do.


def _handle(caller: Caller, name: str) -> aio.Barrier:
    """Return the handle of a barrier: "p2" is for two parties."""
    objects = caller.objects
    return objects.kept(("barrier", name), lambda: objects.new(aio.Barrier, number_in(name, "p"), name))


async def _wait(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "barrier_wait", None, _handle(caller, step.name).wait(seconds(step)))


async def _abort(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "abort_barrier", None, _handle(caller, step.name).abort())


async def _reset(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "reset_barrier", None, _handle(caller, step.name).reset())


async def _status(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "barrier_status", None, _handle(caller, step.name).status())


_THEME: Final = Theme(
    "barrier",
    ("p2", "p3"),
    (
        Call("barrier_wait", 9, _wait, waits=True),
        Call("abort_barrier", 1, _abort),
        Call("reset_barrier", 4, _reset),
        Call("barrier_status", 1, _status),
    ),
    changes=("barrier_wait", "reset_barrier"),
    reads=("barrier_status",),
)

# What callers saw: nobody leaves before the last one has come. A party whose caller gave up may stay a while.


def _check(records: list[Record], model: Model, fair_clocks: bool) -> Iterable[History]:
    check_barriers(records)
    return ()


def check_barriers(records: list[Record]) -> None:
    """Check that nobody left a barrier alone. Raises Violation."""
    for name, own in by_name(records, {"barrier_wait"}):
        parties = number_in(name, "p")
        for left in [record for record in own if took(record)]:
            came = [one for one in own if one.call_at < left.return_at]
            met = [one for one in came if one.return_at > left.call_at or one.outcome is Outcome.UNKNOWN]
            if len(met) < parties or not 0 <= left.result < parties:
                raise Violation("barriers", f"{left} left before {parties} parties had come")


KIND: Final = Kind(
    models=(Barriers,), themes=(_THEME,), check=_check, refusals={BarrierBroken: "barrier_wait"}
)
