"""Queue operations and options.

Options are stored with the queue and apply to all clients. An operation may declare any subset of them. The
first operation that declares an option sets it; after that, only `Configure` changes it. An operation that
declares a different value fails with CONFLICT and [option name, current value]. A queue without options is
deleted when it is empty and unused; a queue with an option stays until `Close`.

Items returned by `Get` are on loan (delivered but unconfirmed) until `acked` confirms the response. An item
returned by `Claim` belongs to the session until `Ack`. If the session ends first, its items are requeued at
the head in their original order. Since cluster version 3, all requeued items are ordered by when they were
first enqueued.

Since cluster version 2, declaring a dead-letter queue fails with CONFLICT and ["deliveries_max", 0] unless
the operation or the queue has a `deliveries_max`.

After its last delivery, an item moves to the tail of the dead-letter queue, where its delivery count restarts
at 0. Without a dead-letter queue it is dropped. If the dead-letter queue cannot be created because of the
limit on objects, the item is requeued instead.

Requeued items and dead letters may exceed `maxsize`. Delayed items count toward it immediately. `Get` and
`Claim` share one wait queue. While the first `Get` waits for more items than are ready, the ready items do
not count toward `maxsize`, so that the next `Put` can complete the batch.

Items are delivered by descending priority, and in log order within a priority. A requeued item goes to the
head of its priority. An item keeps its priority and headers when it is requeued or dead-lettered.

Since cluster version 5, an item remembers its last failure: a nack, or the end of its claim's session. It
keeps the failure as a dead letter. While the store is over quota, a failure is not recorded, and erases the
previous one. The operations named `…Explained` return it as the fields of `LastFailure`.

A deduplication key with `once_for_ms` is reserved from the put until that long after its item is acknowledged
or its loan is confirmed. If the item is dead-lettered or dropped, the key is released immediately.

An item with `ttl_ms` is dropped that long after it first became ready, unless it is claimed or on loan at
that time. An item that would be requeued after its expiry is dropped immediately. Dead letters do not expire.

A queue with `unused_ttl_ms` is closed after being idle that long: no getter waiting, no claim held, and no
get, claim or `Configure` on it. The idle timer first starts when the option is set.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Final, Literal, NamedTuple, TypeAlias

from msgspec import Meta, Struct

from raftcoord.protocol.operation import (
    BATCH_ITEMS_MAX,
    SEQUENCE_MAX,
    Blobs,
    Counter,
    Duration,
    Key,
    Name,
    Needs,
    Operation,
    ReadOperation,
    Stores,
    WaitOperation,
    WriteOperation,
)
from raftcoord.protocol.sessions import Return

ALL: Final = -1  # `Get.count` that drains the queue
MAXSIZE_MAX: Final = 2**31
DELIVERIES_MAX: Final = 2**31
RETRY_DELAY_MS: Final = 1000  # default delay before the first redelivery
RETRY_DELAY_MS_MAX: Final = 300_000  # cap on the exponential backoff
PRIORITY_MAX: Final = 9
HEADERS_BYTES_MAX: Final = 16 * 1024
PAGE_ITEMS_MAX: Final = 1000
GROUP_QUEUES_MAX: Final = 256
CLAIMED_MAX: Final = 1000  # items per `ClaimMany` response
CLEARED_MAX: Final = 5000  # items per `Clear`
MOVED_MAX: Final = 1000  # items per `Move`
# The texts of a `Reason`. Response limits do not count them, because a frame has room for 1,000 reasons more.
ERROR_TYPE_BYTES_MAX: Final = 128
REASON_BYTES_MAX: Final = 1024  # the message, and the details
_BACKOFF_DOUBLINGS: Final = 40  # enough for any nonzero delay to reach the cap

Maxsize: TypeAlias = Annotated[int, Meta(ge=0, le=MAXSIZE_MAX)]
Headers: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=HEADERS_BYTES_MAX)]
Deliveries: TypeAlias = Annotated[int, Meta(ge=0, le=DELIVERIES_MAX)]
ReasonText: TypeAlias = Annotated[bytes, Meta(max_length=REASON_BYTES_MAX)]
Cause: TypeAlias = Literal["nack", "session_expired", "session_ended"]


class Options(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A queue's options, or the options that an operation declares. None means unset or undeclared.

    Attributes:
        maxsize: capacity in items; 0 for unbounded.
        retry_delay_ms: delay before the first redelivery; doubles with each further failure.
        deliveries_max: maximum number of deliveries of an item by claims; 0 for unlimited.
        dead_letters: the queue that receives items after their last delivery; None drops them.
        yields: in an operation, treat the values as defaults: a different value in the queue is kept instead
            of causing a CONFLICT.
    """

    maxsize: Maxsize | None = None
    retry_delay_ms: Duration | None = None
    deliveries_max: Deliveries | None = None
    dead_letters: Name | None = None
    yields: bool = False

    def first_conflict(self, declared: Options) -> list[Any] | None:
        """Return [name, current value] of the first option that `declared` contradicts, or None."""
        for name, current, value in zip(OPTION_NAMES, self.values, declared.values, strict=True):
            if value is not None and current is not None and value != current:
                return [name, current]
        return None

    def with_defaults(self, declared: Options) -> Options:
        """Return these options, with unset values filled in from `declared`."""
        return options_from_values(
            *(
                value if current is None else current
                for current, value in zip(self.values, declared.values, strict=True)
            )
        )

    def lacks_deliveries_max(self, declared: Options) -> bool:
        """Whether `declared` requires a dead-letter queue although these options never end redelivery."""
        return declared.dead_letters is not None and not declared.yields and not self.deliveries_max

    @property
    def values(self) -> tuple[Any, ...]:
        """The option values, in the order of `OPTION_NAMES`."""
        return self.maxsize, self.retry_delay_ms, self.deliveries_max, self.dead_letters, None

    @property
    def stored(self) -> list[Any]:
        """The snapshot encoding; an empty list if no option is set, as in most queues."""
        return [] if self == NO_OPTIONS else list(self.values[:-1])

    def retry_delay_after(self, deliveries: int) -> int:
        """Return the backoff in milliseconds after `deliveries` failed deliveries."""
        first_ms = RETRY_DELAY_MS if self.retry_delay_ms is None else self.retry_delay_ms
        return min(first_ms << min(deliveries - 1, _BACKOFF_DOUBLINGS), max(first_ms, RETRY_DELAY_MS_MAX))

    def is_last_delivery(self, deliveries: int) -> bool:
        """Whether an item with this delivery count has exhausted `deliveries_max`."""
        return 0 < (self.deliveries_max or 0) <= deliveries


class TimedOptions(Options, frozen=True):
    """Options as encoded since cluster version 3.

    Attributes:
        unused_ttl_ms: idle time after which the queue is closed; 0 for never.
    """

    unused_ttl_ms: Duration | None = None

    @property
    def values(self) -> tuple[Any, ...]:
        return self.maxsize, self.retry_delay_ms, self.deliveries_max, self.dead_letters, self.unused_ttl_ms

    @property
    def stored(self) -> list[Any]:
        return list(self.values)


OPTION_NAMES: Final = ("maxsize", "retry_delay_ms", "deliveries_max", "dead_letters", "unused_ttl_ms")
NO_OPTIONS: Final = Options()


def options_from_values(*values: Any) -> Options:
    """Build options from values in `OPTION_NAMES` order, using the oldest encoding that can hold them."""
    if len(values) < len(OPTION_NAMES) or values[-1] is None:
        return Options(*values[: len(OPTION_NAMES) - 1])
    return TimedOptions(**dict(zip(OPTION_NAMES, values, strict=True)))


def as_timed_options(options: Options | None) -> TimedOptions | None:
    """Convert options to the encoding of cluster version 3."""
    if options is None or isinstance(options, TimedOptions):
        return options
    return TimedOptions(**dict(zip(OPTION_NAMES, options.values, strict=True)), yields=options.yields)


class Reason(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """Why a worker nacks an item, as UTF-8 texts. The replicas only store them.

    Attributes:
        error_type: the exception's class, if there was an exception.
        details: the innermost frames of the traceback, or the end of a command's standard error.
    """

    error_type: Annotated[bytes, Meta(max_length=ERROR_TYPE_BYTES_MAX)] = b""
    message: ReasonText = b""
    details: ReasonText = b""


NO_REASON: Final = Reason()


class LastFailure(NamedTuple):
    """An item's last failure, encoded as an array. It ends with the fields of `Reason`.

    Attributes:
        time_ms: in a response, the time since the failure. In the state, its cluster time plus
            `Context.outages_ms`.
        worker: the name of the session's client; empty if unknown.
    """

    cause: Cause
    time_ms: int
    session: int
    worker: bytes
    error_type: bytes
    message: bytes
    details: bytes


class Put(WaitOperation[int], tag=32):
    """Append items atomically. Returns the new size, before any waiter is served. FULL if they do not fit.

    If an item with the same `key` is waiting in the queue, appends nothing and returns 0.
    """

    label: ClassVar[str] = "queue_put"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.DATA
    name: Name
    values: Blobs
    options: Options | None = None
    delay_ms: Duration = 0  # time until the items join the tail of the queue
    key: Key | None = None

    def __post_init__(self) -> None:
        if self.key is not None and len(self.values) > 1:
            raise ValueError("a put with a deduplication key must have exactly one item")


class PutLabelled(Put, tag=41):
    """Like `queue_put`, with a priority, headers and a deduplication window.

    With `once_for_ms`, also returns 0 while an earlier item has reserved the key. LIMIT if the queue has too
    many reserved keys.
    """

    label: ClassVar[str] = "queue_put_labelled"
    since: ClassVar[int] = 2
    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)] = 0
    once_for_ms: Duration = 0
    headers: Headers | None = None  # a packed value, returned by `queue_claim_labelled`

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.once_for_ms and self.key is None:
            raise ValueError("once_for requires a key")


class PutTimed(PutLabelled, tag=44):
    """Like `queue_put_labelled`, with an item TTL and the queue option `unused_ttl_ms`."""

    label: ClassVar[str] = "queue_put_timed"
    since: ClassVar[int] = 3
    options: TimedOptions | None = None
    ttl_ms: Duration = 0


class Get(WaitOperation[list[bytes]], tag=33):
    """Remove and return `count` items from the head. EMPTY if there are too few.

    TOO_LARGE if they do not fit into a frame. A count of -1 takes all ready items, up to 10,000 items and 4
    MiB.
    """

    label: ClassVar[str] = "queue_get"
    needs: ClassVar[Needs] = Needs.WRITE
    grants: ClassVar[bool] = True
    stores: ClassVar[Stores] = Stores.NOTHING
    lends: ClassVar[bool] = True
    name: Name
    count: Annotated[int, Meta(ge=ALL, le=BATCH_ITEMS_MAX)]
    options: Options | None = None

    def __post_init__(self) -> None:
        if self.count == 0:
            raise ValueError("count must be positive, or -1 for all items")

    def undo(self, sequence: int, result: list[bytes]) -> Operation[Any]:
        return Return(sequence)


class GetTimed(Get, tag=45):
    """Like `queue_get`, with the queue option `unused_ttl_ms`."""

    label: ClassVar[str] = "queue_get_timed"
    since: ClassVar[int] = 3
    options: TimedOptions | None = None


class Clear(WriteOperation[int], tag=46):
    """Drop up to `count_max` items, ready items before delayed items. Returns the number dropped."""

    label: ClassVar[str] = "queue_clear"
    needs: ClassVar[Needs] = Needs.WRITE
    since: ClassVar[int] = 3
    name: Name
    count_max: Annotated[int, Meta(ge=1, le=CLEARED_MAX)]


class Move(WriteOperation[int], tag=245):
    """Move up to `count_max` ready items to the tail of another queue. Returns the number moved.

    The items keep only their priority, headers and last failure. Moves as many as fit into `target`; FULL if
    an item is ready and none fits.
    """

    label: ClassVar[str] = "queue_move"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.LITTLE
    since: ClassVar[int] = 5
    name: Name
    target: Name
    count_max: Annotated[int, Meta(ge=1, le=MOVED_MAX)]

    def additions(self) -> list[tuple[bytes, Stores]]:
        return [(self.target, self.stores)]


class Size(ReadOperation[int], tag=34):
    """Return the number of ready and delayed items."""

    label: ClassVar[str] = "queue_size"
    needs: ClassVar[Needs] = Needs.READ
    name: Name


class Close(WriteOperation[bool], tag=35):
    """Delete the queue and its items. Waits end with CLOSED. Returns whether the queue existed.

    Claims on its items become void. Items on loan stay with their clients.
    """

    label: ClassVar[str] = "queue_close"
    needs: ClassVar[Needs] = Needs.WRITE
    name: Name


class Claim(WaitOperation[tuple[int, bytes, int]], tag=36):
    """Reserve the first item for this session. Returns [fence, value, deliveries]. EMPTY if there is none."""

    label: ClassVar[str] = "queue_claim"
    needs: ClassVar[Needs] = Needs.WRITE
    grants: ClassVar[bool] = True
    stores: ClassVar[Stores] = Stores.NOTHING
    name: Name
    options: Options | None = None

    def undo(self, sequence: int, result: tuple[int, bytes, int]) -> Operation[Any]:
        return Return(sequence)  # unlike a Nack, this does not count as a delivery


class ClaimLabelled(Claim, tag=42):
    """Like `queue_claim`, but returns [fence, value, deliveries, headers].

    The headers are the value passed to `queue_put_labelled`, or None.
    """

    label: ClassVar[str] = "queue_claim_labelled"
    since: ClassVar[int] = 2


class ClaimExplained(ClaimLabelled, tag=241):
    """Like `queue_claim_labelled`, but the result ends with the item's `LastFailure` if it has one."""

    since: ClassVar[int] = 5


Claimed: TypeAlias = tuple[int, int, bytes, int, bytes | None]


class ClaimMany(WaitOperation[list[Claimed]], tag=47):
    """Reserve up to `count` items from these queues as soon as one is ready. EMPTY if there is none.

    CLOSED if any of the queues is closed. Returns [index in `names`, fence, value, deliveries, headers] for
    each item. Higher priorities come first, and ties go to the queue named first. The response ends with the
    item that takes it over 4 MiB. The call joins the wait queue of every queue, and takes items only from
    queues where it is the first waiter. Since cluster version 4, an item on its last delivery is returned
    alone; since version 5, only if it has been delivered before.

    `options` is indexed like `names` and may be shorter. A CONFLICT carries that index as its third element.
    """

    label: ClassVar[str] = "queue_claim_many"
    needs: ClassVar[Needs] = Needs.WRITE
    grants: ClassVar[bool] = True
    stores: ClassVar[Stores] = Stores.NOTHING
    since: ClassVar[int] = 3
    names: Annotated[list[Name], Meta(min_length=1, max_length=GROUP_QUEUES_MAX)]
    count: Annotated[int, Meta(ge=1, le=CLAIMED_MAX)]
    options: Annotated[list[TimedOptions | None], Meta(max_length=GROUP_QUEUES_MAX)]

    def __post_init__(self) -> None:
        if len(set(self.names)) < len(self.names):
            raise ValueError("a queue is named more than once")

    def undo(self, sequence: int, result: list[Claimed]) -> Operation[Any]:
        return Return(sequence)


class ClaimManyExplained(ClaimMany, tag=242):
    """Like `queue_claim_many`, but each item ends with its `LastFailure` if it has one."""

    since: ClassVar[int] = 5


class Ack(WriteOperation[None], tag=37):
    """Acknowledge a claim and delete its item. NOT_HOLDER if the session does not hold the claim."""

    label: ClassVar[str] = "queue_ack"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True
    name: Name
    fence: Counter


class Nack(WriteOperation[None], tag=38):
    """Requeue a claimed item at the head after a delay. NOT_HOLDER as for `queue_ack`."""

    label: ClassVar[str] = "queue_nack"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True
    name: Name
    fence: Counter
    delay_ms: Duration | None = None  # None uses the queue's retry delay


class NackExplained(Nack, tag=243):
    """Like `queue_nack`, with a reason for the item's `LastFailure`: [error type, message, details]."""

    since: ClassVar[int] = 5
    reason: Reason | None = None


class Unclaim(WriteOperation[None], tag=247):
    """Requeue a claimed item at the head without counting its delivery. NOT_HOLDER as for `queue_ack`."""

    label: ClassVar[str] = "queue_unclaim"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True
    since: ClassVar[int] = 4
    name: Name
    fence: Counter


class Configure(WriteOperation[None], tag=39):
    """Overwrite the declared options, regardless of their current values.

    Waits for more items than the new `maxsize` allows end with TOO_LARGE.
    """

    label: ClassVar[str] = "queue_configure"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.DATA
    name: Name
    options: Options


class ConfigureTimed(Configure, tag=240):
    """Like `queue_configure`, with the option `unused_ttl_ms`."""

    label: ClassVar[str] = "queue_configure_timed"
    since: ClassVar[int] = 3
    options: TimedOptions


class Unfinished(ReadOperation[int], tag=40):
    """Return the number of ready, delayed and claimed items, plus one for each unconfirmed loan."""

    label: ClassVar[str] = "queue_unfinished"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = 2
    name: Name


class Place(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A pagination cursor: the last item of a page of `Items`.

    Attributes:
        birth: the queue's incarnation number.
        priority: the item's priority; -1 for a delayed item.
        position: the item's position within its priority; for a delayed item, its due time.
        number: breaks ties between items with the same position.
    """

    birth: Counter
    priority: Annotated[int, Meta(ge=-1, le=PRIORITY_MAX)]
    position: Annotated[int, Meta(ge=-SEQUENCE_MAX, le=SEQUENCE_MAX)]
    number: Counter = 0


class ListedItem(NamedTuple):
    """One item in an `Items` response, encoded as an array."""

    value: bytes
    priority: int
    headers: bytes | None
    key: bytes | None
    deliveries: int
    due_in_ms: int | None  # None unless the item is delayed
    expires_in_ms: int | None = None


class Items(ReadOperation["tuple[Place | None, list[ListedItem]]"], tag=43):
    """List waiting items in delivery order without removing them. Returns [cursor, items].

    Delayed items come last, in the order in which their delays end. Claimed items are not listed.

    Each item has the fields of `ListedItem`. Pass the cursor as `after` to get the next page; it is None on
    the last page. A page has at most `count_max` items, and ends with the item that takes it over 1 MiB.
    """

    label: ClassVar[str] = "queue_items"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = 3
    name: Name
    count_max: Annotated[int, Meta(ge=1, le=PAGE_ITEMS_MAX)]
    after: Place | None = None
    delayed: bool = False  # list only delayed items


class ItemsExplained(Items, tag=244):
    """Like `queue_items`, but each item ends with its `LastFailure` if it has one."""

    since: ClassVar[int] = 5
