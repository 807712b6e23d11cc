"""Replicated state of rate limits: token buckets with wait queues.

As in the generic cell rate algorithm (GCRA), a bucket is stored as the time at which it will be full again,
so refilling needs no state changes.

Invariants:
  1. In any interval, the permits taken are at most the refill for that interval plus one full bucket. A
     permit that is granted late counts from when it was due, but at most `_LATENESS_TOLERANCE_US` ago.
  2. The first waiter is served as soon as enough permits are available, and no later waiter overtakes it.
  3. A wait that ends early takes no permits.
  4. A limit is in the table while it has waiters or its bucket is not full, and briefly afterwards.
  5. Since cluster version 4, changing the limit forgets no permits. If calls pass different limits, invariant
     1 holds for the largest bucket and the fastest rate among them. The exception is a `GiveBack` that
     arrives after a change: it can return permits that were already refilled.

Clients of release 0.2.0 wait locally: `variable_reserve` immediately tells them how long to sleep. Since
cluster version 3, their reservations share the wait queue, so they get a fair share. If waiters ahead of a
reservation give up, its client still sleeps for the time that it was told.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any, Final, NamedTuple, TypeAlias

from msgspec import Struct, field

from raftcoord.machine.context import TOO_MANY_WAITERS, Context
from raftcoord.machine.object_kind import TOO_MANY_OBJECTS, ObjectKind, ObjectView
from raftcoord.machine.outcome import DONE, OK, UPGRADE_NEEDED, WAITING, Result
from raftcoord.machine.session import Session
from raftcoord.machine.wait_queue import Waiter, Waiters, encode_waiters
from raftcoord.objects.limit.operations import GiveBack, Take, Until
from raftcoord.objects.variable.operations import Reserve
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import SEQUENCE_MAX
from raftcoord.protocol.versions import PERMITS_KEPT_SINCE

_LATENESS_TOLERANCE_US: Final = 100_000
_IDLE_SWEEP_INTERVAL_MS: Final = 5000  # idle limits expire together, in one batch per interval

_Options: TypeAlias = Take | Reserve | Until
_Rate: TypeAlias = tuple[int, int]  # limit, per_ms


class Overdraft(NamedTuple):
    """Permits taken beyond the size of a bucket that has since shrunk. The bucket refills only after them.

    They are repaid by `until_us` at `limit` per `per_ms`, the faster of the old and the new rate. At the new
    rate alone, lowering a limit from 5,000 to 100 per hour could block all calls for two days.
    """

    until_us: int
    limit: int
    per_ms: int


def _faster(first: _Rate, second: _Rate) -> _Rate:
    return first if first[0] * second[1] >= second[0] * first[1] else second


def _refill_us(parts: int, parts_per_permit: int, rate: _Rate) -> int:
    """Return how long it takes to refill a fractional number of permits, rounded up."""
    limit, per_ms = rate
    return -(-parts * per_ms * 1000 // (parts_per_permit * limit))


class RateLimit(Struct, eq=False):
    """One token bucket. Times are in microseconds of cluster time.

    Attributes:
        full_at_us: when the bucket will be full again.
        queued_permits: the total cost of all waiters.
        reservations: how many waiters are legacy reservations, which have already had their response.
    """

    name: bytes
    limit: int
    per_ms: int
    mark: int
    full_at_us: int = 0
    queued_permits: int = 0
    reservations: int = 0
    waiters: Waiters = field(default_factory=OrderedDict)
    overdraft: Overdraft | None = None
    size_bytes: int = 0

    def fields(self) -> list[Any]:
        """Return the snapshot fields."""
        waiters = encode_waiters(self.waiters)
        return [self.name, self.limit, self.per_ms, self.full_at_us, waiters, *(self.overdraft or ())]

    def refills_from_us(self, now_us: int) -> int:
        """Return when the bucket starts to refill: now, or once the overdraft is repaid."""
        return now_us if self.overdraft is None else max(now_us, self.overdraft.until_us)

    def refill_us(self, permits: int) -> int:
        """Return how long it takes to refill this many permits."""
        return permits * self.per_ms * 1000 // self.limit

    def available_at_us(self, cost: int) -> int:
        """Return when `cost` permits are available to the first waiter."""
        return self.full_at_us + self.refill_us(min(cost, self.limit)) - self.per_ms * 1000

    def wait_ms(self, cost: int, now_us: int) -> int:
        """Return how many milliseconds a new call would wait behind all current waiters."""
        available_at_us = (
            max(now_us, self.full_at_us) + self.refill_us(self.queued_permits + cost) - self.per_ms * 1000
        )
        return max(0, -((now_us - available_at_us) // 1000))

    def take(self, cost: int, from_us: int) -> int:
        """Take `cost` permits as of `from_us`, and return when the bucket will be full again."""
        self.full_at_us = max(from_us, self.full_at_us) + self.refill_us(min(cost, self.limit))
        return self.full_at_us

    def reconfigure(self, limit: int, per_ms: int, now_us: int) -> None:
        """Change the rate, keeping the number of permits taken (invariant 5)."""
        from_us, rate = self.refills_from_us(now_us), (limit, per_ms)
        fastest = _faster(rate, (self.limit, self.per_ms))
        # Count in exact fractions of a permit, `taken / scale`, so that rounding never forgets any.
        taken, scale = max(0, self.full_at_us - from_us) * self.limit, self.per_ms * 1000
        if self.overdraft is not None and from_us > now_us:
            _, old_limit, old_per_ms = self.overdraft
            fastest = _faster(fastest, (old_limit, old_per_ms))
            taken = taken * old_per_ms * 1000 + (from_us - now_us) * old_limit * scale
            scale *= old_per_ms * 1000
        beyond = max(0, taken - limit * scale)
        from_us = now_us + _refill_us(beyond, scale, fastest)
        self.overdraft = Overdraft(from_us, *fastest) if beyond else None
        self.full_at_us = from_us + _refill_us(taken - beyond, scale, rate)
        self.limit, self.per_ms = rate

    def reconfigure_capped(self, limit: int, per_ms: int, now_us: int) -> None:
        """Change the rate as before cluster version 4, forgetting the permits taken beyond the new limit."""
        taken_us = max(0, self.full_at_us - now_us)
        taken_us = -(-taken_us * self.limit * per_ms // (self.per_ms * limit))
        self.full_at_us = now_us + min(taken_us, per_ms * 1000)
        self.limit, self.per_ms = limit, per_ms


class RateLimits(ObjectKind[RateLimit]):
    """The table of rate limits, and their operation handlers."""

    name = "limit"
    tag = "limits"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.on(Take, self._take)
        self.on(GiveBack, self._give_back)
        self.on(Reserve, self._reserve)
        self.on_read(Until, self._until)

    @property
    def _now_us(self) -> int:
        return self.context.now_ms * 1000

    # Operations.

    def _take(self, session: Session, sequence: int, operation: Take) -> Result:
        existing = self.table.get(operation.name)
        if (
            operation.wait
            and existing is not None
            and not self._can_enqueue(len(existing.waiters) - existing.reservations)
        ):
            return TOO_MANY_WAITERS  # check first, so that a refused call cannot change the rate
        limit = self._open(operation)
        if limit is None:
            return TOO_MANY_OBJECTS
        wait_ms = limit.wait_ms(operation.cost, self._now_us)
        result: Result
        if not wait_ms:
            result = OK, limit.take(operation.cost, self._now_us)
        elif not operation.wait or wait_ms > operation.wait_ms_max:
            result = int(Code.HELD), min(wait_ms, SEQUENCE_MAX)
        else:
            started_ms, result = self.context.wait_start_ms, WAITING
            waiter = Waiter(self, limit.name, session.id, sequence, operation, started_ms)
            self.context.enqueue_waiter(limit.waiters, waiter)
            limit.queued_permits += operation.cost
        self._reschedule_or_drop(limit)
        return result

    def _can_enqueue(self, length: int) -> bool:
        """Whether one more waiter fits behind `length`. Waits and reservations are limited separately."""
        return self.context.can_enqueue(range(length))

    def _open(self, options: _Options) -> RateLimit | None:
        """Get or create the limit, ready to modify, with the rate in `options`. None if the table is full."""
        permits = options.limit
        per_ms = options.per_ms
        is_new = options.name not in self.table
        limit = self.get_or_create(options.name, lambda name, mark: RateLimit(name, permits, per_ms, mark))
        if limit is None:
            return None
        if is_new:
            limit.full_at_us = self.context.kinds["variables"].migrate_legacy_limit(limit.name)
            return limit
        self._serve_waiters(limit)  # expiry per batch is bounded, so some waiters may be overdue
        if (limit.limit, limit.per_ms) != (permits, per_ms):
            self._reconfigure(limit, permits, per_ms, self._now_us)
            self._serve_waiters(limit)
        return limit

    def _reconfigure(self, limit: RateLimit, permits: int, per_ms: int, now_us: int) -> None:
        if self.context.version >= PERMITS_KEPT_SINCE:
            limit.reconfigure(permits, per_ms, now_us)
        else:
            limit.reconfigure_capped(permits, per_ms, now_us)

    def _give_back(self, session: Session, sequence: int, operation: GiveBack) -> Result:
        limit = self.table.get(operation.name)
        if limit is not None:
            self.context.touch(limit)
            until_us = min(operation.taken_until_us, limit.full_at_us)
            left_us = max(0, until_us - limit.refills_from_us(self._now_us))
            limit.full_at_us -= min(limit.refill_us(min(operation.cost, limit.limit)), left_us)
            self.serve(operation.name)
        return DONE

    def _reserve(self, session: Session, sequence: int, operation: Reserve) -> Result:
        """Queue a reservation for a client of release 0.2.0, and tell it how long to sleep."""
        if self.context.version < Take.since:
            result: Result = self.context.kinds["variables"].reserve(operation)
            return result
        limit, now_us = self._open(operation), self._now_us
        if limit is None:
            return TOO_MANY_OBJECTS
        cost = operation.cost
        wait_ms = limit.wait_ms(cost, now_us)
        result = OK, [wait_ms, 0]
        if not cost:
            taken_us = max(now_us, limit.full_at_us) + limit.refill_us(limit.queued_permits) - now_us
            result = OK, [min(-(-taken_us // 1000), SEQUENCE_MAX), 0]
        elif wait_ms > operation.wait_ms_max or not self._can_enqueue(limit.reservations):
            result = int(Code.HELD), min(wait_ms, SEQUENCE_MAX)
        elif not wait_ms:
            limit.take(cost, now_us)
        else:
            reservation = Waiter(
                self, limit.name, session.id, sequence, operation, self.context.wait_start_ms
            )
            limit.waiters[session.id, sequence] = reservation
            limit.queued_permits += cost
            limit.reservations += 1
            self.context.grow(limit, reservation.size_bytes)
        self._reschedule_or_drop(limit)
        return result

    # Queries.

    def _until(self, operation: Until) -> Result:
        if self.context.version < operation.since:
            return UPGRADE_NEEDED
        now_us = max(self.context.now_ms, self.context.clock()) * 1000
        existing = self.table.get(operation.name)
        limit = RateLimit(operation.name, operation.limit, operation.per_ms, 0)
        if existing is None:
            limit.full_at_us = self.context.kinds["variables"].legacy_limit_until_us(operation.name)
        else:
            limit.limit, limit.per_ms = existing.limit, existing.per_ms
            limit.full_at_us, limit.queued_permits = existing.full_at_us, existing.queued_permits
            limit.overdraft = existing.overdraft
            self._reconfigure(limit, operation.limit, operation.per_ms, now_us)
        return OK, min(limit.wait_ms(operation.cost, now_us), SEQUENCE_MAX)

    def view(self, name: bytes) -> ObjectView:
        limit = self.table[name]
        return ObjectView(limit.size_bytes, wait_queues=(limit.waiters,))

    # Waits and deadlines.

    def remove_waiter(self, waiter: Waiter) -> None:
        super().remove_waiter(waiter)
        self.table[waiter.name].queued_permits -= _cost(waiter)

    def serve(self, name: bytes) -> None:
        limit = self.table.get(name)
        if limit is not None:
            self._serve_waiters(limit)
            self._reschedule_or_drop(limit)

    def _serve_waiters(self, limit: RateLimit) -> None:
        """Take the permits of every waiter that is due. The serving budget may defer their responses."""
        if not limit.waiters:
            return
        now_us, served = self._now_us, 0
        woken: dict[Waiter, int] = {}
        for waiter in limit.waiters.values():
            operation: Any = waiter.operation
            if limit.available_at_us(operation.cost) > now_us:
                break
            if not served:
                self.context.touch(limit)
            served += 1
            limit.queued_permits -= operation.cost
            until_us = self._take_for(limit, operation, now_us)
            if type(operation) is Reserve:
                limit.reservations -= 1
                self.context.grow(limit, -waiter.size_bytes)
            else:
                woken[waiter] = until_us
        for _ in range(served):
            limit.waiters.popitem(last=False)
        self.context.serving.wake(list(woken), DONE, 0, list(woken.values()))

    def _take_for(self, limit: RateLimit, operation: Take | Reserve, now_us: int) -> int:
        """Take the permits of a waiter that is due, and return when the bucket will be full again."""
        if operation.cost <= limit.limit or self.context.version < PERMITS_KEPT_SINCE:
            return limit.take(operation.cost, now_us - _LATENESS_TOLERANCE_US)
        # The bucket has shrunk below the cost during the wait. Charge the waiter under its own limit, so that
        # the rest of the cost becomes an overdraft.
        current = limit.limit, limit.per_ms
        limit.reconfigure(operation.limit, operation.per_ms, now_us)
        limit.take(operation.cost, now_us)
        limit.reconfigure(*current, now_us)
        return limit.full_at_us

    def _reschedule_or_drop(self, limit: RateLimit) -> None:
        """Set the limit's next deadline, or drop the limit if its bucket is full and it has no waiters."""
        due_ms = _due_ms(limit)
        if limit.waiters or limit.full_at_us > self._now_us:
            self.context.deadlines.set(self, limit.name, due_ms, 0)
        else:
            self.context.deadlines.clear(self, limit.name)
            self.drop(limit.name)

    def expire(self, name: bytes) -> None:
        self.serve(name)

    # Snapshots.

    def decode(self, fields: list[Any]) -> RateLimit:
        name, permits, per_ms, free_us, waiters, *overdraft = fields
        limit = RateLimit(name, permits, per_ms, self.context.cow.generation, free_us)
        limit.overdraft = Overdraft(*overdraft) if overdraft else None
        self.table[name] = limit
        for session, sequence, plain, *started_ms in waiters:
            operation = self.decode_operation(plain)
            waiter = Waiter(self, name, session, sequence, operation, *started_ms)
            if isinstance(operation, Reserve):
                limit.waiters[session, sequence] = waiter
                limit.reservations += 1
            else:
                self.context.enqueue_waiter(limit.waiters, waiter)
            limit.queued_permits += _cost(waiter)
        self.context.deadlines.set(self, name, _due_ms(limit), 0)
        return limit


def _cost(waiter: Waiter) -> int:
    assert isinstance(waiter.operation, Take | Reserve)
    return waiter.operation.cost


def _due_ms(limit: RateLimit) -> int:
    """Return when the first waiter is due or, without waiters, the first sweep after the bucket is full."""
    for waiter in limit.waiters.values():
        return -(-limit.available_at_us(_cost(waiter)) // 1000)
    free_ms = -(-limit.full_at_us // 1000)
    return -(-free_ms // _IDLE_SWEEP_INTERVAL_MS) * _IDLE_SWEEP_INTERVAL_MS
