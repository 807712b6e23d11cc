"""Broken variants of queues: claims, retries, delays, keys and options."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from broken.registry import patched, variant
from raftcoord.objects.queue import items, queue
from raftcoord.objects.queue.groups import Groups
from raftcoord.objects.queue.items import (
    Claim,
    Item,
    PositionedItem,
    TrackedItem,
    item_of,
    value_of,
    without_position,
)
from raftcoord.objects.queue.operations import Options
from raftcoord.objects.queue.queue import DedupKeys, Queue
from raftcoord.objects.queue.ready_items import ReadyItems
from raftcoord.objects.queue.state import Queues

# Claims.


@variant
def claims_of_the_dead_lost() -> Iterator[None]:
    """Items that a session had claimed are gone when it ends."""
    end_claims = Queues._end_claims

    def broken(self: Any, holds: Any) -> Any:
        changed, back = end_claims(self, holds)
        return changed + [one.name for _, one, *_ in back], []

    with patched(Queues, _end_claims=broken):
        yield


@variant
def claims_return_in_opposite_order() -> Iterator[None]:
    """Claims that end together go back in such an order that the last one taken is at the head."""
    end_claims = Queues._end_claims

    def broken(self: Any, holds: Any) -> Any:
        changed, back = end_claims(self, holds)
        return changed, [
            (-number, one, list(map(without_position, items)), None) for number, one, items, _ in back
        ]

    with patched(Queues, _end_claims=broken):
        yield


@variant
def cancelled_claim_counts_as_delivery() -> Iterator[None]:
    """An item that was claimed for somebody who had given up counts as delivered once more."""
    item = Claim.item
    with patched(Claim, item=lambda claim, deliveries: item(claim, claim.deliveries)):
        yield


@variant
def dead_letter_one_delivery_early() -> Iterator[None]:
    """An item becomes a dead letter after one delivery less than it may have."""
    is_last = Options.is_last_delivery
    with patched(Options, is_last_delivery=lambda options, deliveries: is_last(options, deliveries + 1)):
        yield


@variant
def deliveries_not_in_snapshots() -> Iterator[None]:
    """A snapshot does not hold how often an item was delivered."""

    def broken(items: Any) -> list[Item]:
        return [value_of(item) for item in items]

    with patched(queue, encode_items=broken):
        yield


# Retries and delays.


@variant
def retries_go_to_the_tail() -> Iterator[None]:
    """An item whose delivery failed goes behind the others when it returns."""
    delay = Queues.delay

    def broken(self: Any, one: Queue, items: Any, delay_ms: int, *, is_redelivery: bool) -> None:
        delay(self, one, items, delay_ms, is_redelivery=False)

    with patched(Queues, delay=broken):
        yield


@variant
def retries_come_too_early() -> Iterator[None]:
    """The delay of an item does not grow with its deliveries."""
    retry_delay_after = Options.retry_delay_after
    with patched(Options, retry_delay_after=lambda options, deliveries: retry_delay_after(options, 1)):
        yield


@variant
def delayed_items_not_counted() -> Iterator[None]:
    """An item that waits for its time takes no room in its queue."""
    with patched(Queue, size=property(lambda one: len(one.items))):
        yield


@variant
def restored_queues_have_no_deadline() -> Iterator[None]:
    """A replica that restores a snapshot does not know when delayed items are due."""
    decode = Queues.decode

    def broken(self: Any, fields: Any) -> Any:
        with patched(Queues, set_deadline=lambda *_: None):
            return decode(self, fields)

    with patched(Queues, decode=broken):
        yield


# Keys and options.


@variant
def keys_not_in_snapshots() -> Iterator[None]:
    """After a restore, nobody knows which keys wait."""
    decode = Queues.decode

    def broken(self: Any, fields: Any) -> Any:
        restored = decode(self, fields)
        restored.keys.clear()
        return restored

    with patched(Queues, decode=broken):
        yield


@variant
def claimed_keys_still_count() -> Iterator[None]:
    """A key stays taken while its item is claimed, or gone."""
    count_keys = Queue.count_keys

    def broken(self: Queue, items: Any, more: int) -> None:
        if more > 0:
            count_keys(self, items, more)

    with patched(Queue, count_keys=broken):
        yield


@variant
def options_not_in_snapshots() -> Iterator[None]:
    """A restored queue has no maxsize, no retry delay and no limit of deliveries."""
    with patched(Options, stored=property(lambda options: [])):
        yield


@variant
def last_option_wins() -> Iterator[None]:
    """An operation that names another value changes the option for all, instead of being refused."""
    completed = Options.with_defaults
    with patched(
        Options,
        first_conflict=lambda options, named: None,
        with_defaults=lambda options, named: completed(named, options),
    ):
        yield


# Priorities, headers, and keys that are taken once.


@variant
def labels_not_in_snapshots() -> Iterator[None]:
    """After a restore, items have neither priorities nor headers."""

    def broken(parts: Any) -> TrackedItem:
        value, deliveries, key, *_ = parts
        return TrackedItem(value, deliveries, key)

    with patched(items, _decode_parts=broken):
        yield


@variant
def items_return_without_priority() -> Iterator[None]:
    """An item whose delivery failed is one of many when it returns."""
    with patched(Claim, item=lambda one, deliveries: item_of(one.content.value, deliveries, one.content.key)):
        yield


@variant
def taken_keys_not_in_snapshots() -> Iterator[None]:
    """After a restore, nobody knows which keys are taken."""
    with patched(DedupKeys, fields=lambda keys: []):
        yield


@variant
def done_keys_free_at_once() -> Iterator[None]:
    """A key is forgotten as soon as its item is done."""
    with patched(DedupKeys, finish=lambda keys, key, until_ms: keys.discard(key)):
        yield


# Several queues, the order of what returns, and what expires.


@variant
def groups_ignore_priorities() -> Iterator[None]:
    """A claim of several queues takes from the one that is named first, whatever the others have."""
    with patched(ReadyItems, priority=0):
        yield


@variant
def group_waits_only_in_its_first_queue() -> Iterator[None]:
    """An item in another queue of a group than its first does not end the wait."""
    can_serve = Queues.can_serve_getter

    def broken(self: Any, one: Queue) -> bool:
        return can_serve(self, one) and one.first_getter.name == one.name

    with patched(Queues, can_serve_getter=broken):
        yield


@variant
def places_in_other_lines_not_restored() -> Iterator[None]:
    """After a restore, a wait for several queues is in the line of the first one only."""

    def broken(self: Any) -> None:
        for getters, key in self._to_restore:
            del getters[key]

    with patched(Groups, on_restored=broken):
        yield


@variant
def last_to_return_is_first() -> Iterator[None]:
    """An item that is put back stands before those that came first, and were put back before it."""
    put_back = Queues.requeue

    def broken(self: Any, one: Queue, items: Any, number: int, position: int | None = None) -> None:
        one.last_number += 1
        first = [
            item._replace(position=-one.last_number) if isinstance(item, PositionedItem) else item
            for item in items
        ]
        put_back(self, one, first, number, position)

    with patched(Queues, requeue=broken):
        yield


@variant
def claimed_items_lose_their_ttl() -> Iterator[None]:
    """An item that returns from a claim stays for ever."""
    item = Claim.item

    def broken(claim: Claim, deliveries: int) -> Item:
        back = item(claim, deliveries)
        return back._replace(expires_ms=0) if isinstance(back, PositionedItem) else back

    with patched(Claim, item=broken):
        yield


@variant
def puts_count_as_use() -> Iterator[None]:
    """A queue that nobody reads stays for as long as somebody puts items into it."""
    put = Queues.put

    def broken(self: Any, session: Any, sequence: int, operation: Any, *items: Any) -> Any:
        if operation.name in self.table:
            self.open_and_mark_used(operation.name)
        return put(self, session, sequence, operation, *items)

    with patched(Queues, put=broken):
        yield
