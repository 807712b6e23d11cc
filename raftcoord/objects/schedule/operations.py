"""The operations of a schedule.

A schedule puts an item into a queue at each due time. The replicas do not read its `times`: the leader
computes what is due, and the log decides. It goes on by itself while it is kept (`Keep`), or for as long as
programs run it (`Run`). If it is kept, that definition counts; otherwise that of the newest program that runs
it.

If its times change, it begins anew from then on. Otherwise it makes up for the times that came while nobody
ran it, or while the queue or the store had no room, as `missed` says.
"""

from __future__ import annotations

import functools
from datetime import UTC, datetime
from typing import Annotated, ClassVar, Final, TypeAlias

from msgspec import Meta, Struct, msgpack

from raftcoord.objects.queue.operations import PRIORITY_MAX, TimedOptions
from raftcoord.protocol.operation import (
    SEQUENCE_MAX,
    Blob,
    Counter,
    Key,
    LeaderOperation,
    Name,
    Needs,
    ReadOperation,
    Stores,
    WaitOperation,
    WriteOperation,
)
from raftcoord.protocol.values import NAME_BYTES_MAX, pack_value

TURNS_MAX: Final = 250  # in one operation of the leader
ITEMS_MAX: Final = 100  # of one schedule at a time, after an outage
TIMES_LENGTH_MAX: Final = 300
LAST, ALL, NONE = 0, 1, 2
MISSED: Final = ("last", "all", "none")
EVERY: Final = "every "
AHEAD_MS_MAX: Final = 60_000  # a time that is further ahead was told by a wrong clock
LATE_MS: Final = 60_000  # what is due for longer was missed
PERSISTENT_PERIOD_MS_MIN: Final = 1000  # each time is an entry in the log, also while nobody looks

# Of a map with two entries.
_BEFORE_LABEL: Final = b"\x82" + pack_value("schedule")
_BEFORE_TIME: Final = pack_value("due")
_encode: Final = msgpack.Encoder().encode

Times: TypeAlias = Annotated[str, Meta(min_length=1, max_length=TIMES_LENGTH_MAX)]
Time: TypeAlias = Annotated[int, Meta(ge=0, le=SEQUENCE_MAX)]  # milliseconds since 1970


class Definition(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """What a schedule does.

    Attributes:
        into: the queue.
        times: when it is due, as `due_times.read` takes it.
        missed: a place in `MISSED`.
        label: its name, as programs know it.
        key: of its items, while it is kept. So at most one waits, unless all times get theirs.
        item: what is put; None: the label and the due time.
        options: of the queue, if it is made.
        priority: of its items.
        title: its name as text. With an `item`, that and the due time are the headers.
    """

    into: Name
    times: Times
    missed: Annotated[int, Meta(ge=0, le=2)]
    label: Blob
    key: Key
    item: Blob | None = None
    options: TimedOptions | None = None
    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)] = 0
    title: Annotated[str, Meta(max_length=NAME_BYTES_MAX)] = ""

    @property
    def is_too_frequent(self) -> bool:
        """Whether it is due more often than a schedule may be that goes on by itself."""
        period = self.times.removeprefix(EVERY)
        return period != self.times and period.isdecimal() and int(period) < PERSISTENT_PERIOD_MS_MIN


def item_of(definition: Definition, due_ms: int) -> bytes:
    """Return what a schedule puts at a time. The label of a client is not unpacked."""
    if definition.item is not None:
        return definition.item
    return b"".join((_BEFORE_LABEL, definition.label, _BEFORE_TIME, _packed_time(due_ms)))


def headers_of(definition: Definition, due_ms: int) -> bytes | None:
    """Return the headers of that item; None if it says name and time itself."""
    if definition.item is None:
        return None
    return b"".join((_BEFORE_LABEL, _encode(definition.title), _BEFORE_TIME, _packed_time_text(due_ms)))


@functools.lru_cache(maxsize=1000)
def _packed_time_text(due_ms: int) -> bytes:
    return _encode(datetime.fromtimestamp(due_ms / 1000, UTC).isoformat())


@functools.lru_cache(maxsize=1000)
def _packed_time(due_ms: int) -> bytes:  # many are due at the same time
    return pack_value(datetime.fromtimestamp(due_ms / 1000, UTC))


class Keep(WriteOperation[bool], tag=224):
    """Store a schedule that goes on by itself. Answers whether that changes anything.

    It does what the token of this session permits at each due time.
    """

    label: ClassVar[str] = "schedule_keep"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.DATA
    since: ClassVar[int] = 3
    name: Name
    definition: Definition

    def __post_init__(self) -> None:
        if self.definition.is_too_frequent:
            raise ValueError("a schedule that is kept is due once in a second at most")


class Run(WaitOperation[None], tag=225):
    """Run a schedule for as long as this call waits."""

    label: ClassVar[str] = "schedule_run"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.DATA
    since: ClassVar[int] = 3
    name: Name
    definition: Definition


class Remove(WriteOperation[bool], tag=226):
    """Do not keep a schedule any more. Answers whether there was one.

    If programs run it, it goes on as they say. Otherwise it is forgotten.
    """

    label: ClassVar[str] = "schedule_remove"
    needs: ClassVar[Needs] = Needs.WRITE
    since: ClassVar[int] = 3
    name: Name


class Look(ReadOperation["tuple[Definition, bool, int, int, int, int, int] | None"], tag=227):
    """Return what a schedule does, and when; None if there is none.

    The answer has its definition; whether it is kept; until when all is done, in milliseconds since 1970, or
    0 if it begins now; when it is due next, as far as the log knows, or 0; how many due times have got no
    item; how many calls run it; the code of what prevents its items now, or 0.
    """

    label: ClassVar[str] = "schedule_look"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = 3
    name: Name


class Turn(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The times at which one schedule is due, and when it is due next.

    It counts only if the schedule still has these `times`, and is done until `seen_ms`.
    """

    name: Name
    times: Times
    seen_ms: Time
    due_ms: Annotated[list[Time], Meta(max_length=ITEMS_MAX)]
    last_ms: Time
    next_ms: Time
    missed: Counter = 0


class TakeTurns(LeaderOperation[list[int]], tag=228):
    """Put what is due. Answers with a code for each turn; if that is not OK, the turn has changed nothing.

    `now_ms` is the time of day, and `began_ms` that at which the time of the cluster was 0: the next leader
    compares its clock.
    """

    label: ClassVar[str] = "schedule_take_turns"
    since: ClassVar[int] = 3
    turns: Annotated[list[Turn], Meta(max_length=TURNS_MAX)]
    now_ms: Time
    began_ms: Time
