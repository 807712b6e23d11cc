"""When a leader with a slow disk tries a transfer. `test_slow_leader.py` has whole clusters."""

from types import SimpleNamespace

from raftcoord.raft.interface import PeerStatus
from raftcoord.server.health.operator_warnings import SLOW_SYNC_MS
from raftcoord.server.health.reports import Report
from raftcoord.server.leader.slow_disk_transfer import (
    LEADERSHIP_MIN_S,
    RETRY_S,
    SLOW_POLLS_MIN,
    SPEEDUP_MIN,
    SlowDiskTransfer,
)
from tests.support.autojump_loop import LoopClock, let_pass


class Leader:
    """Stands in for the engine and the reports of a leader with one follower."""

    def __init__(self):
        self.attempts = 0
        self.service = SlowDiskTransfer(self, self, LoopClock())
        self.service.promote()

    def all(self):
        return {"r2": self.peer}

    def status(self):
        return SimpleNamespace(commit_index=9, peers=[PeerStatus("r2", "", True, id="r2", match_index=9)])

    async def transfer_leadership(self, target):
        self.attempts += 1
        return False

    async def attempts_in(self, seconds, own_ms=SLOW_SYNC_MS, peer_ms=SLOW_SYNC_MS // SPEEDUP_MIN, **peer):
        """Poll once a second with these fsync latencies, and return the number of attempted transfers."""
        self.own, self.peer, self.attempts = Report(sync_ms=own_ms), Report(sync_ms=peer_ms, **peer), 0
        for _ in range(round(seconds)):
            self.service.poll()
            await let_pass(1)
        return self.attempts


async def test_brief_slowdowns_do_not_add_up_to_a_transfer():
    leader = Leader()
    await let_pass(LEADERSHIP_MIN_S)
    for _ in range(2):
        assert await leader.attempts_in(1, own_ms=SLOW_SYNC_MS // 2, peer_ms=1) == 0
        assert await leader.attempts_in(SLOW_POLLS_MIN - 1) == 0
    assert await leader.attempts_in(1) == 1


async def test_no_transfer_to_a_follower_that_may_not_do_better():
    leader = Leader()
    await let_pass(LEADERSHIP_MIN_S)
    for report in ({"peer_ms": 20}, {"peer_ms": 0}, {"has_room": False}, {"behind": True}):
        assert await leader.attempts_in(SLOW_POLLS_MIN, **report) == 0
    assert await leader.attempts_in(SLOW_POLLS_MIN, peer_ms=1) == 1


async def test_each_term_waits_for_its_first_transfer_and_retries_a_failed_one():
    leader = Leader()
    for _ in range(2):
        assert await leader.attempts_in(LEADERSHIP_MIN_S) == 0
        assert await leader.attempts_in(RETRY_S) == 1
        assert await leader.attempts_in(1) == 1
        leader.service.demote()
        assert await leader.attempts_in(RETRY_S) == 0
        leader.service.promote()
