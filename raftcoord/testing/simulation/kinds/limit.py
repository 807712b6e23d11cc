"""Model, workload and history check for rate limits: a token bucket with a wait queue.

Clients of release 0.2.0 share the wait queue, but get an immediate response that says how long to sleep.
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
from raftcoord.testing.simulation.caller import Caller, step_timeout_s
from raftcoord.testing.simulation.kind import Call, Kind, Theme
from raftcoord.testing.simulation.kinds.variable import Variables
from raftcoord.testing.simulation.model import limits
from raftcoord.testing.simulation.model.store import ANYTHING, Model, ObjectKind, OperationResult, Wait
from raftcoord.testing.simulation.records import History, Record, succeeded
from raftcoord.testing.simulation.scenarios.scenario import Step
from raftcoord.testing.world.violation import Violation

# Model.

_LATE_US: Final = 100_000
_FORGET_EVERY_MS: Final = 5000


@dataclass
class _Waiter:
    """A wait queue entry. If `is_legacy`, its client sleeps on its own and expects no further response."""

    session: int
    sequence: int
    cost: int
    is_legacy: bool


@dataclass
class Limit:
    """A limit of `turns` permits per `per_us`. `empty_us` is when all taken permits are replenished."""

    turns: int
    per_us: int
    empty_us: int = 0
    wait_queue: list[_Waiter] = field(default_factory=list)

    def lasts_us(self, cost: int) -> int:
        """Return the time needed to replenish `cost` permits."""
        return cost * self.per_us // self.turns

    def first_us(self) -> int:
        """Return when the first waiter can be served."""
        return self.empty_us + self.lasts_us(min(self.wait_queue[0].cost, self.turns)) - self.per_us

    def wait_ms(self, cost: int, now_us: int) -> int:
        """Return how long a call that arrives now has to wait."""
        ahead = sum(waiter.cost for waiter in self.wait_queue)
        late_us = max(now_us, self.empty_us) + self.lasts_us(ahead + cost) - self.per_us - now_us
        return -(-late_us // 1000) if late_us > 0 else 0

    def take(self, cost: int, from_us: int) -> int:
        """Take `cost` permits and return the new `empty_us`."""
        self.empty_us = max(from_us, self.empty_us) + self.lasts_us(min(cost, self.turns))
        return self.empty_us


class Limits(ObjectKind):
    """Model of rate limits."""

    prefix = "limit"
    tag = "limits"

    def __init__(self, store: Model) -> None:
        super().__init__(store)
        self.table: dict[bytes, Limit] = {}
        self.used: set[bytes] = set()  # limits touched by a command or deadline; only these serve waiters

    @property
    def _now_us(self) -> int:
        return self.store.now_ms * 1000

    def names(self) -> Iterable[bytes]:
        return self.table

    def state(self, name: bytes) -> int | None:
        return None if name not in self.table else self.table[name].empty_us

    def final_reads(self, name: bytes) -> Iterable[Operation[Any]]:
        return ()  # the result depends on the leader's clock

    def deadlines(self) -> Iterable[tuple[int, int, bytes]]:
        for name, limit in self.table.items():
            if limit.wait_queue:
                yield -(-limit.first_us() // 1000), 0, name
            else:
                yield -(-limit.empty_us // 1000 // _FORGET_EVERY_MS) * _FORGET_EVERY_MS, 0, name

    def expire(self, name: bytes) -> None:
        self._release_legacy_waiters(name)

    def on_wait_abandoned(self, wait: Wait) -> None:
        limit = self.table[wait.name]
        limit.wait_queue = [
            waiter
            for waiter in limit.wait_queue
            if waiter.is_legacy or (waiter.session, waiter.sequence) != (wait.session, wait.sequence)
        ]
        self._release_legacy_waiters(wait.name)

    def prune(self) -> None:
        for name in self.used:
            limit = self.table.get(name)
            if limit is not None and not limit.wait_queue and limit.empty_us <= self._now_us:
                del self.table[name]
        self.used.clear()

    def _release_legacy_waiters(self, name: bytes) -> None:
        """Charge and remove the legacy waiters that are due at the head of the wait queue."""
        self.used.add(name)
        limit = self.table[name]
        while limit.wait_queue and limit.wait_queue[0].is_legacy and limit.first_us() <= self._now_us:
            limit.take(limit.wait_queue.pop(0).cost, self._now_us - _LATE_US)

    def _serve(self, name: bytes, limit: Limit) -> None:
        self.table[name] = limit
        self._release_legacy_waiters(name)
        self.store.serve_all()
        self.table[name] = limit
        self.used.add(name)

    def _open(self, operation: Any) -> Limit:
        """Return the limit for a new call, after serving due waiters and applying the call's options."""
        name = operation.name
        turns = operation.limit
        per_us = operation.per_ms * 1000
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

    def do_take(self, session_id: int, sequence: int, operation: ops.Take) -> OperationResult | None:
        name, own = operation.name, (session_id, sequence)
        if self.store.wait_of(session_id, sequence) is not None:
            if name not in self.used:
                return None
            self._release_legacy_waiters(name)
            limit = self.table[name]
            first = limit.wait_queue[0]
            if first.is_legacy or (first.session, first.sequence) != own or limit.first_us() > self._now_us:
                return None
            return Code.OK, limit.take(limit.wait_queue.pop(0).cost, self._now_us - _LATE_US)
        limit = self._open(operation)
        wait_ms = limit.wait_ms(operation.cost, self._now_us)
        if not wait_ms:
            return Code.OK, limit.take(operation.cost, self._now_us)
        if not operation.wait or wait_ms > operation.wait_ms_max:
            return Code.HELD, min(wait_ms, SEQUENCE_MAX)
        limit.wait_queue.append(_Waiter(session_id, sequence, operation.cost, is_legacy=False))
        return None

    def do_give_back(self, session_id: int, sequence: int, operation: ops.GiveBack) -> OperationResult:
        limit = self.table.get(operation.name)
        if limit is not None:
            left_us = max(0, min(operation.taken_until_us, limit.empty_us) - self._now_us)
            limit.empty_us -= min(left_us, limit.lasts_us(min(operation.cost, limit.turns)))
            self._release_legacy_waiters(operation.name)
        return Code.OK, None

    def reserve_legacy(self, session_id: int, sequence: int, operation: Reserve) -> OperationResult:
        """Reserve permits for a client of release 0.2.0, and return how long it must wait."""
        limit, now_us = self._open(operation), self._now_us
        if not operation.cost:
            taken_us = max(now_us, limit.empty_us) - now_us
            taken_us += limit.lasts_us(sum(waiter.cost for waiter in limit.wait_queue))
            return Code.OK, [min(-(-taken_us // 1000), SEQUENCE_MAX), 0]
        wait_ms = limit.wait_ms(operation.cost, now_us)
        legacy_waiters = sum(waiter.is_legacy for waiter in limit.wait_queue)
        if wait_ms > operation.wait_ms_max or legacy_waiters >= limits.WAITERS_PER_OBJECT_MAX:
            return Code.HELD, min(wait_ms, SEQUENCE_MAX)
        if wait_ms:
            limit.wait_queue.append(_Waiter(session_id, sequence, operation.cost, is_legacy=True))
        else:
            limit.take(operation.cost, now_us)
        return Code.OK, [wait_ms, 0]

    def read_until(self, state: int | None, operation: ops.Until) -> OperationResult:
        return Code.OK, ANYTHING


# Workload.

TURNS: Final = 3
PER_S: Final = 0.3
_PACE: Final = 1.1
_STEADY: Final = "turns"  # a limit that only current clients use, always with the same options


def _handle(caller: Caller, step: Step) -> aio.RateLimit:
    objects = caller.objects
    turns = TURNS
    per_s = PER_S
    if step.name != _STEADY and step.count > 1:
        turns, per_s = 5, 0.4
    return objects.get_or_create(
        f"{step.name} {turns}", lambda: objects.new(aio.RateLimit, step.name, turns, per_s)
    )


async def _take_turn(caller: Caller, step: Step, value: str) -> None:
    await caller.call(
        step, "take_turn", step.count, _handle(caller, step).acquire(step.count, step_timeout_s(step))
    )


async def _retry_after(caller: Caller, step: Step, value: str) -> None:
    await caller.call(
        step, "retry_after", None, _handle(caller, step).retry_after(step.count, step_timeout_s(step))
    )


async def _take_turn_legacy(caller: Caller, step: Step, value: str) -> None:
    """Acquire permits as release 0.2.0 does."""
    limit = aio.RateLimit(step.name, TURNS, PER_S, caller.objects.client)

    def acquire() -> Awaitable[bool]:
        deadline = Deadline(step_timeout_s(step), caller.objects.client.clock.now, "limit")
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
            Call("take_turn_as_released", 4, _take_turn_legacy, waits=True),
        ),
        changes=("take_some_turn", "take_turn_as_released"),
        reads=("retry_after",),
    ),
)


# History check.


def _check(records: list[Record], model: Model, fair_clocks: bool) -> Iterator[History]:
    """Check that no interval has more permits than the rate allows, plus one full burst.

    A permit is granted at some point between its call and its return. Cluster time may run slightly faster
    than global time. Without fair clocks, only the model checks the rate, using cluster time.
    """
    if not fair_clocks:
        return
    turns = [
        record
        for record in records
        if record.kind == "take_turn" and record.name == _STEADY and succeeded(record)
    ]
    turns = sorted((record for record in turns if record.result is True), key=lambda turn: turn.return_at)
    for start in {turn.call_at for turn in turns}:
        taken = 0
        for turn in turns:
            if turn.call_at < start:
                continue
            taken += turn.argument
            allowed = TURNS + ((turn.return_at - start) * _PACE + _LATE_US / 1e6) * TURNS / PER_S
            if taken > allowed + 0.1:
                text = (
                    f"{taken} permits in {turn.return_at - start:.3f} s, but only {allowed:.1f} are allowed"
                )
                raise Violation("never above the rate", text)
    yield from ()


KIND: Final = Kind(models=(Limits,), themes=_THEMES, check=_check)
