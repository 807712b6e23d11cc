"""Rate limits: a level of turns that sinks evenly, and a line of calls that wait for room.

Programs of release 0.2.0 stand in the same line, but have their answer already: it says how long they wait.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final

from raftcoord import aio
from raftcoord.client.deadline import Deadline
from raftcoord.objects.limit import compat_handle
from raftcoord.objects.limit import operations as ops
from raftcoord.objects.variable.operations import Reserve
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import SEQUENCE_MAX, Operation
from raftcoord.testing.simulation.caller import Caller, seconds
from raftcoord.testing.simulation.kind import Call, Kind, Theme
from raftcoord.testing.simulation.kinds.variable import Variables
from raftcoord.testing.simulation.model import limits
from raftcoord.testing.simulation.model.store import ANYTHING, Answer, Model, ObjectKind, Wait
from raftcoord.testing.simulation.records import History, Record, took
from raftcoord.testing.simulation.scenarios.scenario import Step
from raftcoord.testing.world.violation import Violation

# The model.

_LATE_US: Final = 100_000
_FORGET_EVERY_MS: Final = 5000


@dataclass
class _Place:
    """A place in line; `is_told` if its program waits by itself."""

    session: int
    sequence: int
    cost: int
    is_told: bool


@dataclass
class Limit:
    """One limit; `empty_us` is when nothing is taken any more."""

    turns: int
    per_us: int
    empty_us: int = 0
    line: list[_Place] = field(default_factory=list)

    def lasts_us(self, cost: int) -> int:
        """Return how long so many turns last."""
        return cost * self.per_us // self.turns

    def first_us(self) -> int:
        """Return when the first in line has its turn."""
        return self.empty_us + self.lasts_us(min(self.line[0].cost, self.turns)) - self.per_us

    def wait_ms(self, cost: int, now_us: int) -> int:
        """Return how long a call waits that comes now."""
        ahead = sum(place.cost for place in self.line)
        late_us = max(now_us, self.empty_us) + self.lasts_us(ahead + cost) - self.per_us - now_us
        return -(-late_us // 1000) if late_us > 0 else 0

    def take(self, cost: int, from_us: int) -> int:
        """Take turns; return when nothing is taken any more."""
        self.empty_us = max(from_us, self.empty_us) + self.lasts_us(min(cost, self.turns))
        return self.empty_us


class Limits(ObjectKind):
    """All limits."""

    prefix = "limit"
    tag = "limits"

    def __init__(self, store: Model) -> None:
        super().__init__(store)
        self.table: dict[bytes, Limit] = {}
        self.used: set[bytes] = set()  # what a command or its time concerns: only there is anybody served

    @property
    def _now_us(self) -> int:
        return self.store.now_ms * 1000

    def names(self) -> Iterable[bytes]:
        return self.table

    def state(self, name: bytes) -> int | None:
        return None if name not in self.table else self.table[name].empty_us

    def final_reads(self, name: bytes) -> Iterable[Operation[Any]]:
        return ()  # the answer depends on the clock of the leader

    def due(self) -> Iterable[tuple[int, int, bytes]]:
        for name, limit in self.table.items():
            if limit.line:
                yield -(-limit.first_us() // 1000), 0, name
            else:
                yield -(-limit.empty_us // 1000 // _FORGET_EVERY_MS) * _FORGET_EVERY_MS, 0, name

    def expire(self, name: bytes) -> None:
        self._let_go(name)

    def gave_up(self, wait: Wait) -> None:
        limit = self.table[wait.name]
        limit.line = [
            place
            for place in limit.line
            if place.is_told or (place.session, place.sequence) != (wait.session, wait.sequence)
        ]
        self._let_go(wait.name)

    def forget(self) -> None:
        for name in self.used:
            limit = self.table.get(name)
            if limit is not None and not limit.line and limit.empty_us <= self._now_us:
                del self.table[name]
        self.used.clear()

    def _let_go(self, name: bytes) -> None:
        """Let those go whose turn has come, and who need no answer."""
        self.used.add(name)
        limit = self.table[name]
        while limit.line and limit.line[0].is_told and limit.first_us() <= self._now_us:
            limit.take(limit.line.pop(0).cost, self._now_us - _LATE_US)

    def _serve(self, name: bytes, limit: Limit) -> None:
        self.table[name] = limit
        self._let_go(name)
        self.store.serve_all()
        self.table[name] = limit
        self.used.add(name)

    def _open(self, operation: Any) -> Limit:
        """Return the limit of a new call, with the call's options, after serving whose turn has come."""
        name, turns, per_us = operation.name, operation.limit, operation.per_ms * 1000
        if name not in self.table:
            self.table[name] = Limit(turns, per_us, self.store.of(Variables).take_over_limit(name))
        limit = self.table[name]
        self._serve(name, limit)
        if (limit.turns, limit.per_us) != (turns, per_us):
            left_us = max(0, limit.empty_us - self._now_us)
            left_us = -(-left_us * limit.turns * per_us // (limit.per_us * turns))
            limit.empty_us = self._now_us + min(left_us, per_us)
            limit.turns, limit.per_us = turns, per_us
            self._serve(name, limit)
        return limit

    def do_take(self, session_id: int, sequence: int, operation: ops.Take) -> Answer | None:
        name, own = operation.name, (session_id, sequence)
        if self.store.wait_of(session_id, sequence) is not None:
            if name not in self.used:
                return None
            self._let_go(name)
            limit = self.table[name]
            first = limit.line[0]
            if first.is_told or (first.session, first.sequence) != own or limit.first_us() > self._now_us:
                return None
            return Code.OK, limit.take(limit.line.pop(0).cost, self._now_us - _LATE_US)
        limit = self._open(operation)
        wait_ms = limit.wait_ms(operation.cost, self._now_us)
        if not wait_ms:
            return Code.OK, limit.take(operation.cost, self._now_us)
        if not operation.wait or wait_ms > operation.wait_ms_max:
            return Code.HELD, min(wait_ms, SEQUENCE_MAX)
        limit.line.append(_Place(session_id, sequence, operation.cost, is_told=False))
        return None

    def do_give_back(self, session_id: int, sequence: int, operation: ops.GiveBack) -> Answer:
        limit = self.table.get(operation.name)
        if limit is not None:
            left_us = max(0, min(operation.taken_until_us, limit.empty_us) - self._now_us)
            limit.empty_us -= min(left_us, limit.lasts_us(min(operation.cost, limit.turns)))
            self._let_go(operation.name)
        return Code.OK, None

    def tell(self, session_id: int, sequence: int, operation: Reserve) -> Answer:
        """Tell a program of release 0.2.0 how long it has to wait."""
        limit, now_us = self._open(operation), self._now_us
        if not operation.cost:
            taken_us = max(now_us, limit.empty_us) - now_us
            taken_us += limit.lasts_us(sum(place.cost for place in limit.line))
            return Code.OK, [min(-(-taken_us // 1000), SEQUENCE_MAX), 0]
        wait_ms = limit.wait_ms(operation.cost, now_us)
        told = sum(place.is_told for place in limit.line)
        if wait_ms > operation.wait_ms_max or told >= limits.WAITERS_PER_OBJECT_MAX:
            return Code.HELD, min(wait_ms, SEQUENCE_MAX)
        if wait_ms:
            limit.line.append(_Place(session_id, sequence, operation.cost, is_told=True))
        else:
            limit.take(operation.cost, now_us)
        return Code.OK, [wait_ms, 0]

    def read_until(self, state: int | None, operation: ops.Until) -> Answer:
        return Code.OK, ANYTHING


# What clients do.

TURNS: Final = 3
PER_S: Final = 0.3
_PACE: Final = 1.1
_STEADY: Final = "turns"  # all its calls are of this release, and have the same options


def _handle(caller: Caller, step: Step) -> aio.RateLimit:
    objects, turns, per_s = caller.objects, TURNS, PER_S
    if step.name != _STEADY and step.count > 1:
        turns, per_s = 5, 0.4
    return objects.kept(f"{step.name} {turns}", lambda: objects.new(aio.RateLimit, step.name, turns, per_s))


async def _take_turn(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "take_turn", step.count, _handle(caller, step).acquire(step.count, seconds(step)))


async def _retry_after(caller: Caller, step: Step, value: str) -> None:
    await caller.call(step, "retry_after", None, _handle(caller, step).retry_after(step.count, seconds(step)))


async def _take_turn_as_released(caller: Caller, step: Step, value: str) -> None:
    """Take a turn as programs of release 0.2.0 do."""
    limit = aio.RateLimit(step.name, TURNS, PER_S, caller.objects.client)

    def acquire() -> Awaitable[bool]:
        deadline = Deadline(seconds(step), caller.objects.client.clock.now, "limit")
        return compat_handle.acquire(limit, TURNS, round(PER_S * 1000), step.count, deadline)

    await caller.call(step, "take_released_turn", None, acquire())


_THEMES: Final = (
    Theme(
        "rate",
        (_STEADY,),
        (Call("take_turn", 9, _take_turn, waits=True), Call("retry_after", 1, _retry_after)),
        changes=("take_turn",),
        reads=("retry_after",),
    ),
    Theme(
        "rates of two releases",
        ("t1", "t2"),
        (
            Call("take_some_turn", 6, _take_turn, waits=True),
            Call("take_turn_as_released", 4, _take_turn_as_released, waits=True),
        ),
        changes=("take_some_turn", "take_turn_as_released"),
        reads=("retry_after",),
    ),
)


# What callers saw.


def _check(records: list[Record], model: Model, fair_clocks: bool) -> Iterator[History]:
    """In any time, no more turns are taken than the limit allows for that time, and once the limit at once.

    A turn is at some time between its call and its end. The time of the cluster may pass a little faster than
    that of the world. If a leader's clock may jump, only the model judges, by the time of the log.
    """
    if not fair_clocks:
        return
    turns = [one for one in records if one.kind == "take_turn" and one.name == _STEADY and took(one)]
    turns = sorted((one for one in turns if one.result is True), key=lambda turn: turn.return_at)
    for begin in {turn.call_at for turn in turns}:
        taken = 0
        for turn in turns:
            if turn.call_at < begin:
                continue
            taken += turn.argument
            allowed = TURNS + ((turn.return_at - begin) * _PACE + _LATE_US / 1e6) * TURNS / PER_S
            if taken > allowed + 0.1:
                text = f"{taken} turns within {turn.return_at - begin:.3f} s, {allowed:.1f} are allowed"
                raise Violation("never above the rate", text)
    yield from ()


KIND: Final = Kind(models=(Limits,), themes=_THEMES, check=_check)
