"""The checker of fenced writes, in small histories of the `lock` workload."""

from typing import Any

import pytest

from jepsen_tests.clients.delegates import HOLDER, POOL, TASK
from jepsen_tests.workloads.fenced_writes import WRITE, Write
from tests.jepsen.history_builder import History, assert_problem

REFUSED: dict[str, Any] = {"kind": "info", "error": "FencedLockLost: the write had no effect"}
LOST: dict[str, Any] = {"kind": "info", "error": "LockLost: the session ended"}


def two_holders() -> History:
    """Client 1 loses the lock with token 7, and client 2 gets token 8."""
    history = History().call("acquire", True, 7).call(WRITE, Write(7, "", HOLDER), 1)
    return history.call("acquire", True, 8, process=2)


@pytest.mark.parametrize("place", [HOLDER, POOL, TASK])
@pytest.mark.parametrize(
    ("old", "new", "problem"), [(2, 3, None), (3, 2, "took effect after a write with token 8")]
)
def test_lock_checker_orders_concurrent_writes_by_their_results(
    place: str, old: int, new: int, problem: str | None
) -> None:
    history = two_holders().call(WRITE, Write(7, "", place), old, at=(4.5, 10))
    history.call(WRITE, Write(8, "", HOLDER), new, process=2, at=(7, 8))
    assert_problem("lock", history, problem)


@pytest.mark.parametrize(("outcome", "problem"), [(REFUSED, None), ({}, "after its grant had ended")])
def test_lock_checker_rejects_a_leftover_write_without_a_successor(
    outcome: dict[str, Any], problem: str | None
) -> None:
    history = History().call("acquire", True, 7).call("release", 7, **LOST)
    history.call(WRITE, Write(7, "", POOL, is_leftover=True), 1, **outcome)
    assert_problem("lock", history, problem)


@pytest.mark.parametrize(("release", "problem"), [(LOST, None), ({}, "refused while token 7 was held")])
def test_lock_checker_rejects_a_refusal_under_a_held_lock(
    release: dict[str, Any], problem: str | None
) -> None:
    history = History().call("acquire", True, 7).call(WRITE, Write(7, "", POOL), **REFUSED)
    assert_problem("lock", history.call("release", 7, 7, **release), problem)


def test_lock_checker_accepts_a_refusal_in_a_client_that_has_lost_a_session() -> None:
    history = History().call("acquire", True, 5, key="other", process=2, client="1:aio")
    history.call("acquire", True, 7).call(WRITE, Write(7, "", POOL), **REFUSED).call("release", 7, 7)
    assert_problem("lock", history, None)


def test_groups_checker_ignores_the_writes_of_lock_holders() -> None:
    assert_problem("groups", two_holders(), None)
