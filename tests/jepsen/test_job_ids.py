"""The queue, batch and group checkers reject a job id that changes or is issued twice."""

import pytest

from jepsen_tests.backups import Backup, check_backup
from jepsen_tests.workloads import batches, groups, jobs, queue
from tests.jepsen.history_builder import History, S, assert_problem, calls

ITEMS = 1, 1, 2  # in delivery order: the first delivery fails
ORDERED = "ordered0.0"


def claims(ids: list[str | None]) -> History:
    history = History().call("put", [1], [1]).call("put", [2], [2])
    for item, deliveries, job_id, ending in zip(ITEMS, (1, 2, 1), ids, ("nack", "ack", "ack"), strict=True):
        history.call("claim", None, [item, deliveries, {}, job_id]).call(ending, item, item)
    return history.call(queue.FINAL_DRAIN, None, [])


def work(ids: list[str | None]) -> History:
    history = History().call(jobs.PUT, [1, 2])
    for item, job_id in zip(ITEMS, ids, strict=True):
        history.call(jobs.START, [item, 1, 1, job_id])
    return history.call(queue.FINAL_DRAIN, None, [1, 2])


def batches_of_two_queues(ids: list[str | None]) -> History:
    history = History().call(batches.PUT, ["a", 0, [1]]).call(batches.PUT, ["b", 0, [2]])
    for fence, (name, item, job_id) in enumerate(zip("aab", ITEMS, ids, strict=True)):
        history.call(batches.CLAIM, [["a", "b"], 1], [[name, item, fence, 1, job_id]])
    return history.call(batches.FINAL_DRAIN, None, {"a": [1], "b": [2]})


def _grouped_claim(ids: list[str | None]) -> History:
    history = History().call(groups.PUT, ["a", [1, 2]], key=ORDERED)
    return history.call(groups.CLAIM, None, [1, 100, "a", ids[0]], key=ORDERED)


def _drained(history: History, ids: list[str | None]) -> History:
    history.call(groups.FINAL_DRAIN, None, [[[1, 101, "a", ids[1]]], [[2, 102, "a", ids[2]]]], key=ORDERED)
    return history.call(groups.FINAL_DEAD_LETTERS, None, [], key=ORDERED)


def grouped(ids: list[str | None]) -> History:
    return _drained(_grouped_claim(ids), ids)


CASES = [
    (["7", "7", "8"], None),
    ([None, "7", "8"], None),  # across the upgrade
    ([None, None, None], None),
    (["7", "9", "8"], "the job id of 1 changed from 7 to 9"),
    (["7", "7", "7"], "the job id 7 was issued twice: to 1 and to 2"),
]


@pytest.mark.parametrize(("ids", "problem"), CASES)
@pytest.mark.parametrize(
    ("workload", "build"),
    [("queue", claims), ("queue", work), ("batches", batches_of_two_queues), ("groups", grouped)],
)
def test_checker_rejects_a_changed_or_repeated_job_id(workload, build, ids, problem) -> None:
    assert_problem(workload, build(ids), problem)


@pytest.mark.parametrize(("ids", "problem"), CASES)
def test_job_ids_are_checked_across_a_restore(ids, problem) -> None:
    backup = Backup(name="restored", begun_at=10 * S, ended_at=11 * S)
    found = check_backup("groups", calls(_grouped_claim(ids)), backup, calls(_drained(History(), ids)))
    assert [one.text for one in found] == ([problem] if problem else [])
