"""Adaptive election timeouts. The tests cite the invariants of `raft/timeouts.py`."""

import asyncio

from raftcoord.raft.leadership import TRANSFER_TIMEOUT_S, LeadershipTransfer
from raftcoord.raft.timeouts import ElectionTimeouts


def after_failed_terms(count: int) -> ElectionTimeouts:
    timeouts = ElectionTimeouts(1.0, 0)
    for term in range(1, count + 1):
        timeouts.record_term(term)
        timeouts.record_term(term)
    return timeouts


def test_1_failed_terms_double_election_timeout_up_to_limit() -> None:
    assert [after_failed_terms(count).timeout_s for count in range(7)] == [1, 1, 2, 4, 8, 8, 8]


def test_2_election_timeout_tracks_fsync_latency_and_ignores_outlier() -> None:
    timeouts, seen = ElectionTimeouts(1.0, 0), []
    for took_s in (0.001, 9, 0.001, 0.001, 0.5, 0.5, 9, 9, 0.001, 0.001):
        timeouts.record_sync(took_s)
        seen.append(timeouts.timeout_s)
    assert seen == [1, 1, 1, 1, 1, 1.5, 1.5, 8, 8, 1]


def test_2_excused_terms_do_not_increase_election_timeout() -> None:
    timeouts = ElectionTimeouts(1.0, 0)
    for term in range(10):
        timeouts.excuse_term(term)
        timeouts.record_term(term + 1)
    assert timeouts.timeout_s == 1


def test_3_election_backoff_ends_only_when_shorter_timeout_suffices() -> None:
    timeouts = after_failed_terms(3)
    for second in range(200):
        timeouts.record_contact(second, silence_s=1.5)
    assert timeouts.timeout_s == 2
    for second in range(200, 225):
        timeouts.record_contact(second, silence_s=0.2)
    assert timeouts.timeout_s == 1


async def test_leadership_transfer_finishing_at_its_deadline_succeeds() -> None:
    transfer = LeadershipTransfer("r2")
    asyncio.get_running_loop().call_later(TRANSFER_TIMEOUT_S, lambda: transfer.end(succeeded=True))
    assert await transfer.wait()
