"""Planted bugs in voting and leader election."""

from collections.abc import Iterator
from typing import Any

from raftcoord.raft.elections import Elections
from raftcoord.raft.interface import Role
from raftcoord.raft.leadership import Leadership
from raftcoord.raft.pysyncobj_adapter import RaftCore
from tests.simulation.broken.registry import patched, variant


@variant
def vote_twice() -> Iterator[None]:
    """A replica votes for every candidate in a term."""
    vote = RaftCore.handle_vote_request

    def broken(core: Any, candidate: str, request: Any) -> Any:
        if request["term"] == core.term:
            core._SyncObj__votedForNodeId = None
        return vote(core, candidate, request)

    with patched(RaftCore, handle_vote_request=broken):
        yield


@variant
def logs_not_compared_in_votes() -> Iterator[None]:
    """A replica votes for candidates whose logs are less up to date than its own."""
    on_request, grants = Elections._on_vote_request, Elections.grants_pre_vote
    newest = {"last_log_term": 2**60, "last_log_index": 2**60}

    def vote(self: Any, peer: str, envelope: Any, body: Any) -> None:
        on_request(self, peer, envelope, {**body, **newest})

    def pre_vote(self: Any, peer: str, term: int, last: tuple[int, int]) -> bool:
        return grants(self, peer, term, max(last, (self._journal.last_term, self._journal.last_index)))

    with patched(Elections, _on_vote_request=vote, grants_pre_vote=pre_vote):
        yield


@variant
def election_without_pre_vote() -> Iterator[None]:
    """A replica starts an election without winning the pre-vote."""
    may_campaign = Elections.may_campaign

    def broken(self: Any) -> bool:
        return may_campaign(self) or bool(self.is_active and self._pre_vote_term == self._core.term + 1)

    with patched(Elections, may_campaign=broken):
        yield


@variant
def late_votes_counted() -> Iterator[None]:
    """A candidate counts votes from an earlier term."""
    on_reply = Elections._on_vote_reply

    def broken(self: Any, peer: str, envelope: Any, body: Any) -> None:
        on_reply(self, peer, envelope, {**body, "term": self._core.term})

    with patched(Elections, _on_vote_reply=broken):
        yield


@variant
def own_vote_counted_twice() -> Iterator[None]:
    """A candidate starts with two votes."""
    become_candidate = RaftCore.become_candidate

    def broken(core: Any) -> Any:
        requests = become_candidate(core)
        if core.role is Role.CANDIDATE:
            core._SyncObj__votesCount += 1
            if 2 * core._SyncObj__votesCount > len(core.otherNodes) + 1:
                core._SyncObj__onBecomeLeader()
        return requests

    with patched(RaftCore, become_candidate=broken):
        yield


@variant
def serve_before_own_entry() -> Iterator[None]:
    """A new leader serves requests before it has applied an entry of its own term."""
    with patched(Leadership, has_applied_own_term=lambda leadership: True):
        yield


@variant
def cold_start_reuses_terms() -> Iterator[None]:
    """A restarted replica that has known no leader campaigns for the next term."""
    may_campaign = Elections.may_campaign

    def broken(self: Any) -> bool:
        self._terms_to_skip = 0
        return may_campaign(self)

    with patched(Elections, may_campaign=broken):
        yield


@variant
def failover_skips_terms() -> Iterator[None]:
    """A replica skips terms in every campaign, even if it has known a leader."""
    may_campaign = Elections.may_campaign

    def broken(self: Any) -> bool:
        self._terms_to_skip = 1000 if self._core.term else 0
        return may_campaign(self)

    with patched(Elections, may_campaign=broken):
        yield
