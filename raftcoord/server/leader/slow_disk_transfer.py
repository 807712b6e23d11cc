"""Transfers leadership away from a leader whose disk is much slower than another voter's.

Every write waits for the leader's disk, but only for the fastest of the followers' disks. An election
replaces a leader whose disk stalls for longer than `election_timeout_ms`, but not one that merely slows every
write.

Invariants:
  1. The target is a voter that has all committed entries, has applied its log, has free disk space, and has a
     disk at least four times as fast. So leadership does not bounce back unless the two disks swap speeds.
  2. Such transfers are at least `LEADERSHIP_MIN_S` apart across the cluster, because each leader first serves
     for that long.
  3. A single stall does not trigger a transfer: the disk must be slow for `SLOW_POLLS_MIN` consecutive
     polls.
"""

import asyncio
import logging
from typing import Final

from raftcoord.raft.interface import Engine, NotLeaderError
from raftcoord.runtime import Clock
from raftcoord.runtime.tasks import start_background
from raftcoord.server.health.operator_warnings import SLOW_SYNC_MS
from raftcoord.server.health.reports import Reports

SPEEDUP_MIN: Final = 10  # ratio of histogram bucket bounds, which implies a true ratio of at least 4
LEADERSHIP_MIN_S: Final = 60.0
RETRY_S: Final = 600.0  # a transfer blocks writes, and a failed one takes seconds
SLOW_POLLS_MIN: Final = 5

logger = logging.getLogger(__name__)


class SlowDiskTransfer:
    """Compares the leader's fsync latency with the other voters', and transfers leadership if needed."""

    def __init__(self, engine: Engine, reports: Reports, clock: Clock) -> None:
        self._engine, self._reports = engine, reports
        self._clock = clock
        self._next_transfer_at: float | None = None  # None unless this replica is the leader
        self._slow_polls = 0
        self._transfer: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<SlowDiskTransfer slow_polls={self._slow_polls} transfer={self._transfer}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no transfer is in progress."""
        return self._transfer is None or self._transfer.done()

    def promote(self) -> None:
        """Start watching disk latency, and allow a transfer after `LEADERSHIP_MIN_S`."""
        self._next_transfer_at, self._slow_polls = self._clock.now() + LEADERSHIP_MIN_S, 0

    def demote(self) -> None:
        """Stop watching disk latency."""
        self._next_transfer_at = None

    async def stop(self) -> None:
        """Cancel any transfer in progress and wait for its task."""
        if self._transfer is not None:
            self._transfer.cancel()
            await asyncio.wait([self._transfer])

    def poll(self) -> None:
        """Start a transfer if the disk has been slow for long enough. Called every few seconds."""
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
            self._transfer = start_background(self._transfer_leadership(target))

    def _find_faster_voter(self) -> str | None:
        """Return the id of the eligible voter with the fastest disk, or None if none is fast enough."""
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
        except (NotLeaderError, ValueError) as error:  # leadership was lost, or the target was removed
            logger.info("disk_still_leads reason=%s", error)
        else:
            logger.info("disk_leads_no_more moved=%s", moved)
