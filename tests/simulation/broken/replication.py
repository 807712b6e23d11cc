"""Broken variants: what a follower takes in and answers, what a leader makes of it, and what is applied."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from broken.deep_backtrack import cautious_leader
from broken.registry import patched, variant
from raftcoord.raft import applier, follower, replication
from raftcoord.raft.applier import Applier
from raftcoord.raft.engine import RaftEngine
from raftcoord.raft.follower import Follower, append_entries
from raftcoord.raft.leadership import Leadership
from raftcoord.raft.replication import Replication


@variant
def truncate_on_match() -> Iterator[None]:
    """A follower cuts its log behind the previous entry of every append, also when what follows matches."""

    def broken(journal: Any, leader: str, body: Any) -> Any:
        first, last, previous = journal.first_index, journal.last_index, body["prevLogIdx"]
        if first <= previous <= last and journal.term_at(previous) == body["prevLogTerm"]:
            journal.truncate(previous + 1 - first)
            for entry in body["entries"]:
                journal.add(*entry)
        return append_entries(journal, leader, body)

    with cautious_leader(), patched(follower, append_entries=broken):
        yield


@variant
def previous_entry_not_compared() -> Iterator[None]:
    """A follower takes entries behind a previous one of another term."""

    def broken(journal: Any, leader: str, body: Any) -> Any:
        if journal.first_index <= body["prevLogIdx"] <= journal.last_index:
            body = {**body, "prevLogTerm": journal.term_at(body["prevLogIdx"])}
        return append_entries(journal, leader, body)

    with patched(follower, append_entries=broken):
        yield


@variant
def success_beyond_verified() -> Iterator[None]:
    """A follower answers that its whole log matches, of which only a part was compared."""

    def broken(journal: Any, leader: str, body: Any) -> Any:
        reply = append_entries(journal, leader, body)
        return {**reply, "next_node_idx": journal.last_index + 1} if reply["success"] else reply

    with cautious_leader(), patched(follower, append_entries=broken):
        yield


@variant
def commit_past_match() -> Iterator[None]:
    """A follower commits as far as the leader did, also where its own log was not compared."""

    def broken(journal: Any, leader: str, body: Any) -> Any:
        reply = append_entries(journal, leader, body)
        if reply["success"]:
            journal.commit_index = max(journal.commit_index, min(body["commit_index"], journal.last_index))
        return reply

    with cautious_leader(), patched(follower, append_entries=broken):
        yield


@variant
def term_check_skipped() -> Iterator[None]:
    """A follower takes the appends of a leader of an earlier term as if they were of its own."""
    on_append = Follower._on_append

    def broken(self: Any, peer: str, envelope: Any, body: Any) -> None:
        on_append(self, peer, envelope, {**body, "term": max(body["term"], self._core.term)})

    with patched(Follower, _on_append=broken):
        yield


@variant
def refusals_counted() -> Iterator[None]:
    """A leader takes a follower's refusal for the confirmation of all before the named entry."""
    on_reply = Replication.on_append_reply

    def broken(self: Any, peer: str, number: int, body: Any) -> None:
        on_reply(self, peer, number, {**body, "success": True})

    with patched(Replication, on_append_reply=broken):
        yield


def _matches(self: Any) -> list[int]:
    """How far everybody's log matches, the leader's own first, in falling order."""
    return sorted([self._journal.last_index, *map(self.match_index, self._voters)], reverse=True)


@variant
def commit_earlier_term_by_counting() -> Iterator[None]:
    """A leader commits entries of earlier terms because a majority holds them; one entry to an append."""

    def broken(self: Any) -> None:
        matches = _matches(self)
        self._journal.commit_index = max(self._journal.commit_index, matches[len(matches) // 2])

    with patched(Replication, advance_commit_index=broken), patched(replication, APPEND_BYTES=1):
        yield


@variant
def commit_by_half() -> Iterator[None]:
    """A leader commits what one replica less than a majority holds."""
    commit = Replication.advance_commit_index

    def broken(self: Any) -> None:
        journal, matches = self._journal, _matches(self)
        if len(matches) > 1:
            index = matches[len(matches) // 2 - 1]
            if index > journal.commit_index and journal.term_at(index) == self._core.term:
                journal.commit_index = index
        commit(self)

    with patched(Replication, advance_commit_index=broken):
        yield


@variant
def applied_twice_at_slice_end() -> Iterator[None]:
    """Where a slice of applying ends, the next one begins with the same entry; slices are of one entry."""
    apply_slice = Applier.apply_slice

    def broken(self: Any) -> list[tuple[Any, Any]]:
        journal, before = self._journal, self._journal.applied_index
        results = apply_slice(self)
        applied = journal.applied_index
        if before < applied < journal.commit_index and applied > self.__dict__.get("ended_at", 0):
            self.ended_at = applied
            journal.applied_index = applied - 1
        return results

    with patched(Applier, apply_slice=broken), patched(applier, SLICE_S=-1.0):
        yield


@variant
def outcome_by_index_only() -> Iterator[None]:
    """A leader that lost the lead takes whatever is applied at an index for its proposal, and serves on."""

    propose = RaftEngine.propose

    class AnyTerm:
        def __eq__(self, other: object) -> bool:
            return True

    def broken(engine: Any, parts: Any, token: object) -> bool:
        taken = propose(engine, parts, token)
        if taken:
            engine._applier.proposed[engine._journal.last_index] = AnyTerm(), token
        return taken

    def end(leadership: Any) -> bool:
        leadership.reads.take_all()
        leadership.ready_term = 0
        return False

    with patched(RaftEngine, propose=broken), patched(Leadership, end=end):
        yield
