"""Adaptive election timeouts. The tests cite the invariants of `raft/timeouts.py`."""

from __future__ import annotations

import asyncio

from raftcoord.raft.leadership import TRANSFER_TIMEOUT_S, LeadershipTransfer
from raftcoord.raft.timeouts import ElectionTimeouts


def after_failed_terms(count: int) -> ElectionTimeouts:
    timeouts = ElectionTimeouts(1.0, 0)
    for term in range(1, count + 1):
        timeouts.record_term(term)
        timeouts.record_term(term)
    return timeouts


def test_1_repeated_failed_terms_double_the_timeout_up_to_a_limit() -> None:
    assert [after_failed_terms(count).timeout_s for count in range(7)] == [1, 1, 2, 4, 8, 8, 8]


def test_2_the_timeout_follows_the_sync_time_but_ignores_an_outlier() -> None:
    timeouts, seen = ElectionTimeouts(1.0, 0), []
    for took_s in (0.001, 9, 0.001, 0.001, 0.5, 0.5, 9, 9, 0.001, 0.001):
        timeouts.record_sync(took_s)
        seen.append(timeouts.timeout_s)
    assert seen == [1, 1, 1, 1, 1, 1.5, 1.5, 8, 8, 1]


def test_2_excused_terms_do_not_count() -> None:
    timeouts = ElectionTimeouts(1.0, 0)
    for term in range(10):
        timeouts.excuse_term(term)
        timeouts.record_term(term + 1)
    assert timeouts.timeout_s == 1


def test_3_the_backoff_ends_only_when_the_shorter_timeout_is_enough() -> None:
    timeouts = after_failed_terms(3)
    for second in range(200):
        timeouts.record_contact(second, silence_s=1.5)
    assert timeouts.timeout_s == 2
    for second in range(200, 225):
        timeouts.record_contact(second, silence_s=0.2)
    assert timeouts.timeout_s == 1


async def test_a_transfer_that_ends_together_with_its_timeout_has_succeeded() -> None:
    transfer = LeadershipTransfer("r2")
    asyncio.get_running_loop().call_later(TRANSFER_TIMEOUT_S, lambda: transfer.end(succeeded=True))
    assert await transfer.wait()
