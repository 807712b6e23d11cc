"""Runs: how a queue stores the claims that one request was granted together.

A run keeps its items as they were queued, so a job that is only acknowledged never gets a record of its own.

Invariants:
  1. Runs are not replicated state. Snapshots, sizes and results depend only on their claims, so a replica
     that has loaded a snapshot, and has one run per claim, behaves like any other.
  2. A run lets go of the item of a claim that has ended, so one long job does not keep a whole batch alive.
"""

from collections.abc import Sequence
from operator import countOf
from typing import Final

from msgspec import Struct

from raftcoord.machine.sizes import SLOT_BYTES
from raftcoord.objects.queue.replica.items import (
    TRACKED_BYTES,
    BareItem,
    Claim,
    ItemRecord,
    TrackedItem,
    claim_bytes,
    stored_bytes,
)

_new_tuple: Final = tuple.__new__  # a named tuple's constructor is written in Python


class Run(Struct, eq=False):
    """Claims on items of one queue, with consecutive fencing tokens and the same deadline.

    Attributes:
        fence: the fencing token of the first claim.
        number: the first claim's `Claim.number`. All but the last claim follow it.
        last_number: the last claim's. Taking the last ready item may admit parked items, which draw theirs
            before it.
        items: their delivery counts do not include this delivery.
        places: each claim's `Claim.place`, or the first position if the items were consecutive. None before
            cluster version 3.
        claim_bytes: the size of each claim and its fencing token, without the item.
        is_plain: whether the items are known to be bare values.
    """

    session: int
    sequence: int
    fence: int
    number: int
    last_number: int
    items: list[BareItem]
    places: list[tuple[int, int, int]] | int | None
    deadline_ms: int
    claim_bytes: int
    is_plain: bool = False

    @classmethod
    def of(cls, fence: int, claim: Claim) -> Run:
        """Return a run of one claim."""
        content, number = claim.content, claim.number
        item = _new_tuple(type(content), (content[0], content[1] - 1, *content[2:]))
        places = None if claim.place is None else [claim.place]
        call, size_bytes = (claim.session, claim.sequence), claim_bytes(places, claim.deadline_ms)
        return cls(*call, fence, number, number, [item], places, claim.deadline_ms, size_bytes)

    def claim(self, fence: int) -> Claim:
        """Return a copy of one of the claims."""
        offset, places = fence - self.fence, self.places
        content: ItemRecord
        if isinstance(item := self.items[offset], bytes):
            content = _new_tuple(TrackedItem, (item, 1, None))
        else:
            content = _new_tuple(type(item), (item[0], item[1] + 1, *item[2:]))
        place = (places + offset, 0, 0) if isinstance(places, int) else places[offset] if places else None
        number = self.last_number if offset == len(self.items) - 1 else self.number + offset
        return Claim(self.session, self.sequence, number, content, place, self.deadline_ms)

    def remove(self, fences: list[int]) -> list[BareItem]:
        """Remove these claims, and return their items (invariant 2)."""
        if len(items := self.items) == 1:  # the run ends with its only claim
            return items
        start, count = fences[0] - self.fence, len(fences)
        if count == 1 or fences == list(range(fences[0], fences[0] + count)):
            removed = items[start : start + count]
            items[start : start + count] = [b""] * count
            return removed
        removed = []
        for fence in fences:
            removed.append(items[fence - self.fence])
            items[fence - self.fence] = b""
        return removed

    def added_bytes(self, items: Sequence[BareItem]) -> int:
        """Return how many more bytes the claims of these items count than the items did in the queue."""
        plain = len(items) if self.is_plain else countOf(map(type, items), bytes)
        return len(items) * (self.claim_bytes - SLOT_BYTES) + plain * TRACKED_BYTES

    def stored_bytes(self, items: Sequence[BareItem]) -> int:
        """Return the sum of `Claim.stored_bytes` for the claims of these items."""
        if self.is_plain:
            return sum(map(len, items), len(items) * (self.claim_bytes + TRACKED_BYTES))
        return stored_bytes(items) + self.added_bytes(items)
