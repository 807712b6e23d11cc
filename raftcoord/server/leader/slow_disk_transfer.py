"""Lets another replica lead if the disk of the leader is far slower than that one's.

Every write waits for the leader's disk, but only for the faster ones of the others. Elections notice a leader
whose disk takes longer than `election_timeout_ms`, and none that just makes all writes slow.

Invariants:
  1. The leadership goes only to a voter that has all committed entries, has applied its log, has room on its
     disk, and has a disk at least four times as fast. So it does not come back for the same reason before the
     two disks have changed places.
  2. Two such transfers in a cluster are at least `LEADERSHIP_MIN_S` apart, whoever made them: each leader first
     leads for that long.
  3. A single pause of a disk is no reason: the median must be bad for `SLOW_POLLS_MIN` looks in a row.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from raftcoord.raft.interface import Engine, NotLeaderError
from raftcoord.runtime import Clock
from raftcoord.server.health.operator_warnings import SLOW_SYNC_MS
from raftcoord.server.health.reports import Reports

SPEEDUP_MIN: Final = 10  # as bounds of the histogram: so it is at least four times as fast
LEADERSHIP_MIN_S: Final = 60.0
RETRY_S: Final = 600.0  # writes wait during a transfer, and one that fails takes seconds
SLOW_POLLS_MIN: Final = 5

logger = logging.getLogger(__name__)


class SlowDiskTransfer:
    """Compares the disk of this replica with the others', while it leads."""

    def __init__(self, engine: Engine, reports: Reports, clock: Clock) -> None:
        self._engine, self._reports = engine, reports
        self._clock = clock
        self._next_transfer_at: float | None = None  # None: this replica does not lead
        self._slow_polls = 0
        self._transfer: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<SlowDiskTransfer slow_looks={self._slow_polls} transfer={self._transfer}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no transfer is under way."""
        return self._transfer is None or self._transfer.done()

    def promote(self) -> None:
        """This replica is a ready leader."""
        self._next_transfer_at, self._slow_polls = self._clock.now() + LEADERSHIP_MIN_S, 0

    def demote(self) -> None:
        """Another replica leads, or none."""
        self._next_transfer_at = None

    async def stop(self) -> None:
        """End what is under way."""
        if self._transfer is not None:
            self._transfer.cancel()
            await asyncio.wait([self._transfer])

    def poll(self) -> None:
        """Begin a transfer if that is due; called every few seconds."""
        if self._next_transfer_at is None:
            return
        now = self._clock.now()
        target = self._find_faster_voter()
        self._slow_polls = 0 if target is None else self._slow_polls + 1
        if (
            target is not None
            and self._slow_polls >= SLOW_POLLS_MIN
            and now >= self._next_transfer_at
            and self.is_at_rest
        ):
            self._next_transfer_at = now + RETRY_S
            self._transfer = asyncio.get_running_loop().create_task(self._transfer_leadership(target))

    def _find_faster_voter(self) -> str | None:
        """Return the id of the voter with the fastest disk, if that is far faster than this one's."""
        own_ms = self._reports.own.sync_ms
        if own_ms < SLOW_SYNC_MS:
            return None
        reports, status = self._reports.all(), self._engine.status()
        candidates = {
            peer.id: reports[peer.id].sync_ms
            for peer in status.peers
            if peer.standing == "voter"
            and peer.connected
            and (peer.match_index or 0) >= status.commit_index
            and peer.id in reports
            and reports[peer.id].has_room
            and not reports[peer.id].behind
            and 0 < reports[peer.id].sync_ms * SPEEDUP_MIN <= own_ms
        }
        return min(candidates, key=lambda member_id: candidates[member_id], default=None)

    async def _transfer_leadership(self, target: str) -> None:
        own_ms = self._reports.own.sync_ms
        logger.warning("disk_too_slow_to_lead sync_ms=%d next=%s", own_ms, target)
        try:
            moved = await self._engine.transfer_leadership(target)
        except (NotLeaderError, ValueError) as error:  # it has lost the leadership, or the target its place
            logger.info("disk_still_leads reason=%s", error)
        else:
            logger.info("disk_leads_no_more moved=%s", moved)
