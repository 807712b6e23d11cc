"""What a replica does only while it leads: open proposals, reads, changes of the members, a transfer.

`engine.py` runs the turns, and asks this module for the leader's part of them. `replication.py` sends the
log, and `read_index.py` confirms reads.

Invariants:
  1. When a leadership ends, nothing of it remains: no proposal, read, request or transfer.
  2. Clients are served only after an entry of the leader's own term is applied.
  3. Leadership is transferred only to a follower that has applied the log, and until there is one, the leader
     serves clients. A follower that was just started may hold the whole log, and need seconds to apply it. As
     leader, it would let all clients wait for so long.
"""

from __future__ import annotations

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
TRANSFEREE_WAIT_S: Final = 5.0  # with followers that apply their log
_POLL_INTERVAL_S: Final = 0.05


class LeadershipTransfer:
    """One attempt. It ends when leadership is lost, when the target disconnects, or after a timeout.

    The leader waits until the target has the whole log, then asks it to take over. Meanwhile it adds no
    entries, so the wait takes one round trip.
    """

    def __init__(self, target: str) -> None:
        self.target = target
        self._timeout_now_sent = False
        self._done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    def __repr__(self) -> str:
        return f"<LeadershipTransfer target={self.target} asked={self._timeout_now_sent}>"

    async def wait(self) -> bool:
        """Return whether this replica has lost leadership in time."""
        logger.info("transfer_started target=%s", self.target)
        try:
            async with asyncio.timeout(TRANSFER_TIMEOUT_S):
                return await asyncio.shield(self._done)
        except TimeoutError:
            logger.warning("transfer_failed target=%s", self.target)
            return False

    def maybe_send_timeout_now(self, replication: Replication, journal: Journal) -> None:
        """Ask the target to take over as soon as it has the whole log."""
        if not self._timeout_now_sent and replication.match_index(self.target) == journal.last_index:
            self._timeout_now_sent = True
            replication.send_timeout_now(self.target)

    def end(self, *, succeeded: bool) -> None:
        """Leadership is lost, which is a success, or the target has disconnected."""
        if not self._done.done():
            self._done.set_result(succeeded)


class Leadership:
    """The leader's part in the turns of one replica, for one leadership after the other.

    Args:
        has_applied: whether a replica with this report has applied its log.

    Attributes:
        ready_term: the term of the leadership that was reported as ready; 0 if there is none.
        changes: those of the members.
        reads: those that wait for a round.
        transfer: that of the present leadership to another replica, while it is under way.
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
        self._core, self._journal, self._replication = core, journal, replication
        self._configuration, self.member_changes, self._applier = configuration, member_changes, applier
        self._reports, self._has_applied = reports, has_applied
        self.ready_term = 0
        self._ended_count = 0  # how many leaderships have
        self.reads = reads
        self.transfer: LeadershipTransfer | None = None

    def __repr__(self) -> str:
        return f"<Leadership ready_term={self.ready_term} {self.reads!r} {self.transfer!r}>"

    def has_applied_own_term(self) -> bool:
        """Whether this leader has applied the entry with which its term began."""
        return self._journal.term_at(self._journal.applied_index) == self._core.term

    def tick(self, events: TurnEvents) -> None:
        """As leader, report that it may serve (invariant 2), and the reads that may be answered now."""
        if not self.ready_term and self.has_applied_own_term():
            self.ready_term = events.ready_term = self._core.term
            logger.info("leader_ready term=%d", self._core.term)
        if self.reads.in_flight:
            events.reads = self.reads.take_passed()

    def replicate(self) -> bool:
        """As leader, send entries to the followers, and begin a round of reads.

        Return whether the next tick should come at once.
        """
        journal, reads, member_changes, replication = (
            self._journal,
            self.reads,
            self.member_changes,
            self._replication,
        )
        if self.transfer is not None:
            self.transfer.maybe_send_timeout_now(replication, journal)
        elif self.ready_term and not member_changes.is_idle and member_changes.propose_next_change():
            self._configuration.on_log_changed()
        if reads.queued:
            reads.start_round()
        replication.send()
        # Without a follower to wait for, the next tick commits.
        return replication.is_sole_voter and (
            bool(reads.in_flight) or journal.commit_index < journal.last_index
        )

    async def transfer_to(self, name: str | None) -> bool:
        """Let a voter take over, or the most up-to-date one; return whether that succeeded in time.

        Raises:
            ValueError: there is no other voter with this name.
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
            transfer.end(succeeded=False)  # for everyone who waits for the same one
            if self.transfer is transfer:
                self.transfer = None

    async def _choose_transferee(self, candidates: Collection[str]) -> str | None:
        """Return who of these can take over at once, as soon as there is one (invariant 3).

        None: that takes too long, or this replica does not lead any more.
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
        """Leadership is lost: so are all open proposals and reads. Return whether clients were served."""
        self._applier.proposed.clear()
        self.reads.take_all()
        self.member_changes.end_leadership()
        if self.transfer is not None:
            self.transfer.end(succeeded=True)
        self._ended_count += 1
        was_ready, self.ready_term = self.ready_term != 0, 0
        return was_ready
