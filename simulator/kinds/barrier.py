"""Model, workload and history check for barriers."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from raftcoord import aio
from raftcoord.objects.barrier import operations as ops
from raftcoord.objects.barrier.handle import BarrierBroken
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.sessions import Cancel
from raftcoord.protocol.versions import ROLL_CALL_SINCE
from raftcoord.testing.world.violation import Violation
from simulator.caller import Caller, step_timeout_s
from simulator.client_objects import numeric_suffix
from simulator.kind import Call, Kind, Theme
from simulator.model import limits
from simulator.model.store import Hold, Model, Number, ObjectKind, OperationResult, Wait
from simulator.records import History, Outcome, Record, group_by_name, succeeded
from simulator.scenarios.scenario import Step

# Model.


@dataclass(eq=False)
class Party:
    """A party of the current round.

    Attributes:
        arrived_at: when it first arrived, on a clock that counts the model's events.
        hold: set while it has been called and has not answered.
    """

    session: int
    arrived_at: int
    hold: Hold | None = None


class Barriers(ObjectKind):
    """Model of barriers. Parties that have arrived, and were not called since, are ordinary waits."""

    prefix = "barrier"
    tag = "barriers"

    def __init__(self, store: Model) -> None:
        super().__init__(store)
        self.broken: set[bytes] = set()
        self.rounds: dict[bytes, list[Party]] = {}  # in order of first arrival
        self.called_at: dict[bytes, int] = {}  # the latest roll call of each round
        self._clock = 0  # not `itertools.count`, which `deepcopy` refuses from Python 3.14

    def _tick(self) -> int:
        self._clock += 1
        return self._clock

    def names(self) -> Iterable[bytes]:
        return {*self.broken, *(wait.object_key[1] for wait in self.waits())}

    def state(self, name: bytes) -> tuple[int, bool]:
        return len(self.wait_queue(name)), name in self.broken

    def final_reads(self, name: bytes) -> Iterable[Operation[Any]]:
        return [ops.Status(name)]

    def on_wait_abandoned(self, wait: Wait) -> None:
        self.broken.add(wait.object_key[1])

    def held(self) -> Iterable[Hold]:
        return [party.hold for parties in self.rounds.values() for party in parties if party.hold]

    def end(self, ended: list[int], fences: set[Number]) -> None:
        for name, parties in self.rounds.items():
            if any(party.hold and party.hold.fence in fences for party in parties):
                self.broken.add(name)

    def prune(self) -> None:
        for name in self.broken:
            self._end_round(name)

    def _end_round(self, name: bytes) -> None:
        self.rounds.pop(name, None)
        self.called_at.pop(name, None)

    def _called(self, name: bytes, session_id: int) -> list[Party]:
        return [party for party in self.rounds.get(name, ()) if party.hold and party.session == session_id]

    def _enter(self, name: bytes, session_id: int) -> None:
        """Record an answer to a roll call, or a new party."""
        now = self._tick()
        if called := self._called(name, session_id):
            last_called = min(called, key=lambda party: party.hold.fence.assigned if party.hold else 0)
            last_called.hold = None
        else:
            self.rounds.setdefault(name, []).append(Party(session_id, now))

    def _call_roll(self, name: bytes, session_id: int) -> bool:
        """Call the waiting parties of other sessions, if a party is newer than the latest roll call."""
        others = [wait for wait in self.wait_queue(name) if wait.session != session_id]
        parties = self.rounds[name]
        if not others or parties[-1].arrived_at < self.called_at.get(name, 0):
            return False
        self.called_at[name] = self._tick()
        for wait in others:
            party = next(party for party in parties if party.session == wait.session and not party.hold)
            party.hold = Hold(wait.session, Number())
            party.hold.fence.value = -self._tick()  # never revealed, and released after all grants
            self.store.finish(wait, (Code.READ_AGAIN, None))
        return True

    def _indexes(self, name: bytes, sessions: list[int]) -> list[int]:
        """Return the arrival indexes of the passing parties. A session's parties are interchangeable."""
        left, passing = list(self.rounds[name]), []
        for session_id in sessions:
            passing.append(next(party for party in left if party.session == session_id))
            left.remove(passing[-1])
        return [sum(other.arrived_at < party.arrived_at for other in passing) for party in passing]

    def do_arrive(self, session_id: int, sequence: int, operation: ops.Arrive) -> OperationResult | None:
        name, waiting = operation.name, self.wait_queue(operation.name)
        if name in self.broken:
            return Code.CLOSED, None
        if self.store.wait_of(session_id, sequence):
            return None  # the last party to arrive completes all waits
        first = waiting[0].operation if waiting else operation
        assert isinstance(first, ops.Arrive)
        if first.parties != operation.parties:
            return Code.CONFLICT, [first.parties]
        self._enter(name, session_id)
        if len(waiting) + 1 < operation.parties:
            if operation.wait:
                return None
            self.broken.add(name)
            return Code.CLOSED, None
        if operation.wait and self.store.version >= ROLL_CALL_SINCE and self._call_roll(name, session_id):
            return None
        *indexes, own = self._indexes(name, [*(wait.session for wait in waiting), session_id])
        for index, wait in zip(indexes, waiting, strict=True):
            self.store.finish(wait, (Code.OK, index))
        self._end_round(name)
        return Code.OK, own

    def do_break(self, session_id: int, sequence: int, operation: ops.Break) -> OperationResult:
        was_intact = operation.name not in self.broken
        self.broken.add(operation.name)
        return Code.OK, was_intact

    def do_leave(self, session_id: int, sequence: int, operation: ops.Leave) -> OperationResult:
        session, target = self.store.sessions[session_id], operation.target
        is_known = target <= session.floor or target in session.results
        if not is_known and self.store.wait_of(session_id, target) is None:
            names = self.names()
            if operation.name in names or len(set(names)) < limits.OBJECTS_PER_KIND_MAX:
                self.broken.add(operation.name)
        code, outcome = self.store.do_cancel(session_id, sequence, Cancel(target))
        if self._called(operation.name, session_id) and (code == Code.STALE or outcome[0] == Code.READ_AGAIN):
            self.broken.add(operation.name)
        return code, outcome

    def do_reset(self, session_id: int, sequence: int, operation: ops.Reset) -> OperationResult:
        changes = self.state(operation.name) != (0, False)
        self.broken.discard(operation.name)
        self._end_round(operation.name)
        for wait in self.wait_queue(operation.name):
            self.store.finish(wait, (Code.CLOSED, None))
        return Code.OK, changes

    def read_status(self, state: tuple[int, bool] | None, operation: ops.Status) -> OperationResult:
        return Code.OK, state or (0, False)


# Workload.


def _handle(caller: Caller, name: str) -> aio.Barrier:
    """Return a barrier handle. The name encodes the number of parties: "p2" has two."""
    objects = caller.objects
    return objects.get_or_create(
        ("barrier", name), lambda: objects.new(aio.Barrier, numeric_suffix(name, "p"), name)
    )


async def _wait(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "barrier_wait", None, _handle(caller, step.name).wait(step_timeout_s(step)))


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

# History check. A party whose caller gave up may still count as arrived for a while.


def _check(records: list[Record], model: Model, fair_clocks: bool) -> Iterable[History]:
    check_barriers(records)
    return ()


def check_barriers(records: list[Record]) -> None:
    """Check that no party left a barrier before all parties had arrived. Raises Violation."""
    for name, calls in group_by_name(records, {"barrier_wait"}):
        parties = numeric_suffix(name, "p")
        for finished in [record for record in calls if succeeded(record)]:
            arrived = [call for call in calls if call.call_at < finished.return_at]
            overlapping = [
                call
                for call in arrived
                if call.return_at > finished.call_at or call.outcome is Outcome.UNKNOWN
            ]
            if len(overlapping) < parties or not 0 <= finished.result < parties:
                raise Violation("barriers", f"{finished} left before {parties} parties had arrived")


KIND: Final = Kind(
    models=(Barriers,), themes=(_THEME,), check=_check, refusals={BarrierBroken: "barrier_wait"}
)
