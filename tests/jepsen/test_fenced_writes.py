"""The checker of fenced writes, in small histories of the `lock` and `groups` workloads."""

from typing import Any

import pytest

from jepsen_tests.clients.delegates import HOLDER, POOL, TASK
from jepsen_tests.workloads.fenced_writes import WRITE, Write
from tests.jepsen.history_builder import History
from tests.jepsen.test_groups_checker import ORDERED, assert_problem, play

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


@pytest.mark.parametrize(
    ("write", "outcome", "problem"),
    [
        (Write(100, "a", POOL), REFUSED, None),
        (Write(100, "b", POOL), {}, None),
        (Write(100, "a", POOL), {}, "token 100 (pool) took effect after a write with token 101"),
        (
            Write(100, "b", TASK, is_leftover=True),
            {},
            "token 100 (task) took effect after its grant had ended",
        ),
        (Write(101, "a", POOL), REFUSED, "refused while token 101 was held"),
    ],
)
def test_groups_checker_judges_a_write_beside_a_redelivery(
    write: Write, outcome: dict[str, Any], problem: str | None
) -> None:
    history = play(ORDERED, "put 1, claim 1, nack 1, claim 1, ack 1, drain")
    history.call(WRITE, Write(101, "a", HOLDER), 1, key=ORDERED).call(WRITE, write, 2, key=ORDERED, **outcome)
    assert_problem("groups", history, problem)


def test_each_checker_ignores_the_writes_of_the_other_workload() -> None:
    assert_problem("groups", two_holders(), None)
