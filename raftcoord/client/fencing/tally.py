"""A running summary of a context's received claims, so that no step of a batch has to visit all of them.

Invariants:
  1. A tally's ranges are the tokens of exactly the claims in `Fencing.received` beside it.
  2. A tally is current while `changed` is empty: all of those claims are `HELD`. Otherwise it is not used.
  3. A write may need only some of those claims. If the cluster refuses a token, the claims are examined one
     by one, so a tally never decides that a write has failed.
"""

from typing import Self

from msgspec import Struct
from msgspec.structs import replace

from raftcoord.client.fencing.context import Fences
from raftcoord.client.fencing.fence import HELD, Fence
from raftcoord.protocol.fenced import TokenRange, ranges_of


class Tally(Struct, frozen=True, eq=False):
    """The summary of several claims of one session. Each change returns a copy, as contexts share it."""

    session: object
    queue: bytes | None  # None if the claims are from several queues
    ranges: tuple[TokenRange, ...]
    changed: set[int]  # the tokens of claims whose stage has changed; shared with all copies

    @classmethod
    def of(cls, fences: Fences) -> Self | None:
        """Summarize claims. Return None unless they are all held in one session."""
        session = fences[0].hold.session
        if any(fence.stage is not HELD or fence.hold.session is not session for fence in fences):
            return None
        holds = [fence.hold for fence in fences]
        queue = holds[0].key if all(hold.key == holds[0].key for hold in holds) else None
        tally = cls(session, queue, ranges_of([hold.fence for hold in holds]), set())
        for fence in fences:
            tally._watch(fence)
        return tally

    def _watch(self, fence: Fence) -> None:
        earlier, fence.changed = fence.changed, self.changed
        if earlier is not None and earlier is not self.changed:  # a claim reports to one tally only
            earlier.add(fence.hold.fence)
        if fence.stage is not HELD:  # read last, because another thread may be ending the claim
            self.changed.add(fence.hold.fence)

    def has(self, fence: Fence) -> bool:
        return fence.changed is self.changed

    def plus(self, fence: Fence) -> Self | None:
        """Add a claim. Return None if it belongs to another session."""
        if (hold := fence.hold).session is not self.session:
            return None
        self._watch(fence)
        ranges, added = self.ranges, TokenRange(hold.fence, 1)
        if ranges and (last := ranges[-1]).first + last.count == hold.fence:
            ranges, added = ranges[:-1], TokenRange(last.first, last.count + 1)
        return replace(self, queue=self.queue if self.queue == hold.key else None, ranges=(*ranges, added))

    def minus(self, fence: Fence) -> Self | None:
        """Remove a claim. Return None if another tally has taken it over."""
        if not self.has(fence):
            return None
        fence.changed, token = None, fence.hold.fence
        self.changed.discard(token)
        for index, found in enumerate(self.ranges):
            if 0 <= (before := token - found.first) < found.count:
                parts = TokenRange(found.first, before), TokenRange(token + 1, found.count - before - 1)
                kept = [part for part in parts if part.count]
                return replace(self, ranges=(*self.ranges[:index], *kept, *self.ranges[index + 1 :]))
        return None
