"""Who counts at any moment, as the checks see it: from the entries that replicas add to their logs and cut
off.

Production code has its own idea of that (`members/membership_log.py`), which this does not use.

Invariants of what is checked:
  1. Committed members that follow each other differ by one voter at most.
  2. A leader logs a change only once it has committed an entry of its own term, and the change before.
  3. A replica counts exactly the voters of the newest entry in its log, or else of its snapshot.
  4. Whoever was told that it was removed was removed by a committed entry.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from raftcoord.members.membership import Membership
from raftcoord.testing.world.violation import Violation

MEMBERS: Final = 0x10  # the first byte of an entry about members

Voters = frozenset[str]


class VoterTracker:
    """The voters by the log of each replica.

    Args:
        replicas: how many began the cluster; `founders` are their names. Without names, members never
            change, and everybody counts.

    Attributes:
        has_changed: whether the voters have ever been others.
        removed: the ids of those who were removed, by committed entries.
        newest: the members of the last committed entry that has any.
    """

    def __init__(self, replicas: int, founders: Collection[str] = ()) -> None:
        self._replicas = replicas
        self._initial_voters: Voters = frozenset(founders)
        self._memberships: dict[tuple[int, int], Membership] = {}  # by index and term
        self._logs: dict[str, list[tuple[int, int]]] = {}
        self._bases: dict[str, Voters] = {}
        self._committed: list[tuple[int, Voters]] = []
        self._counted: dict[str, set[Voters]] = {}
        self.has_changed = False
        self.removed: set[str] = set()
        self.newest: Membership | None = None

    def __repr__(self) -> str:
        return f"<VoterTracker committed={self._committed[-3:]}>"

    def on_entry_added(self, name: str, index: int, term: int, command: bytes) -> None:
        """A replica added an entry."""
        if self._initial_voters and command and command[0] == MEMBERS:
            membership = self._memberships.setdefault((index, term), Membership.decode(command[1:]))
            self._logs.setdefault(name, []).append((index, term))
            self.has_changed = self.has_changed or frozenset(membership.voters) != self._initial_voters
            self._record_voters(name)

    def on_change_proposed(self, name: str, commit_index: int, is_own_term: bool) -> None:
        """A leader has just logged new members. Raises Violation.

        Args:
            is_own_term: whether the last entry that it has committed is of its own term.
        """
        *_, before, (index, _) = (0, 0), *self._logs[name]
        if before[0] > commit_index or not is_own_term:
            why = "is a new leader" if not is_own_term else f"has not committed those of entry {before[0]}"
            raise Violation("one change at a time", f"{name} logs members at {index}, and {why}")

    def on_truncated(self, name: str, first: int) -> None:
        """A replica removed its entries from an index on."""
        self._logs[name] = [position for position in self._logs.get(name, []) if position[0] < first]
        self._record_voters(name)

    def on_log_replaced(self, name: str, index: int) -> None:
        """A replica has nothing but a snapshot that ends at an index."""
        self._logs[name] = []
        known = [voters for at, voters in self._committed if at <= index]
        self._bases[name] = known[-1] if known else self._initial_voters
        self._record_voters(name)

    def on_committed(self, index: int, term: int) -> None:
        """An entry was committed. Raises Violation."""
        membership = self._memberships.get((index, term))
        if membership is None:
            return
        before = self._committed[-1][1] if self._committed else self._initial_voters
        voters = frozenset(membership.voters)
        if len(before ^ voters) > 1:
            text = f"entry {index} makes {sorted(voters)} the voters, who were {sorted(before)}"
            raise Violation("one change at a time", text)
        self._committed.append((index, voters))
        self.removed = {former.id for former in membership.removed}
        self.newest = membership

    def check_removal_notice(self, name: str, peer: str, commit_index: int) -> None:
        """A replica tells another one that it is removed. Raises Violation unless that is certain."""
        known = [
            self._memberships[position]
            for position in self._logs.get(name, [])
            if position[0] <= commit_index
        ]
        removed = {former.id for former in known[-1].removed} if known else set()
        if peer not in removed | self.removed:
            raise Violation(
                "told when it is certain", f"{name} tells {peer} of a removal that may not happen"
            )

    # Counting.

    def _current_voters(self, name: str) -> Voters:
        log = self._logs.get(name)
        if log:
            return frozenset(self._memberships[log[-1]].voters)
        return self._bases.get(name, self._initial_voters)

    def _record_voters(self, name: str) -> None:
        self._counted.setdefault(name, set()).add(self._current_voters(name))

    def check_counted(self, name: str, counted: Voters) -> None:
        """Compare whom a replica counts with its log. Raises Violation."""
        if not counted and name not in self._initial_voters and not self._logs.get(name):
            return  # it has just come, and has heard of no members yet
        if self.has_changed and counted != self._current_voters(name):
            text = f"{name} counts {sorted(counted)}; by its log, the voters are {sorted(self._current_voters(name))}"
            raise Violation("members count by the log", text)

    def mark_checked(self, name: str) -> None:
        """All that a replica has counted so far was checked."""
        if self.has_changed:
            self._counted[name] = {self._current_voters(name)}

    def has_majority(self, holders: Collection[str], *names: str) -> bool:
        """Whether these are a majority by the log of a replica, now or at any time since it was looked at."""
        if not self._initial_voters:
            return 2 * len(holders) > self._replicas
        counted: Iterable[Voters] = {
            voters for name in names for voters in (*self._counted.get(name, ()), self._current_voters(name))
        }
        return any(2 * len(voters & set(holders)) > len(voters) for voters in counted)
