"""Leadership transfer, and the other leader-only state: pending proposals, reads and membership changes.

`engine.py` calls this module for the leader's part of each turn. `replication.py` sends the log, and
`read_index.py` confirms reads. `Leadership.transfer_to` starts a leader transfer (`raftcoord member lead`;
MoveLeader in etcd), which ends with a TimeoutNow message to the new leader.

Invariants:
  1. No proposal, read, membership request or transfer outlives the leadership in which it started.
  2. The leader serves clients only after it has applied an entry of its own term. It is then *ready*.
  3. Leadership is transferred only to a follower that has applied its log, and the leader keeps serving until
     there is one. A freshly restarted follower may hold the whole log yet need seconds to apply it, which
     would stall every client.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from typing import Final

from raftcoord.raft.applier import Applier
from raftcoord.raft.configuration import Configuration
from raftcoord.raft.interface import TurnEvents
from raftcoord.raft.member_changes import MemberChanges
from raftcoord.raft.pysyncobj_adapter import RaftCore
from raftcoord.raft.read_index import LeaderReadRounds
from raftcoord.raft.replication import Replication
from raftcoord.raft.reports import RawReports
from raftcoord.storage.journal.journal import Journal

logger = logging.getLogger(__name__)

TRANSFER_TIMEOUT_S: Final = 2.0
TRANSFEREE_WAIT_S: Final = 5.0  # how long to wait for a follower to apply its log
_POLL_INTERVAL_S: Final = 0.05


class LeadershipTransfer:
    """One leadership transfer attempt (thesis, 3.10).

    The leader sends TimeoutNow once the target has the whole log. It accepts no proposals meanwhile, so that
    takes one round trip. The attempt ends when leadership is lost, the target disconnects, or it times out.
    """

    def __init__(self, target: str) -> None:
        self.target = target
        self._timeout_now_sent = False
        self._done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def __repr__(self) -> str:
        return f"<LeadershipTransfer target={self.target} timeout_now_sent={self._timeout_now_sent}>"

    async def wait(self) -> bool:
        """Return whether this replica lost leadership within `TRANSFER_TIMEOUT_S`."""
        logger.info("transfer_started target=%s", self.target)
        try:
            async with asyncio.timeout(TRANSFER_TIMEOUT_S):
                return await asyncio.shield(self._done)
        except TimeoutError:
            if self._done.done():  # the attempt ended in the same loop iteration as the timeout
                return self._done.result()
            logger.warning("transfer_failed target=%s", self.target)
            return False

    def maybe_send_timeout_now(self, replication: Replication, journal: Journal) -> None:
        """Send TimeoutNow, once, as soon as the target has the whole log."""
        # A target with a shorter log could lose the election after deposing us, leaving no leader.
        if not self._timeout_now_sent and replication.match_index(self.target) == journal.last_index:
            self._timeout_now_sent = True
            replication.send_timeout_now(self.target)

    def end(self, *, succeeded: bool) -> None:
        """Resolve the attempt, unless it is already resolved. Losing leadership counts as success."""
        if not self._done.done():
            self._done.set_result(succeeded)


class Leadership:
    """The leader's work in each turn. One instance serves all of a replica's terms as leader.

    Args:
        has_applied: tells from a replica's report whether it has applied its log.

    Attributes:
        ready_term: the term in which this replica is a ready leader, or 0.
        member_changes: pending membership changes; at most one is uncommitted.
        reads: ReadIndex requests that wait for a quorum to acknowledge a heartbeat.
        transfer: the leadership transfer in progress, or None. Proposals are refused meanwhile.
    """

    def __init__(
        self,
        core: RaftCore,
        journal: Journal,
        replication: Replication,
        configuration: Configuration,
        member_changes: MemberChanges,
        reads: LeaderReadRounds,
        applier: Applier,
        reports: RawReports,
        has_applied: Callable[[bytes], bool],
    ) -> None:
        self._core = core
        self._journal = journal
        self._replication = replication
        self._configuration = configuration
        self.member_changes = member_changes
        self._applier = applier
        self._reports, self._has_applied = reports, has_applied
        self.ready_term = 0
        self._ended_count = 0  # lets a coroutine detect that leadership ended during an await
        self.reads = reads
        self.transfer: LeadershipTransfer | None = None

    def __repr__(self) -> str:
        return f"<Leadership ready_term={self.ready_term} {self.reads!r} {self.transfer!r}>"

    def has_applied_own_term(self) -> bool:
        """Whether the leader has applied the no-op entry that starts its term."""
        return self._journal.term_at(self._journal.applied_index) == self._core.term

    def tick(self, events: TurnEvents) -> None:
        """Add to `events` that the leader became ready (invariant 2), and any confirmed reads."""
        # A new leader holds every committed entry, but its commit index may lag its predecessor's. A read
        # served before the no-op is applied could miss an acknowledged write (Raft, 8).
        if not self.ready_term and self.has_applied_own_term():
            self.ready_term = events.ready_term = self._core.term
            logger.info("leader_ready term=%d", self._core.term)
        if self.reads.in_flight:
            events.reads = self.reads.take_passed()

    def replicate(self) -> bool:
        """Advance a transfer or membership change, start a read round, and send appends.

        Returns True if another tick is needed immediately.
        """
        if self.transfer is not None:
            self.transfer.maybe_send_timeout_now(self._replication, self._journal)
        # No membership change before an entry of this term is committed (`member_changes.py`, invariant 2).
        # Otherwise, with voters r1 to r4: r1 logs "add r5" and reaches only r5; r2 is elected and commits
        # "remove r1" with r3; r1 is elected by r4 and r5 and overwrites that commit.
        elif (
            not self.member_changes.is_idle and self.ready_term and self.member_changes.propose_next_change()
        ):
            self._configuration.on_log_changed()
        if self.reads.queued:
            self.reads.start_round()
        self._replication.send()
        # A sole voter gets no acknowledgement that would trigger the tick that commits.
        return self._replication.is_sole_voter and (
            bool(self.reads.in_flight) or self._journal.commit_index < self._journal.last_index
        )

    async def transfer_to(self, name: str | None) -> bool:
        """Transfer leadership to `name`, or to the nearest up-to-date voter. Return whether it succeeded.

        Raises:
            ValueError: no other voter has that name.
        """
        candidates = self._configuration.other_voters(name)
        if not candidates:
            return False
        ended = self._ended_count
        target = await self._choose_transferee(candidates)
        if target is None:
            return self._ended_count != ended
        transfer = self.transfer = self.transfer or LeadershipTransfer(target)
        try:
            return await transfer.wait()
        finally:
            transfer.end(succeeded=False)  # releases concurrent callers that share this attempt
            if self.transfer is transfer:
                self.transfer = None

    async def _choose_transferee(self, candidates: Collection[str]) -> str | None:
        """Wait for a candidate that has applied its log, and return its id (invariant 3).

        Returns None after `TRANSFEREE_WAIT_S`, or if leadership is lost meanwhile.
        """
        ended, reports = self._ended_count, self._reports.received
        for _ in range(round(TRANSFEREE_WAIT_S / _POLL_INTERVAL_S)):
            if self._ended_count != ended:
                return None
            eligible = [each for each in candidates if self._has_applied(reports.get(each, b""))]
            if (chosen := self._replication.most_up_to_date(eligible)) is not None:
                return chosen
            await asyncio.sleep(_POLL_INTERVAL_S)
        logger.warning("transfer_failed reason=%s", "no follower has applied its log")
        return None

    def end(self) -> bool:
        """Drop all leader state (invariant 1). Return whether the leader had been ready."""
        self._applier.proposed.clear()
        # A read left pending could be confirmed in a later term of ours, with a read index that misses the
        # writes of the leader in between.
        self.reads.take_all()
        self.member_changes.end_leadership()
        if self.transfer is not None:
            self.transfer.end(succeeded=True)
        self._ended_count += 1
        was_ready, self.ready_term = self.ready_term != 0, 0
        return was_ready
