"""The open `RWLock.read` blocks of each task and thread, and the grants that nested blocks share.

A waiting writer keeps new readers out, and waits for the open read blocks. A block inside one of those would
therefore deadlock, so it borrows the outer block's grant. The cluster knows nothing of this.

Invariants:
  1. A grant is shared only among the blocks of one task or thread, and one client.
  2. Only a block with its own grant lends it, and only until that block ends. Otherwise a pooled thread that
     enters the blocks of overlapping requests could pass one grant on indefinitely, and starve the writer.
  3. Blocks may end in any order. A shared grant is released once all have ended and flushed their fenced
     writes. Only that last block contacts the cluster when it ends, as with the levels of an `RLock`.
  4. The index keeps nothing alive, so a block that never ends is freed with its client.
"""

import itertools
from typing import Final
from weakref import WeakValueDictionary

from msgspec import Struct, field

from raftcoord.client.grants.hold import Hold
from raftcoord.client.lease_handle import LeaseHandle
from raftcoord.client.process.call_owner import Owner, current_owner


class _Lenders(dict[Hold, LeaseHandle]):
    """One owner's open blocks on one lock that have their own grant, oldest first."""


class Share(Struct, eq=False):
    """The `Hold.detail` of an `RWLock`.

    Attributes:
        number: orders the holds. Their fencing tokens cannot, because a shared grant has only one.
        users: the numbers of the holds that still need this grant, in one set that all of them refer to.
            Empty if the grant was never shared.
        lenders: the index entry that lists this hold, which this reference keeps alive (invariant 4).
    """

    number: int = field(default_factory=itertools.count(1).__next__)
    users: set[int] = set()
    is_borrowed: bool = False
    lenders: _Lenders | None = None

    def lend(self) -> Share:
        """Return a further share of the same grant."""
        borrowed = Share(users=self.users, is_borrowed=True)
        self.users.update((self.number, borrowed.number))
        return borrowed

    def leave(self) -> bool:
        """Give up a share of a shared grant, and return whether it was the last one."""
        self.users.discard(self.number)
        return not self.users


# The ids in a key cannot be reused while its entry lists a block, which refers to both objects.
_index: Final[WeakValueDictionary[tuple[int, int, bytes], _Lenders]] = WeakValueDictionary()
_NONE: Final = _Lenders()


def _index_key(handle: LeaseHandle, owner: Owner) -> tuple[int, int, bytes]:
    return id(owner), id(handle._client), handle._key


def add_lender(handle: LeaseHandle, hold: Hold) -> None:
    """Offer the grant of a read block that has just started to the blocks inside it."""
    if not hold.detail.is_borrowed:  # invariant 2
        hold.detail.lenders = lenders = _index.setdefault(_index_key(handle, hold.owner), _Lenders())
        lenders[hold] = handle


def remove_lender(hold: Hold) -> None:
    """Stop offering the grant of `hold`, if it was offered."""
    lenders, hold.detail.lenders = hold.detail.lenders, None
    if lenders is not None:
        del lenders[hold]


def find_lender(handle: LeaseHandle) -> Hold | None:
    """Return the hold of an open read block whose live grant the caller may borrow, or None."""
    for hold, lender in tuple(_index.get(_index_key(handle, current_owner()), _NONE).items()):
        if hold in lender._holdings and hold.is_alive() and not hold.has_outlived_job():
            return hold
    return None
