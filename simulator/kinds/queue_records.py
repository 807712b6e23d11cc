"""The data of the queue model. Its rules are in `queue_model.py`."""

from collections import Counter
from dataclasses import dataclass, field
from typing import Any, Final

import msgpack

from raftcoord.objects.queue import operations as ops
from raftcoord.objects.queue.options import Declared
from simulator.kinds.queue_jobs import Job
from simulator.model import limits
from simulator.model.store import Number

OPTIONS: Final = (
    "maxsize",
    "retry_delay_ms",
    "deliveries_max",
    "dead_letters",
    "unused_ttl_ms",
    "time_limit_ms",
    "group_limit",
)


def explicit_options(options: Declared | None) -> dict[str, Any]:
    """Return the options that an operation sets."""
    named = {name: getattr(options, name, None) for name in OPTIONS}
    return {name: value for name, value in named.items() if value is not None}


def labels_of(put: ops.Put) -> dict[str, Any]:
    """Return the optional fields of `Item` that a put sets."""
    if not isinstance(put, ops.PutLabelled):
        return {}
    labels = {name: getattr(put, name) for name in ("priority", "headers", "once_for_ms")}
    options = put.options if isinstance(put, ops.PutMapped) else None
    if options and (options.has_group or options.has_left_group):
        labels["group"] = msgpack.unpackb(put.headers)[ops.GROUP_HEADER]
        labels["has_left_group"] = not options.has_group
    if options and options.dead_key and not options.has_group:
        labels["dead_key"] = options.dead_key.key, options.dead_key.once_for_ms
    return labels


def is_own_fault(cause: str, reason: ops.Reason) -> bool:
    """Whether a failure is a nack that no other item can have caused."""
    is_shared = reason.details.endswith(ops.WHOLE_BATCH) or reason.error_type.endswith(b"CancelledError")
    return cause == "nack" and reason.message != ops.REQUEUED and not is_shared


@dataclass(eq=False)
class Item:
    """A queue item."""

    value: bytes
    key: bytes | None = None
    priority: int = 0
    headers: bytes | None = None
    once_for_ms: int = 0
    deliveries: int = 0  # counts only claims
    due_ms: int = 0
    is_retry: bool = False
    expires_ms: int | None = None
    order: int = 0  # its position among items of the same priority
    failure: list[Any] | None = None  # its time includes the outages before it
    place: ops.Place | None = None  # its id in the last listing that `Queue.learn_places` saw
    group: str | None = None
    has_slot: bool = False
    has_left_group: bool = False  # as a dead letter, until it is moved
    dead_key: tuple[bytes, int] | None = None  # a dead letter's key and `once_for_ms`, until it is moved
    has_snoozed: bool = False  # since its last failure
    own_faults: int = 0  # the failed deliveries that are known not to be another item's fault
    is_at_fault: bool = False  # whether its last failure is one of those
    is_cleared: bool = False  # its group was cleared while it was claimed
    blocker_id: ops.Place | None = None  # as a listing of its group has shown it
    is_rescheduled: bool = False  # its blocker id may then change
    job: Job | None = None  # from its put or its first claim at cluster version 11

    def for_other_queue(self, *, keeps_key: bool) -> Item:
        """Return the item as it enters a dead-letter queue, or returns from one. Its key is dormant."""
        item = Item(self.value, None, self.priority, self.headers, failure=self.failure, group=self.group)
        item.job = self.job
        if keeps_key:
            item.dead_key = self.dead_key if self.key is None else (self.key, self.once_for_ms)
        return item

    @property
    def given_key(self) -> bytes | None:
        """The key that it was put with, even if it is a dead letter."""
        return self.key or (self.dead_key[0] if self.dead_key else None)

    @property
    def crashes(self) -> int:
        """`HeldClaim.crashes`, while the item is claimed."""
        return 0 if self.has_snoozed or self.is_at_fault else self.deliveries - 1 - self.own_faults


@dataclass(eq=False)
class Queue:
    """A queue, from its creation until it is closed or pruned."""

    options: dict[str, Any] = field(default_factory=dict)
    items: list[Item] = field(default_factory=list)
    delayed: list[Item] = field(default_factory=list)
    parked: list[Item] = field(default_factory=list)  # oldest first
    slots: Counter[str | None] = field(default_factory=Counter)  # how many each group uses
    admit_ms: int | None = None  # when parked items get the slots that earlier batches have left free
    # key -> end of its window; None until consumed
    once: dict[bytes, int | None] = field(default_factory=dict)
    idle_since_ms: int | None = None
    is_paused: bool = False
    last_order: int = 0
    replaced: list[tuple[str, Any]] = field(default_factory=list)  # option values, oldest first
    revoked: list[Number] = field(default_factory=list)  # the fencing tokens of revoked claims
    has_had_groups: bool = False
    failure_streak: int = 0  # an upper bound: a replica that loads a snapshot counts from 0

    @property
    def deliverable(self) -> list[Item]:
        """The items that consumers can get."""
        return [] if self.is_paused else self.items

    @property
    def listed(self) -> list[Item]:
        """The ready, delayed and parked items, in the order of a listing."""
        return self.items + sorted(self.delayed, key=lambda item: item.due_ms) + self.parked

    def learn_places(self, places: list[ops.Place]) -> None:
        """Adopt the ids in a complete listing. They are opaque, so the model cannot predict them."""
        for item, place in zip(self.listed, places, strict=True):
            item.place = place

    def revive_key(self, item: Item) -> None:
        """Give a moved item its key back, and its reservation if that is free."""
        if item.dead_key is not None:
            (item.key, once_for_ms), item.dead_key = item.dead_key, None
            if once_for_ms and item.key not in self.once and len(self.once) < limits.ONCE_KEYS_MAX:
                item.once_for_ms, self.once[item.key] = once_for_ms, None

    @property
    def clearing_order(self) -> list[Item]:
        """The waiting items in the order in which they are cleared, if the queue has groups."""
        return self.listed[len(self.items) :][::-1] + self.items

    def find(self, wanted: bytes | ops.Place) -> Item | None:
        """Return the first waiting item with this key or id. An id lapses when the item's delay ends."""
        if isinstance(wanted, bytes):
            return next((item for item in self.listed if item.key == wanted), None)
        items = self.delayed + self.parked if wanted.priority < 0 else self.items
        return next((item for item in items if item.place == wanted), None)

    def remove(self, item: Item) -> None:
        """Remove a ready, delayed or parked item."""
        next(items for items in (self.items, self.delayed, self.parked) if item in items).remove(item)

    @property
    def waiting(self) -> list[Item]:
        """The ready, delayed and parked items, without loans and claims."""
        return self.items + self.delayed + self.parked

    @property
    def refuses_gets(self) -> bool:
        """Whether a group has an unfinished item, and a limit."""
        return self.options.get("group_limit") != 0 and bool(self.parked or self.slots.total())

    def append(self, item: Item) -> None:
        """Insert a ready item behind all others of its priority."""
        self.last_order = item.order = self.last_order + 1
        self.insert(item)

    def insert(self, item: Item) -> None:
        """Insert a ready item by priority and order."""
        self.items = sorted([*self.items, item], key=lambda one: (-one.priority, one.order))

    @property
    def expires_ms(self) -> int | None:
        """When the idle queue will be closed, or None if its idle timer is not running."""
        return None if self.idle_since_ms is None else self.idle_since_ms + self.options["unused_ttl_ms"]

    @property
    def values(self) -> list[bytes]:
        return [item.value for item in self.waiting]

    def is_last_delivery(self, item: Item) -> bool:
        """Whether the item has reached `deliveries_max`."""
        deliveries_max: int = self.options.get("deliveries_max", 0)
        return 0 < deliveries_max <= item.deliveries


@dataclass(eq=False)
class Delivery:
    """Items delivered to a session: a loan, or a claim on one item if `fence` is set."""

    session: int
    sequence: int
    queue: Queue
    items: list[Item]
    fence: Number | None = None
    worker: str = ""
    deadline_ms: int | None = None  # when a claim times out

    def backoff_ms(self, *, has_jitter: bool) -> int:
        """Return the queue's retry delay after this claim. Jitter takes off up to a quarter."""
        assert self.fence is not None
        first_ms: int = self.queue.options.get("retry_delay_ms", 1000)
        doubled_ms = first_ms << (self.items[0].deliveries - 1)
        delay_ms = min(doubled_ms, max(first_ms, limits.RETRY_DELAY_MS_MAX))
        spread_ms = min(delay_ms // 4, delay_ms - first_ms) if has_jitter else 0
        return delay_ms - spread_ms * (self.fence.assigned * 0x9E3779B1 % 2**32) // 2**32
