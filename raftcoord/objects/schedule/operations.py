"""Schedule operations.

A schedule puts an item into a queue for each scheduled run. The state machine does not evaluate `times`: the
leader computes which runs are due and proposes them through the log. A schedule is active while it is
persistent (`Keep`) or while any client runs it (`Run`). The persistent definition takes precedence; otherwise
the newest `Run` applies.

If `times` changes, the schedule restarts from that moment. Otherwise it catches up, according to `missed`, on
runs that fell while it was inactive or while the queue or the store was full.
"""

import functools
from datetime import UTC, datetime
from typing import Annotated, ClassVar, Final, TypeAlias

from msgspec import Meta, Struct, msgpack

from raftcoord.objects.queue.operations import PRIORITY_MAX
from raftcoord.objects.queue.options import TimedOptions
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

TURNS_MAX: Final = 250  # schedules per `TakeTurns`
ITEMS_MAX: Final = 100  # items per schedule and `Turn`, when catching up
TIMES_LENGTH_MAX: Final = 300
LAST, ALL, NONE = 0, 1, 2
MISSED: Final = ("last", "all", "none")
EVERY: Final = "every "
AHEAD_MS_MAX: Final = 60_000  # a time further in the future came from a faulty clock
LATE_MS: Final = 60_000  # a run that is overdue by more than this counts as missed
PERSISTENT_PERIOD_MS_MIN: Final = 1000  # every run costs a log entry, even with no client connected

# Fragments of the packed map {"schedule": …, "due": …}.
_BEFORE_LABEL: Final = b"\x82" + pack_value("schedule")
_BEFORE_TIME: Final = pack_value("due")
_encode: Final = msgpack.Encoder().encode

Times: TypeAlias = Annotated[str, Meta(min_length=1, max_length=TIMES_LENGTH_MAX)]
Time: TypeAlias = Annotated[int, Meta(ge=0, le=SEQUENCE_MAX)]  # Unix time in milliseconds


class Definition(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A schedule's definition: what to enqueue, where and when.

    Attributes:
        into: the target queue.
        times: when it runs, in the format of `cron.parse_schedule`.
        missed: an index into `MISSED`.
        label: the schedule's name without its namespace, packed, for the default item.
        key: the deduplication key that identifies the schedule's items in the queue.
        item: the value to enqueue; None enqueues the label and the due time.
        options: defaults for the target queue's options.
        priority: the priority of the items.
        title: the schedule's name as a string. A custom `item` has this and the due time as headers.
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
        """Whether the interval is too short for a persistent schedule."""
        period = self.times.removeprefix(EVERY)
        return period != self.times and period.isdecimal() and int(period) < PERSISTENT_PERIOD_MS_MIN


def item_of(definition: Definition, due_ms: int) -> bytes:
    """Return the packed item for a run. The label comes from a client, so it is spliced in undecoded."""
    if definition.item is not None:
        return definition.item
    return b"".join((_BEFORE_LABEL, definition.label, _BEFORE_TIME, _packed_time(due_ms)))


def headers_of(definition: Definition, due_ms: int) -> bytes | None:
    """Return the packed headers for a run; None for the default item, which has the same information."""
    if definition.item is None:
        return None
    return b"".join((_BEFORE_LABEL, _encode(definition.title), _BEFORE_TIME, _packed_time_text(due_ms)))


def is_run(packed: bytes | None) -> bool:
    """Whether a packed value has the form of a default item, or of the headers of a custom item."""
    return packed is not None and packed.startswith(_BEFORE_LABEL)


@functools.lru_cache(maxsize=1000)
def _packed_time_text(due_ms: int) -> bytes:
    return _encode(datetime.fromtimestamp(due_ms / 1000, UTC).isoformat())


@functools.lru_cache(maxsize=1000)
def _packed_time(due_ms: int) -> bytes:  # cached because many schedules share a due time
    return pack_value(datetime.fromtimestamp(due_ms / 1000, UTC))


class Keep(WriteOperation[bool], tag=224):
    """Store a persistent schedule. Returns whether anything changed.

    Each run is authorized against this session's access token when it is due.
    """

    label: ClassVar[str] = "schedule_keep"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.DATA
    since: ClassVar[int] = 3
    name: Name
    definition: Definition

    def __post_init__(self) -> None:
        if self.definition.is_too_frequent:
            raise ValueError("a persistent schedule must have an interval of at least 1 s")


class Run(WaitOperation[None], tag=225):
    """Keep a schedule active for as long as this call waits."""

    label: ClassVar[str] = "schedule_run"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.DATA
    since: ClassVar[int] = 3
    name: Name
    definition: Definition


class Remove(WriteOperation[bool], tag=226):
    """Remove a persistent or inactive schedule. Returns whether there was one.

    If clients are running the schedule, it continues with their definition. Otherwise it is deleted.
    """

    label: ClassVar[str] = "schedule_remove"
    needs: ClassVar[Needs] = Needs.WRITE
    since: ClassVar[int] = 3
    name: Name


class Look(ReadOperation["tuple[Definition, bool, int, int, int, int, int] | None"], tag=227):
    """Return a schedule's status, or None if it does not exist.

    The fields are: the definition; whether it is persistent; the time up to which runs are handled, in Unix
    milliseconds, or 0 if it is just starting; the next run recorded in the log, or 0; the number of runs
    without an item; the number of `Run` calls; and the error code that currently blocks its items, or 0. The
    code is WRONG_TYPE if the leader cannot parse `times`.
    """

    label: ClassVar[str] = "schedule_look"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = 3
    name: Name


class Turn(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The leader's proposal for one schedule: the runs that are due, and the time of the next run.

    It applies only if the schedule's `times` is unchanged and its `last_ms` still equals `seen_ms`.
    """

    name: Name
    times: Times
    seen_ms: Time
    due_ms: Annotated[list[Time], Meta(max_length=ITEMS_MAX)]
    last_ms: Time
    next_ms: Time
    missed: Counter = 0


class TakeTurns(LeaderOperation[list[int]], tag=228):
    """Enqueue the runs that are due. Returns a code per turn; a turn that is not OK changed nothing.

    `now_ms` is the agreed wall clock, and `began_ms` is the wall-clock time at which cluster time was 0.
    Before cluster version 4, later leaders use that in place of the epoch from `SetEpoch`.
    """

    label: ClassVar[str] = "schedule_take_turns"
    since: ClassVar[int] = 3
    turns: Annotated[list[Turn], Meta(max_length=TURNS_MAX)]
    now_ms: Time
    began_ms: Time
