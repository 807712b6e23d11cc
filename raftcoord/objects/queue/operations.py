"""The operations of a queue, and its options.

The options belong to the queue: all programs that use it have the same. An operation names all, some or none
of them. What nobody has named yet is set by the first operation that names it; after that, only `Configure`
changes it. CONFLICT with [name of the option, its value] if an operation names another value. A queue without
options is removed when nothing is left in it; one with an option stays until `Close`.

What `Get` returns is on loan until `acked` confirms the answer. What `Claim` returns stays with the session
until `Ack`. If the session ends before that, the items return to the head of the queue, in their old order.
Since version 3 of the cluster, all that have returned stand there in the order in which they first came.

In clusters of version 2, CONFLICT with ["deliveries_max", 0] if an operation names dead letters, and neither
it nor the queue says which delivery is the last.

After its last delivery, an item joins the end of the dead letters, where its deliveries count from 0 again.
Without dead letters it is dropped. If the store has no room for their queue, the item returns to its own.

Items that return, and dead letters, may exceed `maxsize`. Delayed items count for it from the beginning.
`Get` and `Claim` wait in one line. While the first `Get` waits for more items than there are, these do not
count, so that the next `Put` has room to complete it.

Items with a higher priority are taken first; within one priority the order is that of the log. An item that
returns goes to the head of its priority. An item keeps its priority and headers wherever it goes.

A key with `once_for_ms` belongs to the queue from the put on, until so long after its item was acknowledged,
or its answer confirmed. If the item becomes a dead letter or is dropped, the queue forgets the key at once.

An item with `ttl_ms` is dropped so long after it first joined the line, unless somebody has it then. If it
would return later than that, it is dropped at once. A dead letter does not expire.

A queue with `unused_ttl_ms` is closed if for so long no getter waited, no item was claimed, and no get, claim
or `Configure` named it. That time first begins when the option is set.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Final, NamedTuple, TypeAlias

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

ALL: Final = -1  # as the count of a get
MAXSIZE_MAX: Final = 2**31
DELIVERIES_MAX: Final = 2**31
RETRY_DELAY_MS: Final = 1000  # if nobody has named another
RETRY_DELAY_MS_MAX: Final = 300_000  # to this it grows
PRIORITY_MAX: Final = 9
HEADERS_BYTES_MAX: Final = 16 * 1024
PAGE_ITEMS_MAX: Final = 1000
GROUP_QUEUES_MAX: Final = 256
CLAIMED_MAX: Final = 1000  # items of one answer
CLEARED_MAX: Final = 5000  # items of one operation
_BACKOFF_DOUBLINGS: Final = 40  # so many take any delay over that

Maxsize: TypeAlias = Annotated[int, Meta(ge=0, le=MAXSIZE_MAX)]
Headers: TypeAlias = Annotated[bytes, Meta(min_length=1, max_length=HEADERS_BYTES_MAX)]
Deliveries: TypeAlias = Annotated[int, Meta(ge=0, le=DELIVERIES_MAX)]


class Options(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The options that a queue has, or those that an operation names. None: not set, or not named.

    Attributes:
        maxsize: how many items fit; 0 for no bound.
        retry_delay_ms: how long an item waits if its first delivery fails; doubled with each further one.
        deliveries_max: how often claims deliver an item; 0 for no bound.
        dead_letters: the queue for items that were delivered so often; without one they are dropped.
        yields: of an operation: if the queue has another value, that stays. Otherwise it is refused.
    """

    maxsize: Maxsize | None = None
    retry_delay_ms: Duration | None = None
    deliveries_max: Deliveries | None = None
    dead_letters: Name | None = None
    yields: bool = False

    def first_conflict(self, declared: Options) -> list[Any] | None:
        """Return the first option that is named with another value than this one: its name and this value."""
        for name, current, value in zip(OPTION_NAMES, self.values, declared.values, strict=True):
            if value is not None and current is not None and value != current:
                return [name, current]
        return None

    def with_defaults(self, declared: Options) -> Options:
        """Return these options; those that are not set are the named ones."""
        return options_from_values(
            *(
                value if current is None else current
                for current, value in zip(self.values, declared.values, strict=True)
            )
        )

    def lacks_deliveries_max(self, declared: Options) -> bool:
        """Whether dead letters are named for a queue with these options, in which no delivery is the last."""
        return declared.dead_letters is not None and not declared.yields and not self.deliveries_max

    @property
    def values(self) -> tuple[Any, ...]:
        """The value of each option, in the order of `OPTION_NAMES`."""
        return self.maxsize, self.retry_delay_ms, self.deliveries_max, self.dead_letters, None

    @property
    def stored(self) -> list[Any]:
        """The options as plain values; an empty list if none is set, as for most queues."""
        return [] if self == NO_OPTIONS else list(self.values[:-1])

    def retry_delay_after(self, deliveries: int) -> int:
        """Return how long an item waits after so many deliveries, in milliseconds."""
        first_ms = RETRY_DELAY_MS if self.retry_delay_ms is None else self.retry_delay_ms
        return min(first_ms << min(deliveries - 1, _BACKOFF_DOUBLINGS), max(first_ms, RETRY_DELAY_MS_MAX))

    def is_last_delivery(self, deliveries: int) -> bool:
        """Whether an item that was delivered so often must not be delivered again."""
        return 0 < (self.deliveries_max or 0) <= deliveries


class TimedOptions(Options, frozen=True):
    """The options of operations since version 3 of the cluster.

    Attributes:
        unused_ttl_ms: the queue is closed if nobody uses it for so long; 0 for never.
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
    """Return the options with these values, in the order of `OPTION_NAMES`, in the oldest form that has them."""
    if len(values) < len(OPTION_NAMES) or values[-1] is None:
        return Options(*values[: len(OPTION_NAMES) - 1])
    return TimedOptions(**dict(zip(OPTION_NAMES, values, strict=True)))


def as_timed_options(options: Options | None) -> TimedOptions | None:
    """Return options in the form of version 3."""
    if options is None or isinstance(options, TimedOptions):
        return options
    return TimedOptions(**dict(zip(OPTION_NAMES, options.values, strict=True)), yields=options.yields)


class Put(WaitOperation[int], tag=32):
    """Append items, all or none. Answers with the new size, before anybody is served. FULL.

    If an item with this key waits in the queue, it puts nothing, and answers with 0.
    """

    label: ClassVar[str] = "queue_put"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.DATA
    name: Name
    values: Blobs
    options: Options | None = None
    delay_ms: Duration = 0  # until the items join the end of the line
    key: Key | None = None

    def __post_init__(self) -> None:
        if self.key is not None and len(self.values) > 1:
            raise ValueError("a key is for a single item")


class PutLabelled(Put, tag=41):
    """Append items as `queue_put` does, with a priority, headers, and a key that is taken for some time.

    With `once_for_ms` it also answers with 0 while an earlier item has taken the key. LIMIT if the queue has
    too many such keys.
    """

    label: ClassVar[str] = "queue_put_labelled"
    since: ClassVar[int] = 2
    priority: Annotated[int, Meta(ge=0, le=PRIORITY_MAX)] = 0
    once_for_ms: Duration = 0
    headers: Headers | None = None  # a packed value, which `queue_claim_labelled` returns

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.once_for_ms and self.key is None:
            raise ValueError("once_for needs a key")


class PutTimed(PutLabelled, tag=44):
    """Append items as `queue_put_labelled` does. They may expire, and so may the queue."""

    label: ClassVar[str] = "queue_put_timed"
    since: ClassVar[int] = 3
    options: TimedOptions | None = None
    ttl_ms: Duration = 0


class Get(WaitOperation[list[bytes]], tag=33):
    """Remove `count` items from the head. EMPTY if there are too few.

    TOO_LARGE if they do not fit into a frame. A count of -1 takes all that there are, up to 10,000 items and
    4 MiB.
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
            raise ValueError("count is above 0, or -1 for all")

    def undo(self, sequence: int, result: list[bytes]) -> Operation[Any]:
        return Return(sequence)


class GetTimed(Get, tag=45):
    """Remove items as `queue_get` does, from a queue that may expire."""

    label: ClassVar[str] = "queue_get_timed"
    since: ClassVar[int] = 3
    options: TimedOptions | None = None


class Clear(WriteOperation[int], tag=46):
    """Drop up to `count_max` items that wait, and then delayed ones. Answers with their number."""

    label: ClassVar[str] = "queue_clear"
    needs: ClassVar[Needs] = Needs.WRITE
    since: ClassVar[int] = 3
    name: Name
    count_max: Annotated[int, Meta(ge=1, le=CLEARED_MAX)]


class Size(ReadOperation[int], tag=34):
    """Return how many items wait in the queue, those that wait for their time included."""

    label: ClassVar[str] = "queue_size"
    needs: ClassVar[Needs] = Needs.READ
    name: Name


class Close(WriteOperation[bool], tag=35):
    """Remove the queue with its items; waits end with CLOSED. Answers whether it existed.

    Claims of its items are void. Items on loan stay with their clients.
    """

    label: ClassVar[str] = "queue_close"
    needs: ClassVar[Needs] = Needs.WRITE
    name: Name


class Claim(WaitOperation[tuple[int, bytes, int]], tag=36):
    """Reserve the first item for this session. Answers with [fence, value, deliveries]. EMPTY."""

    label: ClassVar[str] = "queue_claim"
    needs: ClassVar[Needs] = Needs.WRITE
    grants: ClassVar[bool] = True
    stores: ClassVar[Stores] = Stores.NOTHING
    name: Name
    options: Options | None = None

    def undo(self, sequence: int, result: tuple[int, bytes, int]) -> Operation[Any]:
        return Return(sequence)  # a Nack would count as a delivery


class ClaimLabelled(Claim, tag=42):
    """Reserve the first item as `queue_claim` does. Answers with [fence, value, deliveries, headers].

    Headers are those of `queue_put_labelled`, or None.
    """

    label: ClassVar[str] = "queue_claim_labelled"
    since: ClassVar[int] = 2


Claimed: TypeAlias = tuple[int, int, bytes, int, bytes | None]


class ClaimMany(WaitOperation[list[Claimed]], tag=47):
    """Reserve up to `count` items of these queues as soon as there is one. EMPTY. CLOSED if one of them is.

    Answers with [place among the names, fence, value, deliveries, headers] for each. The highest priority
    comes first, and of equal ones the queue that is named first. The answer ends with the item that makes it
    over 4 MiB. It waits in the line of each queue, and takes only from those where it is the first.

    `options` are by the place among the names, and may be fewer. A CONFLICT has that place as its third part.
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
            raise ValueError("a queue is named twice")

    def undo(self, sequence: int, result: list[Claimed]) -> Operation[Any]:
        return Return(sequence)


class Ack(WriteOperation[None], tag=37):
    """Remove the item of a claim for good. NOT_HOLDER."""

    label: ClassVar[str] = "queue_ack"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True
    name: Name
    fence: Counter


class Nack(WriteOperation[None], tag=38):
    """Put the item of a claim back at the head of the queue, after a delay. NOT_HOLDER."""

    label: ClassVar[str] = "queue_nack"
    needs: ClassVar[Needs] = Needs.OWN_SESSION
    gives_back: ClassVar[bool] = True
    name: Name
    fence: Counter
    delay_ms: Duration | None = None  # None: the retry delay of the queue


class Configure(WriteOperation[None], tag=39):
    """Change the options that are named, whatever the queue has.

    Waits for more items than the new `maxsize` allows end with TOO_LARGE.
    """

    label: ClassVar[str] = "queue_configure"
    needs: ClassVar[Needs] = Needs.WRITE
    stores: ClassVar[Stores] = Stores.DATA
    name: Name
    options: Options


class ConfigureTimed(Configure, tag=240):
    """Change options as `queue_configure` does, also `unused_ttl_ms`."""

    label: ClassVar[str] = "queue_configure_timed"
    since: ClassVar[int] = 3
    options: TimedOptions


class Unfinished(ReadOperation[int], tag=40):
    """Return how many items wait in the queue or are worked on. Those of one answer on loan count as one."""

    label: ClassVar[str] = "queue_unfinished"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = 2
    name: Name


class Place(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """Where a list of items goes on.

    Attributes:
        birth: the number of the queue's incarnation.
        priority: of the line in which it goes on; -1 for the delayed items.
        position: of the last item in that line; for delayed items, when the last one is due.
        number: of the last item, among those with the same position.
    """

    birth: Counter
    priority: Annotated[int, Meta(ge=-1, le=PRIORITY_MAX)]
    position: Annotated[int, Meta(ge=-SEQUENCE_MAX, le=SEQUENCE_MAX)]
    number: Counter = 0


class ListedItem(NamedTuple):
    """What is told of an item, as an array."""

    value: bytes
    priority: int
    headers: bytes | None
    key: bytes | None
    deliveries: int
    due_in_ms: int | None  # of a delayed one
    expires_in_ms: int | None = None


class Items(ReadOperation["tuple[Place | None, list[ListedItem]]"], tag=43):
    """Return items that wait, in the order in which they will be taken: [place, items]. Removes none.

    The delayed ones follow in the order in which they are due. Claimed items are not among them.

    An item has the fields of `ListedItem`. A place of None: no further items follow; otherwise the next page
    begins `after` it. A page has at most `count_max` items, and ends with the one that makes it over 1 MiB.
    """

    label: ClassVar[str] = "queue_items"
    needs: ClassVar[Needs] = Needs.READ
    since: ClassVar[int] = 3
    name: Name
    count_max: Annotated[int, Meta(ge=1, le=PAGE_ITEMS_MAX)]
    after: Place | None = None
    delayed: bool = False  # only those
