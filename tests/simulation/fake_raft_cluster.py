"""Fake replicas that consist only of the events reported to the Raft checkers."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import pytest

from raftcoord.testing.raft_checks.safety import Entry, RaftChecks
from raftcoord.testing.world.violation import Violation


@dataclass
class View:
    """A `ReplicaView` whose fields the test sets."""

    name: str
    incarnation: int = 1
    is_leader: bool = False
    is_ready_leader: bool = False
    vote: str | None = None
    applied_index: int = 0
    counted: dict[str, int] = field(default_factory=dict)
    term: int = 1
    commit_index: int = 0
    snapshot_index: int = 0
    snapshot_term: int = 0
    entries: list[Entry] = field(default_factory=list)

    @property
    def first_index(self) -> int:
        return self.entries[0][1]

    @property
    def last_index(self) -> int:
        return self.entries[-1][1]

    def entry(self, index: int) -> Entry:
        return self.entries[index - self.first_index]

    def match_indexes(self) -> dict[str, int]:
        return self.counted


class Cluster:
    """Replicas "a", "b" and "c" with one entry each, and the checker that observes them."""

    def __init__(self) -> None:
        self.checks = RaftChecks(3)
        self.views = {name: View(name, entries=[(b"", 1, 0)]) for name in "abc"}
        for view in self.views.values():
            view.term = 0
            self.checks.on_recovered(view, 0, None)
            view.term = 1

    def write(self, names: str, *entries: tuple[int, int], sync: bool = True, command: bytes = b"") -> None:
        """Append (index, term) entries on the given replicas."""
        for name in names:
            view, durable = self.views[name], self.checks.durable[name]
            for index, term in entries:
                entry = (command or b"%d of %d" % (index, term), index, term)
                self.checks.on_entry_added(name, entry, view.entries[-1][2])
                view.entries.append(entry)
                durable.pending.append(("add", (index, term)))
            if sync:
                durable.on_synced()

    def truncate(self, name: str, index: int, *, sync: bool = True) -> None:
        """Truncate a replica's log from an index."""
        view, durable = self.views[name], self.checks.durable[name]
        view.entries = [entry for entry in view.entries if entry[1] < index]
        durable.pending.append(("truncate", index))
        if sync:
            durable.on_synced()

    def vote(self, name: str, term: int, choice: str | None, *, sync: bool = True) -> None:
        """Store a replica's hard state."""
        self.views[name].term = term
        self.checks.durable[name].pending.append(("vote", (term, choice)))
        if sync:
            self.checks.durable[name].on_synced()

    def observe(self, name: str, **now: Any) -> None:
        """Update a replica's view and run the checks on it."""
        for what, value in now.items():
            setattr(self.views[name], what, value)
        self.checks.check_replica(self.views[name])

    def lead(self, name: str, term: int, voters: str = "abc") -> None:
        """Make a replica the leader of a term. `voters` voted for it, and the rest for another candidate."""
        for voter in voters:
            self.checks._votes.setdefault((voter, term), name)
        self.observe(name, is_leader=True, term=term)

    def send(self, name: str, kind: str, peer: str = "b", **body: Any) -> None:
        """Send a message from a replica."""
        view = self.views[name]
        envelope = {"term": view.term, "number": 1, "echo": None, "body": {"type": kind, **body}}
        self.checks.on_send(view, peer, envelope)

    def restart(self, name: str, entries: list[Entry] | None = None, **now: Any) -> None:
        """Restart a replica with its durable state, or with the given state."""
        view, durable = self.views[name], self.checks.durable[name]
        term, vote = now.pop("term", durable.term), now.pop("vote", durable.vote)
        kept = [e for e in view.entries if durable.terms.get(e[1]) == e[2]]
        self.views[name] = View(
            name,
            view.incarnation + 1,
            term=term,
            vote=vote,
            entries=kept if entries is None else entries,
            **now,
        )
        self.checks.on_recovered(self.views[name], term, vote)


def rejects(invariant: str, function: Callable[..., object], *arguments: Any, **named: Any) -> None:
    with pytest.raises(Violation) as caught:
        function(*arguments, **named)
    assert caught.value.invariant == invariant, caught.value
