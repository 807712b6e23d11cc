"""The queue state machine: items, blocked getters and putters, and the loans and claims that can requeue.

`operations.py` describes the semantics, `admission.py` rejects requests, `groups.py` handles multi-queue
claims, and `failures.py` records failed deliveries.

Invariants:
  1. Getters are served in FIFO order, and so are putters. If the first cannot be served, the others wait.
  2. An item is in exactly one state: ready, delayed, on loan to one session, claimed by one session, or gone
     (confirmed, acknowledged or dropped).
  3. A queue is in the table while it has items, waiters, loans, claims, reserved keys or an option.
  4. The items of one response fit into a frame. Otherwise they would be on loan but undeliverable.
  5. A queue has `Queue.expires_ms` in `Context.deadlines`, and its first delayed item in `Context.delays`.
     `drop_or_mark_idle` follows every change that can start or end its use.
  6. A getter waiting for items and a putter waiting for capacity never wait for each other, only for delayed
     items (see `Queue.has_room`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from itertools import islice
from typing import Any, TypeAlias

from raftcoord.machine.context import TOO_MANY_HOLDS, Context
from raftcoord.machine.object_kind import HOLDERS_SHOWN_MAX, TOO_MANY_OBJECTS, ObjectKind, ObjectView
from raftcoord.machine.outcome import DONE, NOT_HOLDER, OK, UPGRADE_NEEDED, Result
from raftcoord.machine.session import Loan as BaseLoan
from raftcoord.machine.session import Session
from raftcoord.machine.sizes import size_of
from raftcoord.machine.wait_queue import Waiter, Waiters, list_waiters
from raftcoord.objects.queue import admission, failures
from raftcoord.objects.queue.groups import Groups
from raftcoord.objects.queue.items import (
    WITH_LABELS,
    Claim,
    Item,
    Loan,
    PositionedItem,
    decode_delayed,
    decode_items,
    for_other_queue,
    item_of,
    stored_bytes,
    value_of,
    with_positions,
    without_position,
)
from raftcoord.objects.queue.listing import list_page
from raftcoord.objects.queue.operations import (
    ALL,
    NO_REASON,
    OPTION_NAMES,
    Ack,
    ClaimExplained,
    ClaimLabelled,
    ClaimMany,
    ClaimManyExplained,
    Clear,
    Close,
    Configure,
    ConfigureTimed,
    Get,
    GetTimed,
    Items,
    ItemsExplained,
    Move,
    Nack,
    NackExplained,
    Options,
    Put,
    PutLabelled,
    PutTimed,
    Size,
    TimedOptions,
    Unclaim,
    Unfinished,
    options_from_values,
)
from raftcoord.objects.queue.operations import Claim as ClaimItem
from raftcoord.objects.queue.queue import DedupKeys, Queue
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import HOLDERS_MAX
from raftcoord.protocol.versions import STABLE_ITEM_ORDER_SINCE

_EMPTY: Result = (int(Code.EMPTY), None)
_CLOSED: Result = (int(Code.CLOSED), None)
_TOO_LARGE: Result = (int(Code.TOO_LARGE), "these items do not fit into one answer; ask for fewer")
_TOO_MANY_CLAIMS: Result = (int(Code.LIMIT), "too many claims on this queue")

_Requeued: TypeAlias = (
    "tuple[int, Queue, list[Item], int | None]"  # number, queue, items and position, as for `requeue`
)


class Queues(ObjectKind[Queue]):
    """The object kind that stores all queues and applies their operations."""

    tag = "queues"
    overhead_bytes = 896

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._groups = Groups(self, self)
        self.on(Put, self.put)
        self.on(PutLabelled, self.put)
        self.on(PutTimed, self.put)
        self.on(Get, self._get)
        self.on(GetTimed, self._get)
        self.on(Clear, self._clear)
        self.on(ClaimMany, self._groups.claim)
        self.on(ClaimManyExplained, self._groups.claim)
        self.on(Move, self._move)
        self.on(ConfigureTimed, self._configure)
        self.on(Close, self._close)
        self.on(ClaimItem, self._claim)
        self.on(ClaimLabelled, self._claim)
        self.on(ClaimExplained, self._claim)
        self.on(Ack, self._ack)
        self.on(Nack, self._nack)
        self.on(NackExplained, self._nack)
        self.on(Unclaim, self._unclaim)
        self.on(Configure, self._configure)
        self.on_read(Size, self._size)
        self.on_read(Unfinished, self._unfinished)
        self.on_read(Items, self._items)
        self.on_read(ItemsExplained, self._items)

    # Operations.

    def _configure(self, session: Session, sequence: int, operation: Configure) -> Result:
        if operation.name not in self.table and self.is_full:
            return TOO_MANY_OBJECTS
        queue = self.open_and_mark_used(operation.name)
        self.set_options(queue, operation.options.with_defaults(queue.options))
        self.serve(operation.name)
        return DONE

    def expire(self, name: bytes) -> None:
        """Handle the earliest deadline: release a key, end a delay, drop an item or close the idle queue.

        Each call does one step even if more is due, so that the machine can bound the work per batch.
        """
        queue = self.table[name]
        self.context.touch(queue)
        delay_ends_ms = queue.delayed.first.due_ms - self.context.outages_ms if queue.delayed else None
        due_ms = min(time_ms for time_ms in (queue.expires_ms, delay_ends_ms) if time_ms is not None)
        if queue.dedup and queue.dedup.next_ms == due_ms:
            self.context.grow(queue, queue.dedup.expire_next())
        elif delay_ends_ms == due_ms:
            due = queue.pop_due()
            self.context.grow(queue, -due.stored_bytes)
            if due.is_redelivery:
                self.requeue(queue, (due.item,), due.number)
            else:
                self.append(queue, (due.item,))
        elif queue.items.expires_ms == due_ms:
            expired = (queue.items.take_expired(),)
            queue.count_keys(expired, -1)
            self.context.grow(queue, -stored_bytes(expired))
            self.discard_dedup_keys(queue, expired)
        else:
            self._remove(queue)
            return
        self.set_deadline(queue)
        self.serve(name)

    def put(self, session: Session, sequence: int, operation: Put, items: Sequence[Item] = ()) -> Result:
        """Apply a put. A put that does not wait may pass prebuilt `items` in place of its values."""
        name, count = operation.name, len(operation.values)
        rejection = admission.check_request(self, name, operation.options, count)
        if rejection is not None:
            return rejection
        queue = self.open(name, operation.options)
        dedup_result = None if operation.key is None else admission.check_key(queue, operation)
        if dedup_result is not None:
            result = dedup_result
        elif not queue.putters and queue.has_room(count):
            result = OK, self._accept(queue, operation, items)
        elif operation.wait:
            result = self.register_wait(queue.putters, name, session, sequence, operation)
        else:
            result = admission.FULL
        self._serve_and_drop(queue)
        return result

    def _accept(self, queue: Queue, operation: Put, items: Sequence[Item] = ()) -> int:
        """Enqueue the items of a put that has passed all checks, and return the new size."""
        if items:
            pass
        elif isinstance(operation, PutLabelled):
            labels = operation.key, operation.priority, operation.headers, operation.once_for_ms
            items = [item_of(value, 0, *labels) for value in operation.values]
            if operation.once_for_ms and operation.key is not None:
                self.add_dedup_key(queue, operation.key)
            if isinstance(operation, PutTimed) and operation.ttl_ms:
                expires_ms = self.context.now_ms + operation.delay_ms + operation.ttl_ms
                items = [PositionedItem(0, 0, without_position(item), expires_ms) for item in items]
        else:
            items = (
                operation.values
                if operation.key is None
                else [item_of(operation.values[0], 0, operation.key)]
            )
        if operation.delay_ms:
            self.delay(queue, items, operation.delay_ms, is_redelivery=False)
        else:
            self.append(queue, items)
        return queue.size

    def _get(self, session: Session, sequence: int, operation: Get) -> Result:
        rejection = admission.check_request(self, operation.name, operation.options, operation.count)
        if rejection is not None:
            return rejection
        queue = self.open_and_mark_used(operation.name, operation.options)
        result = self._get_from(queue, session, sequence, operation)
        self._serve_and_drop(queue)
        return result

    def _get_from(self, queue: Queue, session: Session, sequence: int, operation: Get) -> Result:
        count = operation.count
        if count == ALL:
            count = 0 if queue.getters else queue.drain_count()
        if count == 0:
            return OK, []
        if not queue.getters and len(queue.items) >= count:
            if not queue.fits_in_result(count):
                return _TOO_LARGE
            return OK, self._lend(queue, session, sequence, count)
        if not operation.wait:
            return _EMPTY
        return self.register_wait(queue.getters, queue.name, session, sequence, operation)

    def _lend(self, queue: Queue, session: Session, sequence: int, count: int) -> list[bytes]:
        """Take `count` items, record them as a loan to the session, and return their values."""
        items, position = self.take(queue, count)
        queue.loans += 1
        queue.last_number += 1
        self.context.add_loan(
            session, sequence, Loan(self, queue.name, queue.incarnation, queue.last_number, items, position)
        )
        return [value_of(item) for item in items]

    def _claim(self, session: Session, sequence: int, operation: ClaimItem) -> Result:
        if not self.context.can_hold(session):
            return TOO_MANY_HOLDS
        rejection = admission.check_request(self, operation.name, operation.options, 1)
        if rejection is not None:
            return rejection
        queue = self.open_and_mark_used(operation.name, operation.options)
        result = self._claim_from(queue, session, sequence, operation)
        self._serve_and_drop(queue)
        return result

    def _claim_from(self, queue: Queue, session: Session, sequence: int, operation: ClaimItem) -> Result:
        if len(queue.claims) >= HOLDERS_MAX:
            return _TOO_MANY_CLAIMS
        if not queue.getters and queue.items:
            return OK, self._claim_result(queue, session, sequence, operation)
        if not operation.wait:
            return _EMPTY
        return self.register_wait(queue.getters, queue.name, session, sequence, operation)

    def _claim_result(self, queue: Queue, session: Session, sequence: int, operation: ClaimItem) -> list[Any]:
        fence, claim = self.grant_claim(queue, session, sequence)
        result = [fence, claim.content.value, claim.deliveries]
        if isinstance(operation, ClaimExplained):
            return [*result, claim.headers, *failures.reported(claim.content, self.context)]
        return [*result, claim.headers] if isinstance(operation, ClaimLabelled) else result

    @staticmethod
    def can_claim(queue: Queue) -> bool:
        """Whether an item is ready and the queue is below its limit on claims."""
        return queue.items.length > 0 and len(queue.claims) < HOLDERS_MAX

    def grant_claim(self, queue: Queue, session: Session, sequence: int) -> tuple[int, Claim]:
        """Claim the first item for a session. Return the fencing token and the claim."""
        queue.last_number += 1
        (item,), position = self.take(queue, 1)
        claim = Claim.from_item(session.id, sequence, queue.last_number, item, position)
        fence = self.context.add_hold(session, self, queue.name)
        queue.claims[fence] = claim
        self.context.grow(queue, claim.stored_bytes)
        return fence, claim

    def _ack(self, session: Session, sequence: int, operation: Ack) -> Result:
        claim = self._end_claim(session, operation.name, operation.fence)
        if claim is None:
            return NOT_HOLDER
        queue = self.table[operation.name]
        if queue.dedup:
            self.finish_dedup_keys(queue, (claim.content,))
        self.serve(operation.name)
        return DONE

    def _nack(self, session: Session, sequence: int, operation: Nack) -> Result:
        name = operation.name
        claim = self._end_claim(session, name, operation.fence)
        if claim is None:
            return NOT_HOLDER
        queue = self.table[name]
        reason = operation.reason if isinstance(operation, NackExplained) else None
        claim = failures.nacked(self.context, name, claim, session, reason or NO_REASON)
        dead_letters = self._dead_letter(queue, claim)
        if dead_letters is None:
            self._retry(queue, claim, operation.delay_ms)
        self._serve_all([name, dead_letters] if dead_letters and dead_letters != name else [name])
        return DONE

    def _unclaim(self, session: Session, sequence: int, operation: Unclaim) -> Result:
        if not self._undo_claim(session, operation.name, operation.fence):
            return NOT_HOLDER
        self.serve(operation.name)
        return DONE

    def _undo_claim(self, session: Session, name: bytes, fence: int) -> bool:
        """Requeue a claimed item without counting its delivery. Return whether the session held the claim."""
        claim = self._end_claim(session, name, fence)
        if claim is not None:
            self.requeue(self.table[name], [claim.item(claim.deliveries - 1)], claim.number)
        return claim is not None

    def _retry(self, queue: Queue, claim: Claim, delay_ms: int | None) -> None:
        """Requeue a nacked item after `delay_ms`, or after the queue's backoff if that is None."""
        item = claim.item(claim.deliveries)
        if delay_ms is None:
            delay_ms = queue.options.retry_delay_after(claim.deliveries)
        if not delay_ms:
            self.requeue(queue, (item,), claim.number)
        elif self.context.version >= STABLE_ITEM_ORDER_SINCE:
            self.delay(
                queue,
                self._drop_expired(queue, (item,), claim.number, None, delay_ms),
                delay_ms,
                is_redelivery=True,
            )
        else:
            self.delay(queue, (item,), delay_ms, is_redelivery=True)

    def _end_claim(self, session: Session, name: bytes, fence: int) -> Claim | None:
        """Remove and return a claim, or return None if the session does not hold it."""
        if session.holds.get(fence) != (self, name):
            return None
        del session.holds[fence]
        return self._remove_claim(self.table[name], fence)

    def _remove_claim(self, queue: Queue, fence: int) -> Claim:
        self.context.touch(queue)
        claim = queue.claims.pop(fence)
        self.context.grow(queue, -claim.stored_bytes)
        return claim

    def _dead_letter(self, queue: Queue, claim: Claim) -> bytes | None:
        """Move a claimed item to the dead-letter queue if this was its last delivery.

        Returns:
            The dead-letter queue's name, b"" if there is none and the item was dropped, or None if the caller
            must requeue the item. The result is also None if the dead-letter queue cannot be created, since
            the item would otherwise be lost.
        """
        if not queue.options.is_last_delivery(claim.deliveries):
            return None
        name = queue.options.dead_letters
        if name and name not in self.table and self.is_full:
            return None
        self.discard_dedup_keys(queue, (claim.content,))
        if not name:
            return b""
        self.append(self.open(name), [for_other_queue(claim.content)])
        return name

    def _close(self, session: Session, sequence: int, operation: Close) -> Result:
        queue = self.table.get(operation.name)
        if queue is not None:
            self._remove(queue)
        return OK, queue is not None

    def _remove(self, queue: Queue) -> None:
        self.context.touch(queue)
        for fence, claim in queue.claims.items():
            self.context.remove_hold(claim.session, fence)
        for waiter in list_waiters(queue.getters):
            wait_queue = (
                self._groups.dequeue(waiter) if isinstance(waiter.operation, ClaimMany) else queue.getters
            )
            self.context.complete_wait(wait_queue, waiter, *_CLOSED)
        self.end_waits(queue.putters, _CLOSED)
        self.drop(queue.name)
        self.context.deadlines.clear(self, queue.name)
        self.context.delays.clear(self, queue.name)
        self._groups.serve()

    def _clear(self, session: Session, sequence: int, operation: Clear) -> Result:
        queue = self.table.get(operation.name)
        if queue is None:
            return OK, 0
        self.context.touch(queue)
        count = min(queue.size, operation.count_max)
        items, _ = self.take(queue, min(count, len(queue.items)))
        while len(items) < count:
            delayed = queue.pop_due()
            self.context.grow(queue, -delayed.stored_bytes)
            items.append(delayed.item)
        self.discard_dedup_keys(queue, items)
        self.set_deadline(queue)
        self.serve(queue.name)
        return OK, count

    def _move(self, session: Session, sequence: int, operation: Move) -> Result:
        source = self.table.get(operation.name)
        if source is None or not source.items:
            return OK, 0
        count = admission.count_movable(self, operation.target, min(len(source.items), operation.count_max))
        if not isinstance(count, int):
            return count
        self.context.touch(source)
        items, _ = self.take(source, count)
        self.discard_dedup_keys(source, items)
        self.append(self.open(operation.target), list(map(for_other_queue, items)))
        self._serve_all(dict.fromkeys((operation.name, operation.target)))
        return OK, count

    def _size(self, operation: Size) -> Result:
        queue = self.table.get(operation.name)
        return OK, 0 if queue is None else queue.size

    def view(self, name: bytes) -> ObjectView:
        queue = self.table[name]
        holders = dict.fromkeys(claim.session for claim in islice(queue.claims.values(), HOLDERS_SHOWN_MAX))
        return ObjectView(
            queue.size_bytes,
            holders=list(holders),
            wait_queues=(queue.getters, queue.putters),
            length=queue.size,
            dead_letters=queue.options.dead_letters,
        )

    def precheck(self, session: Session, change: Any, earlier: Sequence[Any]) -> Result | None:
        if isinstance(change, Ack):
            is_held = session.holds.get(change.fence) == (self, change.name) and change not in earlier
            return None if is_held else NOT_HOLDER
        assert isinstance(change, Put)
        return admission.precheck_puts(self, [part for part in (*earlier, change) if isinstance(part, Put)])

    def _unfinished(self, operation: Unfinished) -> Result:
        queue = self.table.get(operation.name)
        return OK, 0 if queue is None else queue.size + queue.loans + len(queue.claims)

    def _items(self, operation: Items) -> Result:
        if self.context.version < operation.since:
            return UPGRADE_NEEDED
        queue = self.table.get(operation.name)
        return OK, [None, []] if queue is None else list_page(queue, operation, self.context)

    # Creation and options.

    def open(self, name: bytes, declared: Options | None = None) -> Queue:
        """Return the queue, ready for modification. Create it if necessary, and set the options it lacks.

        No options are set while the store is over quota: consuming items must not leave new state behind.
        """
        queue = self.table.get(name)
        if queue is None:
            incarnation = self.context.next_number()
            queue = self.add(name, Queue(name, incarnation, self.context.cow.generation))
        else:
            self.context.touch(queue)
        if declared is not None and not self.context.is_over_quota(name):
            self.set_options(queue, queue.options.with_defaults(declared))
        return queue

    def open_and_mark_used(self, name: bytes, declared: Options | None = None) -> Queue:
        """Like `open`, and also reset the idle timer."""
        queue = self.open(name, declared)
        if queue.idle_since_ms is not None:
            queue.idle_since_ms = None
            self.set_deadline(queue)
        return queue

    def set_options(self, queue: Queue, options: Options) -> None:
        if options != queue.options:
            before_bytes = size_of(queue.stored_options)
            queue.options = options
            self.context.grow(queue, size_of(queue.stored_options) - before_bytes)

    # Items.

    def append(self, queue: Queue, items: Sequence[Item]) -> None:
        queue.append(items)
        self.context.grow(queue, stored_bytes(items))
        if isinstance(items[0], PositionedItem):
            self.set_deadline(queue)

    def requeue(self, queue: Queue, items: Sequence[Item], number: int, position: int | None = None) -> None:
        """Put items back at the head. `number` and `position` are as for `with_positions`."""
        is_last_take = position is not None and position + len(items) == queue.items.head(0)
        if is_last_take or self.context.version < STABLE_ITEM_ORDER_SINCE:
            queue.count_keys(items, 1)
            (queue.items.undo_take if is_last_take else queue.items.push_front)(
                list(map(without_position, items))
            )
        else:
            items = self._drop_expired(queue, items, number, position, 0)
            queue.insert(items)
            self.set_deadline(queue)
        self.context.grow(queue, stored_bytes(items))

    def _drop_expired(
        self, queue: Queue, items: Sequence[Item], number: int, position: int | None, delay_ms: int
    ) -> list[PositionedItem]:
        """Drop the items that expire within `delay_ms`, and return the rest with their positions."""
        positioned, due_ms = with_positions(items, number, position), self.context.now_ms + delay_ms
        self.discard_dedup_keys(queue, (item for item in positioned if 0 < item.expires_ms <= due_ms))
        return [item for item in positioned if not 0 < item.expires_ms <= due_ms]

    def take(self, queue: Queue, count: int) -> tuple[list[Item], int | None]:
        """Remove the first `count` items. Return them and their position, as for `with_positions`."""
        queued, items, position = queue.items.take(
            count, has_positions=self.context.version >= STABLE_ITEM_ORDER_SINCE
        )
        queue.take_count += 1
        if queue.keys:
            queue.count_keys(queued, -1)
        self.context.grow(queue, -stored_bytes(queued))
        if queued is not items:  # one of the items may have been the next to expire
            self.set_deadline(queue)
        return items, position

    def delay(self, queue: Queue, items: Iterable[Item], delay_ms: int, *, is_redelivery: bool) -> None:
        due_ms = self.context.now_ms + self.context.outages_ms + delay_ms
        for item in items:
            self.context.grow(queue, queue.delay(item, due_ms, is_redelivery=is_redelivery).stored_bytes)
        self.set_deadline(queue)

    def set_deadline(self, queue: Queue) -> None:
        delay_ends_ms = queue.delayed.first.due_ms if queue.delayed else None
        for deadlines, due_ms in (
            (self.context.deadlines, queue.expires_ms),
            (self.context.delays, delay_ends_ms),
        ):
            if due_ms is not None:
                # Tie-breaker 0 puts queues before other objects with the same deadline, ordered by name.
                deadlines.set(self, queue.name, due_ms, 0)
            else:
                deadlines.clear(self, queue.name)

    # Deduplication windows (`once_for`).

    def add_dedup_key(self, queue: Queue, key: bytes) -> None:
        """Reserve the key of a newly enqueued item."""
        if queue.dedup is None:
            queue.dedup = DedupKeys([], [])
        self.context.grow(queue, queue.dedup.add(key))

    def finish_dedup_keys(self, queue: Queue, items: Iterable[Item]) -> None:
        """Start the deduplication window of items that were acknowledged or confirmed."""
        for item in map(without_position, items):
            if isinstance(item, WITH_LABELS) and item.once_for_ms:
                assert item.key is not None
                assert queue.dedup is not None
                until_ms = self.context.now_ms + item.once_for_ms
                self.context.grow(queue, queue.dedup.finish(item.key, until_ms))
        self.set_deadline(queue)

    def discard_dedup_keys(self, queue: Queue, items: Iterable[Item]) -> None:
        """Release the keys of items that were dropped or dead-lettered."""
        if queue.dedup is not None:
            for item in map(without_position, items):
                if isinstance(item, WITH_LABELS) and item.once_for_ms:
                    assert item.key is not None
                    self.context.grow(queue, queue.dedup.discard(item.key))

    # Serving waiters.

    def _reject_oversized_wait(self, queue: Queue, waiters: Waiters, waiter: Waiter, count: int) -> bool:
        """Fail a wait whose `count` exceeds a since-reduced `maxsize`. Return whether it was failed."""
        if not 0 < queue.maxsize < count:
            return False
        self.context.complete_wait(waiters, waiter, *admission.EXCEEDS_MAXSIZE)
        return True

    def can_serve_getter(self, queue: Queue) -> bool:
        """Whether the first getter's wait can complete now, with items or with an error."""
        if not queue.getters:
            return False
        operation = queue.first_getter.operation
        if isinstance(operation, Get):
            return queue.items.length >= operation.count or 0 < queue.maxsize < operation.count
        return self.can_claim(queue)

    def serve_getter(self, queue: Queue) -> None:
        """Complete the first getter's wait, which must be for this queue only."""
        waiter = queue.first_getter
        operation = waiter.operation
        session = self.context.sessions[waiter.session]
        payload: list[Any]
        if isinstance(operation, ClaimItem):
            payload = self._claim_result(queue, session, waiter.sequence, operation)
        elif isinstance(operation, ClaimMany):
            payload = self._groups.grant_claim([(0, queue)], session, waiter.sequence, operation)
        else:
            assert isinstance(operation, Get)
            if self._reject_oversized_wait(queue, queue.getters, waiter, operation.count):
                return
            if not queue.fits_in_result(operation.count):
                self.context.complete_wait(queue.getters, waiter, *_TOO_LARGE)
                return
            self.context.touch(session)
            payload = self._lend(queue, session, waiter.sequence, operation.count)
        self.context.complete_wait(queue.getters, waiter, OK, payload)

    def serve_putter(self, queue: Queue) -> bool:
        """Complete the first putter's wait if possible, and return whether it completed."""
        if not queue.putters:
            return False
        waiter = next(iter(queue.putters.values()))
        operation = waiter.operation
        assert isinstance(operation, Put)
        count = len(operation.values)
        if self._reject_oversized_wait(queue, queue.putters, waiter, count):
            return True
        dedup_result = admission.check_key(queue, operation)
        if dedup_result is not None:
            self.context.complete_wait(queue.putters, waiter, *dedup_result)
            return True
        if not queue.has_room(count):
            return False
        self.context.complete_wait(queue.putters, waiter, OK, self._accept(queue, operation))
        return True

    def _serve_and_drop(self, queue: Queue) -> None:
        """Serve the waiters, then drop the queue if it is unused. A transaction defers this until its end."""
        groups = self._groups
        if groups.slots_used or groups.changed:
            groups.mark_changed((queue.name,))
        if self.context.deferred_wakeups is not None:
            self.context.deferred_wakeups[queue] = self._serve_and_drop
        elif groups.changed:
            groups.serve()
        else:
            while queue.getters or queue.putters:
                if self.can_serve_getter(queue):
                    self.serve_getter(queue)
                elif not self.serve_putter(queue):
                    break
            self.drop_or_mark_idle(queue)

    def drop_or_mark_idle(self, queue: Queue) -> None:
        """Drop a queue that holds no state, or start its idle timer if it is no longer in use."""
        if queue.is_unused():
            if self.table.get(queue.name) is queue:
                self.drop(queue.name)
        elif isinstance(queue.options, TimedOptions) and queue.idle_since_ms is None:
            is_used = queue.getters or queue.claims or self.table.get(queue.name) is not queue
            if queue.unused_ttl_ms and not is_used:
                queue.idle_since_ms = self.context.now_ms
                self.set_deadline(queue)

    def _serve_all(self, names: Collection[bytes]) -> None:
        self._groups.mark_changed(names)
        for name in names:
            self.serve(name)

    def serve(self, name: bytes) -> None:
        queue = self.table.get(name)
        if queue is not None:
            self.context.touch(queue)
            self._serve_and_drop(queue)

    def remove_waiter(self, waiter: Waiter) -> None:
        queue = self.table[waiter.name]
        self.context.touch(queue)
        waiters = queue.putters if isinstance(waiter.operation, Put) else queue.getters
        if isinstance(waiter.operation, ClaimMany):
            self._groups.dequeue(waiter)
        del waiters[waiter.session, waiter.sequence]
        self._groups.mark_changed((waiter.name,))

    # Loans, undone calls and ended sessions.

    def _queue_of_loan(self, loan: Loan) -> Queue | None:
        """Return the queue that made the loan, or None if it has been closed since."""
        queue = self.table.get(loan.queue)
        return queue if queue is not None and queue.incarnation == loan.incarnation else None

    def confirm_loan(self, loan: BaseLoan) -> None:
        assert isinstance(loan, Loan)
        queue = self._queue_of_loan(loan)
        if queue is not None:
            self.context.touch(queue)
            queue.loans -= 1
            if queue.dedup:
                self.finish_dedup_keys(queue, loan.items)
            self.drop_or_mark_idle(queue)

    def return_items(self, session: Session, sequence: int) -> int:
        loan = session.loans.get(sequence)
        if loan is None:
            return self._undo_claims(session, sequence)
        if not isinstance(loan, Loan):
            return 0
        queue = self._queue_of_loan(loan)
        if queue is None:
            return 0
        self.context.touch(queue)
        queue.loans -= 1
        self.requeue(queue, loan.items, loan.number, loan.position)
        del session.loans[sequence]
        self.serve(loan.queue)
        return len(loan.items)

    def _undo_claims(self, session: Session, sequence: int) -> int:
        """Requeue the items that call `sequence` claimed, without counting a delivery. Return how many."""
        payload = session.results.get(sequence, DONE)[1]
        if type(payload) is not list or not payload:
            return 0
        batch_fences = [part[1] for part in payload if type(part) is list and len(part) > 1]
        names = []
        for fence in batch_fences if type(payload[0]) is list else payload[:1]:
            kind, name = session.holds.get(fence, (None, b"")) if type(fence) is int else (None, b"")
            if kind is self and self.table[name].claims[fence].sequence == sequence:
                self._undo_claim(session, name, fence)
                names.append(name)
        self._serve_all(dict.fromkeys(names))
        return len(names)

    def release(self, sessions: Sequence[Session], holds: Sequence[tuple[int, bytes]]) -> Iterable[bytes]:
        dead_lettered, requeued = self._end_claims(holds, {session.id: session for session in sessions})
        loans = (loan for session in sessions for loan in session.loans.values() if isinstance(loan, Loan))
        for loan in loans:
            queue = self._queue_of_loan(loan)
            if queue is not None:
                self.context.touch(queue)
                queue.loans -= 1
                requeued.append((loan.number, queue, loan.items, loan.position))
        # Requeue the newest first, so that the item that was taken first ends up at the head.
        requeued.sort(key=lambda taken: taken[0], reverse=True)
        for number, queue, items, position in requeued:
            self.requeue(queue, items, number, position)
        names = [queue.name for _, queue, _, _ in requeued] + dead_lettered
        self._groups.mark_changed(names)
        return names

    def _end_claims(
        self, holds: Sequence[tuple[int, bytes]], sessions: dict[int, Session]
    ) -> tuple[list[bytes], list[_Requeued]]:
        """End claims and dead-letter exhausted items. Return the queues this changed and what to requeue."""
        changed: list[bytes] = []
        requeued: list[_Requeued] = []
        for fence, name in holds:
            queue = self.table[name]
            claim = self._remove_claim(queue, fence)
            claim = failures.abandoned(self.context, name, claim, sessions.get(claim.session))
            dead_letters = self._dead_letter(queue, claim)
            if dead_letters is None:
                requeued.append((claim.number, queue, [claim.item(claim.deliveries)], None))
            else:
                changed += [name, dead_letters]
        return changed, requeued

    # Snapshots.

    def decode(self, fields: list[Any]) -> Queue:
        name, options, incarnation, loans, last_number, items, delayed, getters, putters, claims, *others = (
            fields
        )
        queue = self.table[name] = Queue(name, incarnation, self.context.cow.generation)
        self.context.overhead_bytes += self.overhead_bytes
        queue.options = options_from_values(*options[: len(OPTION_NAMES)])
        queue.idle_since_ms = options[-1] if len(options) > len(OPTION_NAMES) else None
        queue.loans, queue.last_number = loans, last_number
        queue.insert(decode_items(items))
        if delayed:
            queue.add_delayed(decode_delayed(delayed))
        if others:
            unfinished, expiries, *queue.items.heads = others
            queue.dedup = DedupKeys(unfinished, [(until_ms, key) for until_ms, key in expiries])
        self.set_deadline(queue)
        for fence, *claim_fields in claims:
            claim = queue.claims[fence] = Claim.decode(claim_fields)
            self.context.restore_hold(claim.session, fence, self, name)
        self._groups.restore_getters(queue, getters)
        self.restore_waiters(queue.putters, name, putters)
        return queue

    def on_restored(self) -> None:
        self._groups.on_restored()

    def decode_loan(self, fields: list[Any]) -> Loan:
        queue, incarnation, number, items, *position = fields
        return Loan(self, queue, incarnation, number, decode_items(items), *position)
