"""The serving budget: how many waiters one batch serves, and what is deferred to the next batch.

One command can unblock thousands of waiters, and serving all of them would stall every other client. When the
budget runs out, the object is *deferred*. Waiters for items or locks stay in their wait queue. Waiters whose
result is cheap to decide, such as a new value or a permit, leave it at once, and only delivery is deferred.

Invariants:
  1. As in `session_cleanup.py`, a batch has one budget for leftover work, and another for the waiters that it
     unblocks itself. A waiter is served whole, so each budget can be exceeded by one waiter. Nothing is
     deferred before cluster version 7.
  2. A deferred object is served only from the first budget, so its backlog does not delay other objects.
     Prefixes take turns, and so do the objects of a prefix.
  3. Waiters keep their order. A command that would overtake deferred waiters, or get a negative result only
     because of them, gets BUSY (`ObjectKind.must_retry`). That result is not cached, and clients retry.
  4. Snapshots store the deferred objects in the order of their turns, so every replica resumes alike.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Sequence
from itertools import repeat
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from msgspec import Struct

from raftcoord.machine.outcome import Applied, Result
from raftcoord.machine.sizes import size_of
from raftcoord.machine.snapshot import SnapshotObject
from raftcoord.machine.wait_queue import Kind, Waiter
from raftcoord.protocol.prefixes import top_prefix_of
from raftcoord.protocol.versions import SERVING_BUDGET_SINCE

SERVED_PER_BATCH_MAX: Final = 2000  # waiters, items and lock names
BYTES_PER_ITEM: Final = 2048  # of a result; these count like one more item
_TURNS_PER_BATCH: Final = 4  # an object's turn ends after this fraction of the budget

_ObjectKey: TypeAlias = tuple[Kind, bytes]


class _Context(Protocol):
    """The subset of `Context` that serving depends on."""

    applied: Applied
    kinds: dict[str, Any]

    @property
    def version(self) -> int: ...

    def add_session_wait(self, waiter: Waiter) -> None: ...

    def deliver(self, waiter: Waiter, result: Result, size_bytes: int | None) -> None: ...


class _Wakeup(NamedTuple):
    """A result, and the waiters that have yet to receive it, oldest last, with their own payloads."""

    result: Result
    size_bytes: int
    waiters: dict[Waiter, int | None]

    def result_with(self, payload: int | None) -> Result:
        return self.result if payload is None else (self.result[0], payload)

    def snapshot_parts(self) -> dict[str, Any]:
        payloads = list(reversed(self.waiters.values()))
        return {"result": self.result} | ({} if payloads[0] is None else {"payloads": payloads})


class _Record(Struct, eq=False):
    """The snapshot form of a deferred object, or of one of its wake-ups."""

    tag: str
    name: bytes
    parts: dict[str, Any] = {}
    waiters: list[Any] = []
    mark: int = -1
    size_bytes: int = 0

    def fields(self) -> list[Any]:
        return [self.tag, self.name, self.parts, self.waiters]


class Serving:
    """The budget of the current batch, and the deferred objects.

    Attributes:
        budget: what is left. `Context.deliver` charges each waiter and its bytes, and a kind its items.
        deferred: the deferred objects, each with its undelivered wake-ups.
        deferred_by_kind: the number of deferred objects.
        woken: the waiters of all those wake-ups.
    """

    tag: Final = "deferred"

    def __init__(self, context: _Context) -> None:
        self._context = context
        self.budget = 0
        self.deferred: dict[_ObjectKey, deque[_Wakeup]] = {}
        self.deferred_by_kind: Counter[Kind] = Counter()
        self.woken: dict[Waiter, _Wakeup] = {}
        self._turns: OrderedDict[bytes, deque[_ObjectKey]] = OrderedDict()  # by prefix
        self._is_resuming = False

    def __repr__(self) -> str:
        return f"<Serving deferred={len(self.deferred)} woken={len(self.woken)}>"

    def defers(self, kind: Kind, name: bytes, related: Iterable[bytes] = ()) -> bool:
        """Return whether the object's next waiter is left to a later batch, and if so, defer the object.

        Args:
            related: the waiter's other objects. It is not served while any of them is deferred.
        """
        if self.budget > 0:
            if not self.deferred or self._is_resuming or not self.is_deferred(kind, name, *related):
                return False
        elif self._context.version < SERVING_BUDGET_SINCE:
            return False
        self._defer((kind, name))
        return True

    def is_deferred(self, kind: Kind, *names: bytes) -> bool:
        """Whether any of these objects is deferred."""
        return any((kind, name) in self.deferred for name in names)

    def _defer(self, key: _ObjectKey) -> None:
        self._context.applied.is_deferring = True
        if key not in self.deferred:
            self.deferred[key] = deque()
            self.deferred_by_kind[key[0]] += 1
            self._turns.setdefault(top_prefix_of(key[1]), deque()).append(key)

    # Wake-ups.

    def wake(
        self, waiters: Sequence[Waiter], result: Result, size_bytes: int, payloads: Sequence[int] = ()
    ) -> None:
        """Deliver a result to waiters that have left the wait queue of one object, now or later.

        Args:
            payloads: a number for each waiter, which replaces the payload of `result`.
        """
        for index, waiter in enumerate(waiters):
            if (self.budget <= 0 or self.deferred) and self.defers(waiter.kind, waiter.name):
                self._add_wakeup(waiters[index:], result, size_bytes, payloads[index:])
                return
            self._context.deliver(waiter, (result[0], payloads[index]) if payloads else result, size_bytes)

    def _add_wakeup(
        self, waiters: Sequence[Waiter], result: Result, size_bytes: int, payloads: Sequence[int]
    ) -> None:
        own: Iterable[int | None] = reversed(payloads) if payloads else repeat(None)
        wakeup = _Wakeup(result, size_bytes, dict(zip(reversed(waiters), own, strict=False)))
        self.deferred[waiters[0].kind, waiters[0].name].append(wakeup)
        self.woken.update(dict.fromkeys(wakeup.waiters, wakeup))

    def withdraw(self, waiter: Waiter) -> Result | None:
        """Remove a waiter from its wake-up and return its result; None if it is still in its wait queue."""
        wakeup = self.woken.pop(waiter, None)
        if wakeup is None:
            return None
        return wakeup.result_with(wakeup.waiters.pop(waiter))

    # Leftover work.

    def resume(self) -> None:
        """Do one batch's share of the deferred work (invariant 2)."""
        self._is_resuming = True
        left = max(1, SERVED_PER_BATCH_MAX)  # the simulation defers every waiter with a budget of 0
        while self._turns and left > 0:
            prefix, keys = self._turns.popitem(last=False)
            key = keys.popleft()
            if keys:
                self._turns[prefix] = keys
            self.budget = share = min(left, max(1, SERVED_PER_BATCH_MAX // _TURNS_PER_BATCH))
            self._take_turn(*key)
            left -= max(1, share - self.budget)
        self._is_resuming = False
        applied = self._context.applied
        applied.resumed_count, applied.is_deferring = len(applied.completed), bool(self.deferred)

    def _take_turn(self, kind: Kind, name: bytes) -> None:
        wakeups = self.deferred.pop((kind, name))
        self.deferred_by_kind[kind] -= 1
        while wakeups:
            wakeup = wakeups[0]
            if not wakeup.waiters:
                wakeups.popleft()
            elif self.defers(kind, name):
                self.deferred[kind, name] = wakeups
                return
            else:
                waiter, payload = wakeup.waiters.popitem()
                del self.woken[waiter]
                self._context.deliver(waiter, wakeup.result_with(payload), wakeup.size_bytes)
        kind.resume(name)

    # Snapshots. Only the waiters count towards the size of the store.

    def snapshot_objects(self) -> list[SnapshotObject]:
        """Return a record for each deferred object, followed by a record for each of its wake-ups."""
        records: list[SnapshotObject] = []
        for kind, name in (key for keys in self._turns.values() for key in keys):
            records.append(_Record(kind.tag, name))
            records += [
                _Record(
                    kind.tag, name, each.snapshot_parts(), [one.encoded for one in reversed(each.waiters)]
                )
                for each in self.deferred[kind, name]
                if each.waiters
            ]
        return records

    def load(self, stored: Iterable[list[Any]]) -> None:
        """Load records from a snapshot. Sessions have already been loaded."""
        for tag, name, parts, encoded in stored:
            kind = self._context.kinds[tag]
            self._defer((kind, name))
            if encoded:
                waiters = [kind.decode_waiter(name, fields) for fields in encoded]
                for waiter in waiters:
                    self._context.add_session_wait(waiter)
                code, payload = parts["result"]
                self._add_wakeup(waiters, (code, payload), size_of(payload), parts.get("payloads", ()))
