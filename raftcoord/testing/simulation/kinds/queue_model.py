"""The model of queues: items, loans until an answer is confirmed, and claims until they are acknowledged.

Delayed items are a list in the order in which they came there. Options are a dict of those that are set.

All loans and claims are one list in the order in which they were taken.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from raftcoord.objects.queue import operations as ops
from raftcoord.protocol.errors import Code
from raftcoord.protocol.fullness import Fullness
from raftcoord.protocol.operation import ANSWER_BYTES_MAX, Operation
from raftcoord.testing.simulation.model import limits
from raftcoord.testing.simulation.model.store import (
    ANYTHING,
    CANCELLED,
    NOT_HOLDER,
    Answer,
    Hold,
    Model,
    Number,
    ObjectKind,
    Wait,
    compare,
)

TOO_MANY_CLAIMS: Final[Answer] = (Code.LIMIT, "too many claims on this queue")
TOO_MANY_KEYS: Final[Answer] = (Code.LIMIT, "too many keys that this queue takes once")
TOO_LARGE: Final[Answer] = (Code.TOO_LARGE, "these items do not fit into one answer; ask for fewer")
TOO_MUCH: Final[Answer] = (Code.TOO_LARGE, "more items than the queue's maxsize")
OPTIONS: Final = ("maxsize", "retry_delay_ms", "deliveries_max", "dead_letters", "unused_ttl_ms")
TOO_MANY_PLACES: Final[Answer] = (Code.LIMIT, "too many calls wait for several queues")
_LONG_AGO: Final = -(2**60)


@dataclass(eq=False)
class Item:
    """Something that was put."""

    value: bytes
    key: bytes | None = None
    priority: int = 0
    headers: bytes | None = None
    once_for_ms: int = 0
    deliveries: int = 0  # as a claim
    due_ms: int = 0
    is_retry: bool = False
    expires_ms: int | None = None
    order: int = 0  # among those of its priority


@dataclass(eq=False)
class Queue:
    """One queue, until it is closed or forgotten."""

    options: dict[str, Any] = field(default_factory=dict)
    items: list[Item] = field(default_factory=list)
    delayed: list[Item] = field(default_factory=list)
    once: dict[bytes, int | None] = field(default_factory=dict)  # by key: until when; None: not done yet
    idle_since_ms: int | None = None

    @property
    def waiting(self) -> list[Item]:
        """Everything that is here and that nobody has."""
        return self.items + self.delayed

    def insert(self, item: Item) -> None:
        """Put an item among those of its priority."""
        self.items = sorted([*self.items, item], key=lambda one: (-one.priority, one.order))

    @property
    def expires_ms(self) -> int | None:
        """When it is closed, unless somebody uses it."""
        return None if self.idle_since_ms is None else self.idle_since_ms + self.options["unused_ttl_ms"]

    @property
    def values(self) -> list[bytes]:
        return [item.value for item in self.waiting]

    def is_last(self, item: Item) -> bool:
        """Whether the item has been delivered as often as it may be."""
        deliveries_max: int = self.options.get("deliveries_max", 0)
        return 0 < deliveries_max <= item.deliveries


@dataclass(eq=False)
class Taken:
    """Items that one session has: on loan, or, with a fence, one of them as a claim."""

    session: int
    sequence: int
    queue: Queue
    items: list[Item]
    fence: Number | None = None


class _RunOf:
    """Equal to each run of these items."""

    def __init__(self, items: list[Any]) -> None:
        self._items = items

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, list | tuple):
            return NotImplemented
        runs = (self._items[start : start + len(other)] for start in range(len(self._items) + 1))
        return any(compare(run, other, lambda number: None) for run in runs)

    __hash__ = None  # type: ignore[assignment]


class Queues(ObjectKind):
    """All queues."""

    prefix = "queue"
    tag = "queues"

    def __init__(self, store: Model) -> None:
        super().__init__(store)
        self.table: dict[bytes, Queue] = {}
        self.taken: list[Taken] = []
        self.given_back: list[bytes] = []  # every item that ever came back from a loan
        self.returned: list[bytes] = []  # those of them that no caller had got
        self.dropped: list[bytes] = []  # items that expired, were cleared, or went with an unused queue
        self._order = 0

    def names(self) -> Iterable[bytes]:
        return self.table

    def state(self, name: bytes) -> list[Any] | None:
        if name not in self.table:
            return None
        queue = self.table[name]
        return [
            [one.value, one.priority, one.headers, one.key, one.deliveries, due, one.expires_ms and ANYTHING]
            for due, items in ((None, queue.items), (ANYTHING, sorted(queue.delayed, key=lambda x: x.due_ms)))
            for one in items
        ]

    def final_reads(self, name: bytes) -> Iterable[Operation[Any]]:
        return [ops.Size(name), *([ops.Items(name, ops.PAGE_ITEMS_MAX)] if self.store.version > 2 else [])]

    def held(self) -> Iterable[Hold]:
        return [Hold(taken.session, taken.fence) for taken in self.taken if taken.fence is not None]

    def held_by(self, session_id: int) -> Iterable[bytes]:
        names = {id(queue): name for name, queue in self.table.items()}
        loans = [one for one in self.taken if one.fence is None and one.session == session_id]
        return [names[id(loan.queue)] for loan in loans if id(loan.queue) in names]

    def forget(self) -> None:
        for name, queue in list(self.table.items()):
            is_taken_from = any(taken.queue is queue for taken in self.taken)
            if not (queue.waiting or queue.options or queue.once or is_taken_from or self.line(name)):
                del self.table[name]
            is_claimed = any(taken.queue is queue and taken.fence is not None for taken in self.taken)
            is_used = is_claimed or not all(map(self.turn, self.line(name)))
            if queue.options.get("unused_ttl_ms") and queue.idle_since_ms is None and not is_used:
                queue.idle_since_ms = self.store.now_ms

    def count(self) -> int:
        return len(self.table)

    # Getters and putters, each side in a line of its own.

    def turn(self, wait: Wait) -> int:
        return int(isinstance(wait.operation, ops.Put))  # if a getter and a putter can be served: the getter

    def rank(self, wait: Wait) -> tuple[int, bytes]:
        return self.turn(wait), wait.name if self.turn(wait) else b""

    def line(self, name: bytes) -> list[Wait]:
        return [wait for wait in self.waits() if name in limits.names_in(wait.operation)]

    def _is_next(self, session_id: int, sequence: int, operation: ops.Put | ops.Get | ops.Claim) -> bool:
        """Tell whether this command has nobody before it in its line."""
        is_put = isinstance(operation, ops.Put)
        return not any(
            operation.name in limits.names_in(wait.operation)
            and isinstance(wait.operation, ops.Put) == is_put
            for wait in self.waits_before(session_id, sequence)
        )

    # Options.

    @staticmethod
    def _named(options: ops.Options | None) -> dict[str, Any]:
        """Return the options that an operation names."""
        named = {name: getattr(options, name, None) for name in OPTIONS}
        return {name: value for name, value in named.items() if value is not None}

    def _enter(
        self, session_id: int, sequence: int, operation: ops.Put | ops.Get | ops.Claim, count: int
    ) -> Answer | None:
        """Return why an operation on so many items is refused; if it is not, the queue has its options."""
        queue = self.table.get(operation.name) or Queue()
        if self.store.wait_of(session_id, sequence) is not None:  # it was let in before
            is_too_much = 0 < queue.options.get("maxsize", 0) < count
            return TOO_MUCH if is_too_much and self._is_next(session_id, sequence, operation) else None
        refusal = self._refusal(operation.name, operation.options, count)
        if refusal is None:
            self._open(operation.name, operation.options, is_use=not isinstance(operation, ops.Put))
        return refusal

    def _refusal(self, queue_name: bytes, given: ops.Options | None, count: int) -> Answer | None:
        options, named = (self.table.get(queue_name) or Queue()).options, self._named(given)
        if given is not None and not given.yields:
            for name, value in named.items():
                if options.get(name, value) != value:
                    return Code.CONFLICT, [name, options[name]]
            is_endless = not named.get("deliveries_max", options.get("deliveries_max"))
            if self.store.version > 1 and "dead_letters" in named and is_endless:
                return Code.CONFLICT, ["deliveries_max", 0]
        return TOO_MUCH if 0 < (named | options).get("maxsize", 0) < count else None

    def _open(self, name: bytes, given: ops.Options | None, *, is_use: bool) -> None:
        queue = self.table.setdefault(name, Queue())
        if self.store.fullness == Fullness.HAS_ROOM:
            queue.options = self._named(given) | queue.options
        if is_use:
            queue.idle_since_ms = None

    def do_configure(self, session_id: int, sequence: int, operation: ops.Configure) -> Answer:
        self._open(operation.name, None, is_use=True)
        self.table[operation.name].options |= self._named(operation.options)
        return Code.OK, None

    do_configure_timed = do_configure

    # Items.

    def do_put(
        self, session_id: int, sequence: int, operation: ops.Put, headers: Sequence[bytes | None] = ()
    ) -> Answer | None:
        refusal = self._enter(session_id, sequence, operation, len(operation.values))
        if refusal is not None:
            return refusal
        queue = self.table[operation.name]
        is_next = self._is_next(session_id, sequence, operation)
        is_looked_at = is_next or self.store.wait_of(session_id, sequence) is None
        labels = self._labels(operation)
        known = self._known(queue, operation.key, labels.get("once_for_ms", 0))
        if known is not None:
            if is_looked_at:
                return known
        elif is_next and self._has_room(operation.name, len(operation.values)):
            for place, value in enumerate(operation.values):
                item = Item(value, operation.key, **labels)
                item.headers = headers[place] if headers else item.headers
                if isinstance(operation, ops.PutTimed) and operation.ttl_ms:
                    item.expires_ms = self.store.now_ms + operation.delay_ms + operation.ttl_ms
                self._add(queue, item, operation.delay_ms)
            if labels.get("once_for_ms") and operation.key is not None:
                queue.once[operation.key] = None
            return Code.OK, len(queue.waiting)
        return None if operation.wait else (Code.FULL, None)

    do_put_labelled = do_put_timed = do_put

    @staticmethod
    def _labels(operation: ops.Put) -> dict[str, Any]:
        if not isinstance(operation, ops.PutLabelled):
            return {}
        return {name: getattr(operation, name) for name in ("priority", "headers", "once_for_ms")}

    @staticmethod
    def _known(queue: Queue, key: bytes | None, once_for_ms: int) -> Answer | None:
        """Return the answer to a put whose key is taken, or one too many; None for all others."""
        if key is None:
            return None
        if any(item.key == key for item in queue.waiting) or (once_for_ms and key in queue.once):
            return Code.OK, 0
        return TOO_MANY_KEYS if once_for_ms and len(queue.once) >= limits.ONCE_KEYS_MAX else None

    def _done(self, queue: Queue, item: Item) -> None:
        if item.once_for_ms and item.key is not None:
            queue.once[item.key] = self.store.now_ms + item.once_for_ms

    def _has_room(self, name: bytes, count: int) -> bool:
        """Tell whether so many more items fit, without those that a batch waits with to be complete."""
        queue = self.table[name]
        waiting = len(queue.waiting)
        getters = [wait.operation for wait in self.line(name) if not isinstance(wait.operation, ops.Put)]
        if getters and isinstance(getters[0], ops.Get) and len(queue.items) < getters[0].count:
            waiting -= len(queue.items)
        maxsize = queue.options.get("maxsize") or limits.QUEUE_ITEMS_MAX
        return waiting + count <= min(maxsize, limits.QUEUE_ITEMS_MAX)

    def _add(self, queue: Queue, item: Item, delay_ms: int, *, is_retry: bool = False) -> None:
        item.due_ms, item.is_retry = self.store.now_ms + delay_ms, is_retry
        self._order += 1
        if is_retry and item.expires_ms is not None and item.expires_ms <= item.due_ms:
            self._drop(queue, item)
        elif delay_ms:
            self._leaves(item)
            queue.delayed.append(item)
        else:
            if not is_retry or self.store.version < 3:
                item.order = -self._order if is_retry else self._order
            queue.insert(item)

    def _leaves(self, item: Item) -> None:
        """What leaves the line before version 3, and returns after it, stands before all others."""
        if self.store.version < 3:
            self._order += 1
            item.order = _LONG_AGO + self._order

    def _drop(self, queue: Queue, item: Item) -> None:
        self.dropped.append(item.value)
        if item.once_for_ms and item.key is not None:
            del queue.once[item.key]

    @staticmethod
    def _events(queue: Queue) -> list[tuple[int, str, Any]]:
        """Return what time will do to a queue, in its order."""
        events: list[tuple[int | None, str, Any]] = [
            *((until_ms, "forget", key) for key, until_ms in sorted(queue.once.items())),
            *((item.due_ms, "due", item) for item in queue.delayed),
            *((item.expires_ms, "drop", item) for item in sorted(queue.items, key=lambda one: one.priority)),
            (queue.expires_ms, "close", None),
        ]
        timed = [(time_ms, what, part) for time_ms, what, part in events if time_ms is not None]
        return sorted(timed, key=lambda event: event[0])

    def due(self) -> Iterable[tuple[int, int, bytes]]:
        return [
            (event[0], 0, name) for name, queue in self.table.items() for event in self._events(queue)[:1]
        ]

    def expire(self, name: bytes) -> None:
        queue = self.table[name]
        _, what, part = self._events(queue)[0]
        if what == "forget":
            del queue.once[part]
        elif what == "due":
            queue.delayed.remove(part)
            self._add(queue, part, 0, is_retry=part.is_retry)
        elif what == "drop":
            queue.items.remove(part)
            self._drop(queue, part)
        else:
            self.dropped += queue.values
            self.do_close(0, 0, ops.Close(name))

    def do_clear(self, session_id: int, sequence: int, operation: ops.Clear) -> Answer:
        queue = self.table.get(operation.name) or Queue()
        items = [*queue.items, *sorted(queue.delayed, key=lambda item: item.due_ms)][: operation.count_max]
        for item in items:
            (queue.items if item in queue.items else queue.delayed).remove(item)
            self._drop(queue, item)
        return Code.OK, len(items)

    def do_get(self, session_id: int, sequence: int, operation: ops.Get) -> Answer | None:
        refusal = self._enter(session_id, sequence, operation, operation.count)
        if refusal is not None:
            return refusal
        queue = self.table[operation.name]
        is_next = self._is_next(session_id, sequence, operation)
        count = operation.count
        if count == ops.ALL:
            count = min(len(queue.items), limits.BATCH_ITEMS_MAX) if is_next else 0
            if count == 0:
                return Code.OK, []
        if is_next and len(queue.items) >= count:
            if sum(len(item.value) for item in queue.items[:count]) > limits.GET_BYTES_MAX:
                return TOO_LARGE
            items, queue.items[:count] = queue.items[:count], []
            for item in items:
                self._leaves(item)
            self.taken.append(Taken(session_id, sequence, queue, items))
            return Code.OK, [item.value for item in items]
        return None if operation.wait else (Code.EMPTY, None)

    do_get_timed = do_get

    def _has_room_for_claim(self, queue: Queue) -> bool:
        return sum(one.queue is queue and one.fence is not None for one in self.taken) < limits.HOLDERS_MAX

    def _claim_first(self, session_id: int, sequence: int, queue: Queue) -> list[Any]:
        """Return fence, value, deliveries and headers."""
        item = queue.items.pop(0)
        item.deliveries += 1
        self._leaves(item)
        self.taken.append(Taken(session_id, sequence, queue, [item], Number()))
        return [self.taken[-1].fence, item.value, item.deliveries, item.headers]

    def do_claim(self, session_id: int, sequence: int, operation: ops.Claim) -> Answer | None:
        refusal = self._enter(session_id, sequence, operation, 1)
        if refusal is not None:
            return refusal
        queue = self.table[operation.name]
        if not self._has_room_for_claim(queue):
            return None if self.store.wait_of(session_id, sequence) else TOO_MANY_CLAIMS
        if self._is_next(session_id, sequence, operation) and queue.items:
            answer = self._claim_first(session_id, sequence, queue)
            return Code.OK, answer if isinstance(operation, ops.ClaimLabelled) else answer[:-1]
        return None if operation.wait else (Code.EMPTY, None)

    do_claim_labelled = do_claim

    def do_claim_many(self, session_id: int, sequence: int, operation: ops.ClaimMany) -> Answer | None:
        def ready() -> list[tuple[int, Queue]]:
            """Return the queues from which it can take, the best one first."""
            found = [
                (place, queue)
                for place, name in enumerate(operation.names)
                if (queue := self.table.get(name)) and queue.items and self._has_room_for_claim(queue)
                if self._is_next(session_id, sequence, ops.Claim(name))
            ]
            return sorted(found, key=lambda one: -one[1].items[0].priority)

        if self.store.wait_of(session_id, sequence) is None:
            refusal = self._enter_all(operation, waits=operation.wait and not ready())
            if refusal is not None:
                return refusal
        count = operation.count if limits.may_hold(self.store, session_id, ops.CLAIMED_MAX) else 1
        claims: list[list[Any]] = []
        while len(claims) < count and ready():
            place, queue = ready()[0]
            claims.append([place, *self._claim_first(session_id, sequence, queue)])
            if sum(len(value) + len(headers or b"") for _, _, value, _, headers in claims) > ANSWER_BYTES_MAX:
                break
        return (Code.OK, claims) if claims else None if operation.wait else (Code.EMPTY, None)

    def _enter_all(self, operation: ops.ClaimMany, *, waits: bool) -> Answer | None:
        options = dict(zip(operation.names, operation.options, strict=False))
        for place, name in enumerate(operation.names):
            if (refusal := self._refusal(name, options.get(name), 1)) is not None:
                return refusal[0], [*refusal[1], place]
        asked = [operation, *(wait.operation for wait in self.waits())]
        if (
            waits
            and sum(len(names) + 4 for names in map(limits.names_in, asked) if len(names) > 1)
            > limits.PLACES_MAX
        ):
            return TOO_MANY_PLACES
        for name in operation.names:
            self._open(name, options.get(name), is_use=True)
        return None

    def do_close(self, session_id: int, sequence: int, operation: ops.Close) -> Answer:
        queue = self.table.pop(operation.name, None)
        for wait in sorted(self.line(operation.name), key=self.turn):
            self.store.finish(wait, (Code.CLOSED, None))
        closed = [one for one in self.taken if one.fence is not None and one.queue is queue]
        self.taken = [one for one in self.taken if one not in closed]
        self.store.void += [one.fence for one in closed if one.fence is not None]
        return Code.OK, queue is not None

    def read_size(self, state: list[Any] | None, operation: ops.Size) -> Answer:
        return Code.OK, len(state or ())

    def read_items(self, state: list[Any] | None, operation: ops.Items) -> Answer:
        items = [item for item in state or [] if item[5] is not None or not operation.delayed]
        if operation.after is not None:  # callers check where it goes on
            return Code.OK, [ANYTHING, _RunOf(items)]
        page = items[: operation.count_max]
        return Code.OK, [None if len(page) == len(items) else ANYTHING, page]

    def read_unfinished(self, state: list[Any] | None, operation: ops.Unfinished) -> Answer:
        return Code.OK, ANYTHING  # what others have taken is not in the state that reads see

    # What was taken.

    def confirmed(self, session_id: int, sequence: int) -> None:
        for one in self.taken:
            if one.fence is None and (one.session, one.sequence) == (session_id, sequence):
                for item in one.items:
                    self._done(one.queue, item)
        self.taken = [
            one
            for one in self.taken
            if one.fence is not None or (one.session, one.sequence) != (session_id, sequence)
        ]

    def _give_back(self, taken: Taken) -> None:
        self.taken.remove(taken)
        for item in reversed(taken.items):
            self._add(taken.queue, item, 0, is_retry=True)
        if taken.fence is None:
            self.given_back += [item.value for item in taken.items]

    def _can_bury(self, claim: Taken) -> bool:
        name = claim.queue.options.get("dead_letters")
        return name is None or name in self.table or len(self.table) < limits.OBJECTS_PER_KIND_MAX

    def _bury(self, claim: Taken) -> None:
        self.taken.remove(claim)
        name, (item,) = claim.queue.options.get("dead_letters"), claim.items
        if item.once_for_ms and item.key is not None:
            del claim.queue.once[item.key]
        if name is not None:
            letter = Item(item.value, priority=item.priority, headers=item.headers)
            self._add(self.table.setdefault(name, Queue()), letter, 0)

    def _is_dead(self, taken: Taken) -> bool:
        is_over = taken.fence is not None and taken.queue.is_last(taken.items[0])
        return is_over and self._can_bury(taken)

    def _with_a_queue(self, returning: list[Taken]) -> list[Taken]:
        """Return those whose queue is still there. The items of the others have gone with it."""
        there = [one for one in returning if one.queue in self.table.values()]
        self.dropped += [item.value for one in returning if one not in there for item in one.items]
        return there

    def end(self, ended: list[int], fences: set[Number]) -> None:
        over = [
            one for one in self.taken if (one.session in ended if one.fence is None else one.fence in fences)
        ]
        taken = self._with_a_queue(over)
        for one in taken:
            if self._is_dead(one):
                self._bury(one)
        for one in reversed(taken):
            if one in self.taken:
                self._give_back(one)
        self.taken = [one for one in self.taken if one not in over]

    def _held(self, session_id: int, name: bytes, fence: int) -> Taken | None:
        for one in self.taken:
            if one.fence is not None and (one.session, one.fence.value) == (session_id, fence):
                return one if one.queue is self.table.get(name) else None
        return None

    def do_ack(self, session_id: int, sequence: int, operation: ops.Ack) -> Answer:
        claim = self._held(session_id, operation.name, operation.fence)
        if claim is None:
            return NOT_HOLDER
        self.taken.remove(claim)
        self._done(claim.queue, claim.items[0])
        return Code.OK, None

    def do_nack(self, session_id: int, sequence: int, operation: ops.Nack) -> Answer:
        claim = self._held(session_id, operation.name, operation.fence)
        if claim is None:
            return NOT_HOLDER
        if self._is_dead(claim):
            self._bury(claim)
        else:
            self.taken.remove(claim)
            delay_ms = operation.delay_ms
            if delay_ms is None:
                first_ms = claim.queue.options.get("retry_delay_ms", 1000)
                doubled_ms = first_ms * 2 ** (claim.items[0].deliveries - 1)
                delay_ms = min(doubled_ms, max(first_ms, limits.RETRY_DELAY_MS_MAX))
            self._add(claim.queue, claim.items[0], delay_ms, is_retry=True)
        return Code.OK, None

    def undo(self, session_id: int, target: int) -> Answer | None:
        answers = self.store.sessions[session_id].answers
        own = [one for one in self.taken if (one.session, one.sequence) == (session_id, target)]
        own = self._with_a_queue(own)
        if not own or target not in answers:
            return None
        for one in own:
            if one.fence is not None:
                one.items[0].deliveries -= 1
            else:
                self.returned += [item.value for item in one.items]
            self._give_back(one)
        answers[target] = CANCELLED
        return Code.OK, sum(len(one.items) for one in own)
