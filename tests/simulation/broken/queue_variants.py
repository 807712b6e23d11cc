"""Planted bugs in queues: claims, retries, delays, deduplication keys, options and job controls."""

from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from raftcoord.machine.outcome import DONE, OK
from raftcoord.objects.queue.handles import declarations
from raftcoord.objects.queue.handles.validity import ClaimState
from raftcoord.objects.queue.handles.worker_loop import ClaimLoop
from raftcoord.objects.queue.operations import CancelItem, Nack
from raftcoord.objects.queue.options import OptionMap
from raftcoord.objects.queue.replica import control, deliveries, items
from raftcoord.objects.queue.replica.items import (
    Claim,
    Item,
    PositionedItem,
    TrackedItem,
    item_of,
    value_of,
    without_position,
)
from raftcoord.objects.queue.replica.key_index import KeyIndex
from raftcoord.objects.queue.replica.multi_queue import MultiQueueClaims
from raftcoord.objects.queue.replica.queue import DedupKeys, Queue
from raftcoord.objects.queue.replica.ready_items import ReadyItems
from raftcoord.objects.queue.replica.state import Queues
from tests.simulation.broken.registry import patched, variant

# Claims.


@variant
def unprocessed_items_stay_claimed() -> Iterator[None]:
    """The block of a batch does not requeue the items that it left unprocessed."""
    with patched(ClaimState, start_requeue=lambda *_: None):
        yield


@variant
def unprocessed_items_count_a_delivery() -> Iterator[None]:
    """The client nacks the unprocessed items of a batch."""
    with patched(ClaimState, _uncounted_requeue=lambda item: Nack(item.hold.key, item.hold.fence, 0)):
        yield


@variant
def prefetch_acknowledges_early() -> Iterator[None]:
    """A prefetching loop acknowledges its items when they arrive, not when their work is done."""
    claim = ClaimLoop._claim

    async def broken(loop: Any, request: Any) -> None:
        await claim(loop, request)
        if loop._count > 1:
            loop._acks.queued.extend(buffered._holdings for buffered in loop._buffer)
            loop._acks.send()

    with patched(ClaimLoop, _claim=broken):
        yield


@variant
def last_delivery_shares_a_batch() -> Iterator[None]:
    """An item on its last delivery is handed out together with other items."""
    with patched(MultiQueueClaims, _is_delivered_alone=lambda *_: False):
        yield


@variant
def ended_session_loses_claimed_items() -> Iterator[None]:
    """Claimed items are lost when their session ends."""
    end_claims = Queues._end_claims

    def broken(self: Any, *arguments: Any) -> Any:
        changed, back = end_claims(self, *arguments)
        return changed + [one.name for _, one, *_ in back], []

    with patched(Queues, _end_claims=broken):
        yield


@variant
def claims_return_in_opposite_order() -> Iterator[None]:
    """Claims that end together are requeued in reverse order."""
    end_claims = Queues._end_claims

    def broken(self: Any, *arguments: Any) -> Any:
        changed, back = end_claims(self, *arguments)
        return changed, [
            (-number, one, list(map(without_position, items)), None) for number, one, items, _ in back
        ]

    with patched(Queues, _end_claims=broken):
        yield


@variant
def cancelled_claim_counts_as_delivery() -> Iterator[None]:
    """A claim granted to a cancelled call counts as a delivery."""
    item = Claim.item
    with patched(Claim, item=lambda claim, deliveries: item(claim, claim.deliveries)):
        yield


@variant
def dead_letter_one_delivery_early() -> Iterator[None]:
    """An item is dead-lettered one delivery too early."""
    is_last = OptionMap.is_last_delivery
    with patched(OptionMap, is_last_delivery=lambda options, deliveries: is_last(options, deliveries + 1)):
        yield


@variant
def deliveries_not_in_snapshots() -> Iterator[None]:
    """Snapshots omit the delivery counts of items."""

    frozen = ReadyItems.frozen

    def broken(ready: ReadyItems) -> list[list[Item]]:
        return [[value_of(item) for item in part] for part in frozen(ready)]

    with patched(ReadyItems, frozen=broken):
        yield


@variant
def dead_letters_lose_their_failures() -> Iterator[None]:
    """An item loses its last failure when it moves to or from a dead-letter queue."""
    for_other_queue = items.for_other_queue

    def broken(item: Item, **options: bool) -> Item:
        moved = for_other_queue(item, **options)
        return item_of(*moved[:-1]) if isinstance(moved, items.FailedItem) else moved

    with patched(deliveries, for_other_queue=broken), patched(control, for_other_queue=broken):
        yield


# Retries and delays.


@variant
def retried_items_go_to_tail() -> Iterator[None]:
    """An item is requeued at the tail after a failed delivery."""
    delay = Queues.delay

    def broken(self: Any, one: Queue, items: Any, delay_ms: int, *, is_redelivery: bool) -> None:
        delay(self, one, items, delay_ms, is_redelivery=False)

    with patched(Queues, delay=broken):
        yield


@variant
def retries_come_too_early() -> Iterator[None]:
    """The retry delay does not grow with the delivery count."""
    retry_delay_after = OptionMap.retry_delay_after
    with patched(OptionMap, retry_delay_after=lambda options, deliveries: retry_delay_after(options, 1)):
        yield


@variant
def delayed_items_not_counted() -> Iterator[None]:
    """Delayed items do not count towards the queue's size."""
    with patched(Queue, size=property(lambda one: len(one.items))):
        yield


@variant
def restored_queues_have_no_deadline() -> Iterator[None]:
    """After a snapshot restore, a replica has no deadlines for delayed items."""
    decode = Queues.decode

    def broken(self: Any, fields: Any) -> Any:
        with patched(Queues, set_deadline=lambda *_: None):
            return decode(self, fields)

    with patched(Queues, decode=broken):
        yield


# Deduplication keys and options.


@variant
def keys_not_in_snapshots() -> Iterator[None]:
    """The keys of queued items are lost in a snapshot restore."""
    decode = Queues.decode

    def broken(self: Any, fields: Any) -> Any:
        restored = decode(self, fields)
        restored.items.keys = None
        return restored

    with patched(Queues, decode=broken):
        yield


@variant
def claimed_keys_still_count() -> Iterator[None]:
    """A key stays in use after its item is claimed or removed."""
    with patched(KeyIndex, remove=lambda *_: None):
        yield


@variant
def options_not_in_snapshots() -> Iterator[None]:
    """A restored queue has no maxsize, retry delay or delivery limit."""
    with patched(Queue, stored_options=property(lambda queue: [])):
        yield


@variant
def last_option_wins() -> Iterator[None]:
    """An operation with a conflicting option changes it for all clients instead of being rejected."""
    completed = OptionMap.with_defaults
    with patched(
        OptionMap,
        conflicts=lambda options, named: (),
        with_defaults=lambda options, named: completed(named, options),
    ):
        yield


# Priorities, headers and deduplication windows.


@variant
def labels_not_in_snapshots() -> Iterator[None]:
    """Items lose their priorities and headers in a snapshot restore."""

    def broken(parts: Any) -> TrackedItem:
        value, deliveries, key, *_ = parts
        return TrackedItem(value, deliveries, key)

    with patched(items, _decode_parts=broken):
        yield


@variant
def items_return_without_priority() -> Iterator[None]:
    """An item loses its priority when it is requeued after a failed delivery."""
    with patched(Claim, item=lambda one, deliveries: item_of(one.content.value, deliveries, one.content.key)):
        yield


@variant
def deduplication_window_not_in_snapshots() -> Iterator[None]:
    """The keys in the deduplication window are lost in a snapshot restore."""
    with patched(DedupKeys, fields=lambda keys: []):
        yield


@variant
def deduplication_window_ignored() -> Iterator[None]:
    """A deduplication key is forgotten as soon as its item is acknowledged."""
    with patched(DedupKeys, finish=lambda keys, key, until_ms: keys.discard(key)):
        yield


# Queue groups, requeue order and expiry.


@variant
def groups_ignore_priorities() -> Iterator[None]:
    """A claim on several queues takes from the first one, ignoring priorities in the others."""
    with patched(ReadyItems, priority=0):
        yield


@variant
def group_waits_only_in_its_first_queue() -> Iterator[None]:
    """A wait on a queue group is woken only by items in its first queue."""
    can_serve = Queues.can_serve_getter

    def broken(self: Any, one: Queue) -> bool:
        return can_serve(self, one) and one.first_getter.name == one.name

    with patched(Queues, can_serve_getter=broken):
        yield


@variant
def group_wait_restored_on_first_queue_only() -> Iterator[None]:
    """After a snapshot restore, a wait on several queues is queued only on the first."""

    def broken(self: Any) -> None:
        for getters, key in self._to_restore:
            del getters[key]

    with patched(MultiQueueClaims, on_restored=broken):
        yield


@variant
def requeued_items_reordered() -> Iterator[None]:
    """A requeued item goes ahead of older items that were requeued before it."""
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
    """An item loses its TTL when it is requeued after a claim."""
    item = Claim.item

    def broken(claim: Claim, deliveries: int) -> Item:
        back = item(claim, deliveries)
        return back._replace(expires_ms=0) if isinstance(back, PositionedItem) else back

    with patched(Claim, item=broken):
        yield


@variant
def puts_count_as_use() -> Iterator[None]:
    """A `put` resets the idle timer of a queue that has no consumers."""
    put = Queues.put

    def broken(self: Any, session: Any, sequence: int, operation: Any, *items: Any) -> Any:
        if operation.name in self.table:
            self.open_and_mark_used(operation.name)
        return put(self, session, sequence, operation, *items)

    with patched(Queues, put=broken):
        yield


# Time limits, cancellation and pausing.


@variant
def time_limit_never_fires() -> Iterator[None]:
    """A claim lasts as long as its session, although the queue has a time limit."""
    with patched(Queue, add_time_limits=lambda *_: None, set_claim_deadline=lambda *_: None):
        yield


@variant
def extend_ignored() -> Iterator[None]:
    """Extending a claim succeeds, but does not move its deadline."""
    extend = Queues._extend

    def broken(self: Any, session: Any, sequence: int, operation: Any) -> Any:
        return extend(self, session, sequence, replace(operation, for_ms=0))

    with patched(Queues, _extend=broken):
        yield


@variant
def late_ack_accepted() -> Iterator[None]:
    """Acknowledging a revoked claim succeeds, although its item is redelivered."""
    ack = Queues._ack

    def broken(self: Any, *arguments: Any) -> Any:
        result = ack(self, *arguments)
        return DONE if result == deliveries._REVOKED else result

    with patched(Queues, _ack=broken):
        yield


@variant
def take_back_leaves_the_claim() -> Iterator[None]:
    """Taking back a claim succeeds, but the worker keeps the claim."""
    take_back = Queues._take_back

    def broken(self: Any, *arguments: Any) -> Any:
        with patched(Queues, revoke=lambda *_: None):
            return take_back(self, *arguments)

    with patched(Queues, _take_back=broken):
        yield


@variant
def cancel_leaves_the_item() -> Iterator[None]:
    """Cancelling an item by its key succeeds, but the item stays in the queue."""
    change_item = Queues._change_item

    def broken(self: Any, session: Any, sequence: int, operation: Any) -> Any:
        if isinstance(operation, CancelItem) and operation.name in self.table:
            return OK, self.table[operation.name].place_of(operation.item) is not None
        return change_item(self, session, sequence, operation)

    with patched(Queues, _change_item=broken):
        yield


@variant
def reschedule_ignores_the_delay() -> Iterator[None]:
    """A rescheduled item is ready immediately."""
    enqueue = Queues._enqueue_again
    with patched(Queues, _enqueue_again=lambda self, one, item, place, _: enqueue(self, one, item, place, 0)):
        yield


@variant
def pause_ignored() -> Iterator[None]:
    """A queue reports that it is paused, but still grants claims."""
    with patched(Queues, can_claim=lambda self, one: one.items.length > 0):
        yield


@variant
def pause_not_in_snapshots() -> Iterator[None]:
    """A paused queue runs again after a snapshot restore."""
    restore_settings = Queue.restore_settings

    def broken(one: Queue, options: Any, controls: Any) -> None:
        restore_settings(one, options, controls)
        one.is_paused = False

    with patched(Queue, restore_settings=broken):
        yield


@variant
def claim_deadlines_not_in_snapshots() -> Iterator[None]:
    """Claims have no time limit after a snapshot restore."""
    fields = Claim.fields
    with patched(Claim, fields=lambda claim: fields(replace(claim, deadline_ms=0))):
        yield


@variant
def replaced_options_forgotten() -> Iterator[None]:
    """A queue does not remember the values that `configure` replaced, so a restarted worker fails."""
    configure = Queues._configure

    def broken(self: Any, *arguments: Any) -> Any:
        with patched(control, REPLACED_OPTIONS_SINCE=self.context.version + 1):
            return configure(self, *arguments)

    with patched(Queues, _configure=broken):
        yield


@variant
def item_id_ignores_the_position() -> Iterator[None]:
    """Cancelling a ready item by its id removes the first item of the same priority instead."""
    remove_item = Queues.remove_item

    def broken(self: Any, queue: Any, place: Any) -> Any:
        for position in range(place.position if place.priority >= 0 else 0):
            if (item := remove_item(self, queue, replace(place, position=position))) is not None:
                return item
        return remove_item(self, queue, place)

    with patched(Queues, remove_item=broken):
        yield


# Groups.


@variant
def group_slot_leaks() -> Iterator[None]:
    """An item that is dropped or dead-lettered keeps its slot, so its group is blocked permanently."""
    with patched(Queues, discard=lambda self, queue, items: self.discard_dedup_keys(queue, items)):
        yield


@variant
def group_slot_doubled() -> Iterator[None]:
    """A finished item passes its slot on to two parked items."""
    admit = Queues._admit

    def broken(self: Any, queue: Any, unparked: Any) -> None:
        admit(self, queue, unparked)
        for group in map(items.group_of, unparked):
            if queue.parking.counts[group][1]:
                queue.parking.count(group, 1)
                admit(self, queue, [queue.unpark(group)])

    with patched(Queues, _admit=broken):
        yield


@variant
def group_retry_overtaken() -> Iterator[None]:
    """An item gives up its slot during its back-off, and joins its group again behind its successors."""
    delay = Queues.delay

    def broken(self: Any, queue: Any, delayed: Any, delay_ms: int, *, is_redelivery: bool) -> None:
        if queue.parking and is_redelivery and any(map(items.group_of, delayed)):
            self.free_slots(queue, delayed)
            delayed, is_redelivery = list(map(items.without_group, delayed)), False
        delay(self, queue, delayed, delay_ms, is_redelivery=is_redelivery)

    with patched(Queues, delay=broken):
        yield


@variant
def group_sent_as_plain_header() -> Iterator[None]:
    """The client sends a put's group only as a header, so the cluster ignores it."""
    with patched(declarations, replace=lambda record, has_group=None, **fields: replace(record, **fields)):
        yield
