"""Schedules: what they put into which queue, and until when that is done.

Invariants:
  1. One operation moves a schedule on, and puts its items. So each due time has one item at most, however
     often the leader changes. It moves on only if the queue has taken them.
  2. The time of day comes from the log. The machine compares such times with each other, and with no clock.
  3. What a schedule puts by itself is permitted at that moment to the token of its maker. What a program runs
     ends with its session, and so with its token.
  4. Programs of release 0.2.0 keep the last due time in the variable of the schedule's name. So that has it,
     too, unless the variable has another use: no due time gets two items while programs of both releases run.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

import msgspec
from msgspec import Struct, field
from msgspec.structs import astuple

from raftcoord.machine.context import Context
from raftcoord.machine.object_kind import HOLDERS_SHOWN_MAX, TOO_MANY_OBJECTS, ObjectKind, ObjectView
from raftcoord.machine.outcome import OK, UPGRADE_NEEDED, Result
from raftcoord.machine.session import Session
from raftcoord.machine.sizes import size_of
from raftcoord.machine.wait_queue import Waiters, encode_waiters
from raftcoord.objects.queue import items
from raftcoord.objects.queue.operations import Put
from raftcoord.objects.schedule.operations import (
    AHEAD_MS_MAX,
    ALL,
    Definition,
    Keep,
    Look,
    Remove,
    Run,
    TakeTurns,
    Turn,
    headers_of,
    item_of,
)
from raftcoord.protocol import quota
from raftcoord.protocol.errors import Code

QUEUED_MAX: Final = 10_000  # what is kept puts nothing into a longer queue: perhaps nobody reads it
CLOCK_KEY: Final = "clock"
MISSED_KEY: Final = "missed"


class Schedule(Struct, eq=False):
    """A schedule; its times are milliseconds since 1970.

    Attributes:
        keeper: the token of who keeps it; None if nobody does.
        last_ms: until then, all is done; 0: it begins when the leader looks at it.
        next_ms: when it is due; 0: the leader has to say that.
        missed: how many due times have got no item.
        waiters: the calls that run it.
    """

    name: bytes
    definition: Definition
    mark: int
    owner: str | None = None
    last_ms: int = 0
    next_ms: int = 0
    missed: int = 0
    waiters: Waiters = field(default_factory=OrderedDict)
    size_bytes: int = 0

    def fields(self) -> list[Any]:
        """Return the schedule as plain values."""
        return [
            self.name,
            self.definition,
            self.owner,
            self.last_ms,
            self.next_ms,
            self.missed,
            encode_waiters(self.waiters),
        ]

    @property
    def is_active(self) -> bool:
        """Whether it puts items now."""
        return self.owner is not None or bool(self.waiters)


class Schedules(ObjectKind[Schedule]):
    """All schedules."""

    tag = "schedules"

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self.on(Keep, self._keep)
        self.on(Run, self._run)
        self.on(Remove, self._remove)
        self.on_read(Look, self._status)
        self.on_leader(TakeTurns, self._take_turns)

    # Operations.

    def _keep(self, session: Session, sequence: int, operation: Keep) -> Result:
        schedule = self._open(operation.name, operation.definition)
        if schedule is None:
            return TOO_MANY_OBJECTS
        before = schedule.owner, schedule.definition
        self._define(schedule, operation.definition)
        self.context.grow(schedule, len(session.token) - len(schedule.owner or ""))
        schedule.owner = session.token
        self._notify_leader(schedule)
        return OK, before != (schedule.owner, schedule.definition)

    def _run(self, session: Session, sequence: int, operation: Run) -> Result:
        schedule = self._open(operation.name, operation.definition)
        if schedule is None:
            return TOO_MANY_OBJECTS
        result = self.register_wait(schedule.waiters, schedule.name, session, sequence, operation)
        self.serve(schedule.name)
        return result

    def _open(self, name: bytes, definition: Definition) -> Schedule | None:
        """Return the schedule, ready to be changed; None if there is no room for it."""
        is_new = name not in self.table
        schedule = self.get_or_create(name, lambda name, mark: Schedule(name, definition, mark))
        if schedule is not None and is_new:
            self.context.grow(schedule, size_of(definition))
            schedule.last_ms = self.context.kinds["variables"].schedule_marker_ms(name)
        return schedule

    def _define(self, schedule: Schedule, definition: Definition) -> None:
        """Have the schedule do this from now on."""
        before = schedule.definition
        if definition == before:
            return
        self.context.grow(schedule, size_of(definition) - size_of(before))
        schedule.definition = definition
        if definition.times != before.times:
            schedule.last_ms = schedule.next_ms = 0

    def _notify_leader(self, schedule: Schedule) -> None:
        """Tell the leader to look when it is due."""
        self.context.applied.changed_schedules.append(schedule.name)

    def _remove(self, session: Session, sequence: int, operation: Remove) -> Result:
        return OK, self.remove(operation.name)

    def persistent_names(self) -> Iterator[bytes]:
        """Yield the names of those that go on by themselves."""
        return (name for name, schedule in self.table.items() if schedule.owner is not None)

    def remove(self, name: bytes) -> bool:
        """Do not keep a schedule any more; return whether there was one."""
        schedule = self.table.get(name)
        if schedule is None:
            return False
        self.context.touch(schedule)
        existed = schedule.owner is not None or not schedule.waiters
        self.context.grow(schedule, -len(schedule.owner or ""))
        schedule.owner = None
        if schedule.waiters:
            self.serve(schedule.name)
        else:
            self.drop(schedule.name)
            self.context.kinds["variables"].clear_schedule_marker(schedule.name, schedule.last_ms)
        return existed

    def _status(self, operation: Look) -> Result:
        if self.context.version < operation.since:
            return UPGRADE_NEEDED
        schedule = self.table.get(operation.name)
        if schedule is None:
            return OK, None
        return OK, [
            list(astuple(schedule.definition)),
            schedule.owner is not None,
            schedule.last_ms,
            schedule.next_ms,
            schedule.missed,
            len(schedule.waiters),
            self.blocking_code(schedule, 1) if schedule.is_active else 0,
        ]

    # What is due.

    @property
    def clock_epoch_ms(self) -> int:
        """The time of day when the time of the cluster was 0, as the last leader saw it; 0: not known."""
        return self.context.metadata.get(CLOCK_KEY, 0)

    @property
    def missed(self) -> int:
        """How many due times have got no item, also of schedules that are removed."""
        return self.context.metadata.get(MISSED_KEY, 0)

    def _take_turns(self, operation: TakeTurns) -> Result:
        self.context.metadata[CLOCK_KEY] = operation.began_ms
        return OK, [self._take_turn(turn, operation.now_ms) for turn in operation.turns]

    def _take_turn(self, turn: Turn, now_ms: int) -> int:
        schedule = self.table.get(turn.name)
        if schedule is None or (schedule.definition.times, schedule.last_ms) != (turn.times, turn.seen_ms):
            return OK  # the leader looks again: what has changed was planned anew
        variables = self.context.kinds["variables"]
        marker_ms = variables.schedule_marker_ms(schedule.name)
        done_ms = marker_ms if marker_ms <= now_ms + AHEAD_MS_MAX else 0
        times_ms = [due_ms for due_ms in turn.due_ms if due_ms > done_ms]
        code, missed = self._put(schedule, times_ms) if times_ms else (OK, 0)
        if code:
            return code
        self.context.touch(schedule)
        schedule.last_ms, schedule.next_ms = max(turn.last_ms, done_ms), turn.next_ms
        if missed := missed + turn.missed:
            schedule.missed += missed
            self.context.metadata[MISSED_KEY] = self.missed + missed
        if schedule.last_ms != marker_ms:
            variables.set_schedule_marker(schedule.name, schedule.last_ms, overwrite=bool(marker_ms))
        self._notify_leader(schedule)
        return OK

    def _put(self, schedule: Schedule, times_ms: list[int]) -> tuple[int, int]:
        """Put items; return the code of a refusal, and how many are not put because one still waits."""
        definition = schedule.definition
        key = definition.key if schedule.owner is not None and definition.missed != ALL else None
        # The leader may have seen a definition with which all times get their items.
        put_ms = times_ms if key is None else times_ms[-1:]
        code = self.blocking_code(schedule, len(put_ms))
        if code:
            return code, 0
        values = [item_of(definition, due_ms) for due_ms in put_ms]
        labelled = [
            items.item_of(value, 0, key, definition.priority, headers_of(definition, due_ms))
            for value, due_ms in zip(values, put_ms, strict=True)
        ]
        put = Put(definition.into, values, definition.options, key=key, wait=False)
        code, payload = self.context.kinds["queues"].put(None, 0, put, labelled)
        return int(code), len(times_ms) - (len(put_ms) if payload else 0)

    def is_permitted(self, schedule: Schedule) -> bool:
        """Whether the token of whoever keeps a schedule permits what it does; see invariant 3."""
        owner = schedule.owner
        return owner is None or self.context.permits(owner, Keep(schedule.name, schedule.definition))

    def blocking_code(self, schedule: Schedule, count: int) -> int:
        """Return the code of what stands against so many items now; 0 if nothing does."""
        definition = schedule.definition
        if self.context.metadata.get(quota.QUOTA_STATE_KEY):
            return int(Code.STORE_FULL)
        if not self.is_permitted(schedule):
            return int(Code.DENIED)
        queues = self.context.kinds["queues"]
        queue = queues.table.get(definition.into)
        if queue is None:
            return int(Code.LIMIT) if queues.is_full else OK
        is_long = schedule.owner is not None and queue.size + count > QUEUED_MAX
        return int(Code.FULL) if is_long or queue.putters or not queue.has_room(count) else OK

    # Waiting.

    def view(self, name: bytes) -> ObjectView:
        schedule = self.table[name]
        runners = dict.fromkeys(session for session, _ in islice(schedule.waiters, HOLDERS_SHOWN_MAX))
        return ObjectView(schedule.size_bytes, holders=list(runners))

    def serve(self, name: bytes) -> None:
        """Do what the newest program says that still runs it; called whenever one comes or goes."""
        schedule = self.table.get(name)
        if schedule is None:
            return
        if schedule.owner is None and schedule.waiters:
            newest: Any = next(reversed(schedule.waiters.values())).operation
            self.context.touch(schedule)
            self._define(schedule, newest.definition)
        self._notify_leader(schedule)

    # Snapshots.

    def decode(self, fields: list[Any]) -> Schedule:
        name, plain, owner, last_ms, next_ms, missed, waiters = fields
        schedule = Schedule(
            name,
            msgspec.convert(plain, Definition),
            self.context.cow.generation,
            owner,
            last_ms,
            next_ms,
            missed,
        )
        self.table[name] = schedule
        self.restore_waiters(schedule.waiters, name, waiters)
        return schedule
