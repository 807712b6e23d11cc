"""Checks membership changes, by deriving each replica's voters from its log appends and truncations.

This is deliberately independent of the production code in `members/membership_log.py`.

Checked invariants:
  1. Consecutive committed configurations differ by at most one voter (thesis, 4.1).
  2. A leader appends a change only after committing the previous change and an entry of its own term.
  3. A replica counts exactly the voters of the latest configuration in its log, or else in its snapshot.
  4. A replica is told of its removal only after the removal is committed.
"""

from collections.abc import Collection, Iterable
from typing import Final

from raftcoord.members.membership import Member, Membership
from raftcoord.testing.world.violation import Violation

MEMBERS: Final = 0x10  # the first byte of a configuration entry

Voters = frozenset[str]


class VoterTracker:
    """Tracks the set of voters according to each replica's log.

    Args:
        replicas: the initial cluster size.
        founders: the names of the initial members. If empty, membership is fixed and every replica votes.

    Attributes:
        has_changed: whether any log has had a voter set other than the initial one.
        removed: the ids of the members whose removal is committed.
        newest: the latest committed configuration, or None if no configuration entry is committed.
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
        """Record an appended entry, if it is a configuration."""
        if self._initial_voters and command and command[0] == MEMBERS:
            membership = self._memberships.setdefault((index, term), Membership.decode(command[1:]))
            self._logs.setdefault(name, []).append((index, term))
            self.has_changed = self.has_changed or frozenset(membership.voters) != self._initial_voters
            self._record_voters(name)

    def on_change_proposed(self, name: str, commit_index: int, is_own_term: bool) -> None:
        """Check the configuration entry that a leader has just appended (invariant 2).

        Args:
            is_own_term: whether the leader's last committed entry is from its own term.
        """
        *_, before, (index, _) = (0, 0), *self._logs[name]
        if before[0] > commit_index or not is_own_term:
            why = "an entry of its own term" if not is_own_term else f"the change at {before[0]}"
            raise Violation(
                "one change at a time",
                f"{name} appends a membership change at {index} before committing {why}",
            )

    def on_truncated(self, name: str, first: int) -> None:
        """Record that a replica truncated its log from index `first`."""
        self._logs[name] = [position for position in self._logs.get(name, []) if position[0] < first]
        self._record_voters(name)

    def on_log_replaced(self, name: str, index: int) -> None:
        """Record that a replica replaced its log with a snapshot at `index`."""
        self._logs[name] = []
        known = [voters for at, voters in self._committed if at <= index]
        self._bases[name] = known[-1] if known else self._initial_voters
        self._record_voters(name)

    def on_committed(self, index: int, term: int) -> None:
        """Check and record a committed entry, if it is a configuration (invariant 1)."""
        membership = self._memberships.get((index, term))
        if membership is None:
            return
        before = self.committed_voters
        voters = frozenset(membership.voters)
        if len(before ^ voters) > 1:
            text = f"entry {index} changes the voters from {sorted(before)} to {sorted(voters)}"
            raise Violation("one change at a time", text)
        self._committed.append((index, voters))
        self.removed = {former.id for former in membership.removed}
        self.newest = membership

    def check_removal_notice(self, name: str, peer: str, commit_index: int) -> None:
        """Check that a removal is committed before `peer` is told about it (invariant 4)."""
        known = [
            self._memberships[position]
            for position in self._logs.get(name, [])
            if position[0] <= commit_index
        ]
        removed = {former.id for former in known[-1].removed} if known else set()
        if peer not in removed | self.removed:
            raise Violation(
                "removal notice after commit", f"{name} notifies {peer} of a removal that is not committed"
            )

    def records_of(self, name: str) -> list[Member]:
        """Return what any configuration entry, committed or not, says about a member."""
        return [member for each in self._memberships.values() if (member := each.find(name)) is not None]

    # Quorums.

    @property
    def committed_voters(self) -> Voters:
        """The voters of the latest committed configuration."""
        return self._committed[-1][1] if self._committed else self._initial_voters

    def voter_sets(self, names: Iterable[str]) -> set[Voters]:
        """Return the committed voters, and the voters according to the logs of these replicas."""
        return {self.committed_voters, *map(self._current_voters, names)}

    def _current_voters(self, name: str) -> Voters:
        log = self._logs.get(name)
        if log:
            return frozenset(self._memberships[log[-1]].voters)
        return self._bases.get(name, self._initial_voters)

    def _record_voters(self, name: str) -> None:
        self._counted.setdefault(name, set()).add(self._current_voters(name))

    def check_counted(self, name: str, counted: Voters) -> None:
        """Check that the voters that a replica counts match its log (invariant 3)."""
        if not counted and name not in self._initial_voters and not self._logs.get(name):
            return  # a new member that has not received a configuration yet
        if self.has_changed and counted != self._current_voters(name):
            text = (
                f"{name} counts the voters {sorted(counted)}, but its log has "
                f"{sorted(self._current_voters(name))}"
            )
            raise Violation("voters follow the log", text)

    def mark_checked(self, name: str) -> None:
        """Forget a replica's earlier voter sets, now that its actions under them have been checked."""
        if self.has_changed:
            self._counted[name] = {self._current_voters(name)}

    def has_majority(self, holders: Collection[str], *names: str) -> bool:
        """Whether `holders` are a quorum in any configuration that `names` had since their last check."""
        if not self._initial_voters:
            return 2 * len(holders) > self._replicas
        counted: Iterable[Voters] = {
            voters for name in names for voters in (*self._counted.get(name, ()), self._current_voters(name))
        }
        return any(2 * len(voters & set(holders)) > len(voters) for voters in counted)
