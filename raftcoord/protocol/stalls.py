"""The definition of a stalled lock or semaphore, shared by the client's log, the console and the metrics.

Invariants:
  1. A lock or semaphore is stalled if it has a holder and a waiter, its newest grant is at least
     `STALLED_AFTER_S` old, and it is not an election.
  2. The age of a wait never counts: it is high on a busy lock that changes hands, and low in a retry loop.
  3. The rule is only for reports. No replicated result depends on it, so it needs no cluster version.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

STALLED_AFTER_S: Final = 30.0


class Contention(NamedTuple):
    """The holders and waiters of one lock or semaphore.

    Attributes:
        holders: its holders, in any form that compares equal for the same session.
        waiting: the number of waiting calls.
        granted_ago_s: the age of its newest grant, or None if that is unknown.
        variable_owners: for a lock, the owner of the ephemeral variable with the same name, in the same form
            as `holders`. Empty if there is no such variable, and for a semaphore.
    """

    holders: Sequence[object]
    waiting: int
    granted_ago_s: float | None
    variable_owners: Sequence[object] = ()

    @property
    def is_election(self) -> bool:
        """Whether this is an `Election`, which is stored as a lock and its holder's ephemeral variable."""
        return bool(self.holders) and list(self.holders) == list(self.variable_owners)

    @property
    def blocking_s(self) -> float:
        """The age of the newest grant if calls wait behind it; otherwise 0. Always 0 for an election."""
        if not (self.holders and self.waiting) or self.is_election:
            return 0.0
        return self.granted_ago_s or 0.0

    @property
    def is_stalled(self) -> bool:
        """Whether the object is stalled (invariant 1)."""
        return self.blocking_s >= STALLED_AFTER_S
