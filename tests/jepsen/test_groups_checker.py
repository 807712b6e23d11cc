"""Small histories for the checkers of grouped items and of `Queue.work`."""

from typing import Any

import pytest

from jepsen_tests.backups import Backup, check_backup
from jepsen_tests.clients.delegates import HOLDER, POOL, TASK
from jepsen_tests.workloads import groups, jobs
from jepsen_tests.workloads.fenced_writes import WRITE, Write
from jepsen_tests.workloads.queue import FINAL_DRAIN
from tests.jepsen.history_builder import History, S, assert_problem, calls

ORDERED, LIMITED, UNGROUPED = "ordered0.0", "limited0.0", "ungrouped0.0"
REFUSED_WRITE: dict[str, Any] = {"kind": "info", "error": "FencedLockLost: the write had no effect"}
OVERTAKEN = "2 of group a was delivered while [1] ahead of it had not finished; the limit is 1"


def play(key: str, script: str) -> History:
    """Build a sequential history of group "a" from steps such as "put 1 2, claim 1, ack? 1, drain 2 / 3".

    A "?" marks an unknown outcome, and a "!" a failure. A slash separates the final drain's batches. A skip
    or a clear has its result as its argument, and "dead" lists the dead letters.
    """
    history, claims = History(), dict[int, list[Any]]()
    group, fences = None if key == UNGROUPED else "a", iter(range(100, 200))
    endings = {"ack": groups.ACK, "nack": groups.NACK, "snooze": groups.SNOOZE, "reject": groups.REJECT}
    for step in (script if "dead" in script else f"{script}, dead").split(", "):
        verb, _, rest = step.partition(" ")
        kind, verb = {"?": "info", "!": "fail"}.get(verb[-1], "ok"), verb.rstrip("?!")
        batches = [[int(item) for item in batch.split()] for batch in rest.split("/") if batch]
        if verb == "drain":
            drained = [[[item, next(fences), group] for item in batch] for batch in batches]
            history.call(groups.FINAL_DRAIN, None, drained, key=key)
        elif verb == "dead":
            history.call(groups.FINAL_DEAD_LETTERS, None, list(map(int, rest.split())), key=key)
        elif verb in ("skip", "clear"):
            result = int(rest) if rest else None
            history.call(groups.SKIP if verb == "skip" else groups.CLEAR, group, result, key=key, kind=kind)
        elif verb == "put":
            history.call(groups.PUT, [group, batches[0]], key=key, kind=kind)
        elif verb == "claim":
            claims[int(rest)] = [int(rest), next(fences), group]
            history.call(groups.CLAIM, None, claims[int(rest)], key=key)
        else:
            history.call(endings[verb], claims[int(rest)], key=key, kind=kind)
    return history


@pytest.mark.parametrize(
    ("key", "script", "problem"),
    [
        (ORDERED, "put 1 2, put 3, claim 1, nack 1, claim 1, ack 1, claim 2, drain 2 / 3", None),
        (ORDERED, "put 1, put 2, claim 1, ack? 1, claim 2, ack 2, drain", None),
        (ORDERED, "put 1, put 2, claim 1, ack? 1, drain 1 / 2", None),
        (ORDERED, "put? 1, put 2, drain 2 / 1", None),
        (ORDERED, "put? 1, put 2, drain 2", None),
        (ORDERED, "put 1, put 2, claim 2, ack 2, drain 1", OVERTAKEN),
        (ORDERED, "put 1 2, drain 2 / 1", OVERTAKEN),
        (ORDERED, "put 1 2, drain 1 2", OVERTAKEN),
        (ORDERED, "put 1 2, claim 1, claim 2, ack 1, ack 2, drain", OVERTAKEN),
        (ORDERED, "put 1 2, claim 1, nack 1, claim 2, ack 2, drain 1", OVERTAKEN),
        (ORDERED, "put 1 2, claim 1, ack? 1, claim 2, ack 2, drain 1", OVERTAKEN),
        (ORDERED, "put 1 2, claim 1, ack! 1, drain 2", OVERTAKEN),
        (ORDERED, "put? 1, put 2, claim 1, claim 2, ack 1, ack 2, drain", OVERTAKEN),
        (ORDERED, "put 1 2, claim 1, ack 1, drain", "2 is lost, or its group is stuck"),
        (ORDERED, "put? 1 2, drain 1", "2 is lost"),
        (ORDERED, "put 1, claim 1, ack 1, drain 1", "delivered again although it was acknowledged"),
        (ORDERED, "put! 1, drain 1", "never put there"),
        (ORDERED, "put 1 2, claim 1, snooze 1, claim 1, ack 1, drain 2", None),
        (ORDERED, "put 1 2, claim 1, snooze 1, claim 2, ack 2, drain 1", OVERTAKEN),
        (ORDERED, "put 1, claim 1, snooze 1, drain", "1 is lost"),
        (ORDERED, "put 1 2, claim 1, reject 1, drain 2, dead 1", None),
        (ORDERED, "put 1 2, claim 1, reject? 1, drain 2, dead 1", None),
        (ORDERED, "put 1 2, claim 1, reject? 1, drain 1 / 2", None),
        (ORDERED, "put 1, claim 1, reject 1, drain", "1 is lost"),
        (ORDERED, "put 1, claim 1, reject 1, drain 1", "delivered again although it was rejected"),
        (ORDERED, "put 1, claim 1, reject 1, drain, dead 1 1", "is a duplicate"),
        (ORDERED, "put 1, claim 1, reject! 1, drain, dead 1", "neither rejected nor skipped"),
        (ORDERED, "put 1 2, claim 1, nack 1, skip 1, drain 2, dead 1", None),
        (ORDERED, "put 1 2, claim 1, skip?, ack! 1, drain 2, dead 1", None),
        (ORDERED, "put 1 2, claim 1, nack 1, claim 2, ack 2, skip 1, drain, dead 1", OVERTAKEN),
        (ORDERED, "put 1, claim 1, skip 1, ack 1, drain, dead 1", "is a duplicate"),
        (ORDERED, "put 1, claim 1, skip 1, drain 1, dead 1", "is a duplicate"),
        (ORDERED, "put 1, claim 1, skip 1, drain", "1 skips of group a succeeded, but 0 to 0"),
        (ORDERED, "put 1 2, claim 1, skip 1, drain, dead 1 2", "1 skips of group a succeeded, but 2 to 2"),
        (ORDERED, "put 1, claim 1, skip 0, drain, dead 1", "neither rejected nor skipped"),
        (ORDERED, "skip?, put 1, drain, dead 1", None),
        (ORDERED, "put 1 2 3, claim 1, clear 2, nack 1, put 4, drain 4", None),
        (ORDERED, "put 1 2, claim 1, clear 1, reject 1, drain", None),
        (ORDERED, "put 1 2, clear?, drain 1 / 2", None),
        (ORDERED, "put 1 2, clear 1, drain 2", "2 was delivered although group a was cleared"),
        (ORDERED, "put 1, claim 1, clear 0, nack 1, claim 1, ack 1, drain", "although group a was cleared"),
        (ORDERED, "put 1, clear 1, put 2, drain", "2 is lost"),
        (ORDERED, "put 1, clear!, drain", "1 is lost"),
        (LIMITED, "put 1 2 3 4, claim 2, claim 1, ack 2, claim 3, ack 3, drain 1 4", None),
        (LIMITED, "put 1 2 3, claim 1, claim 2, claim 3, ack 1, ack 2, ack 3, drain", "[1, 2] ahead"),
        (LIMITED, "put 1 2 3, claim 1, nack 1, claim 2, claim 3, ack 2, ack 3, drain 1", "[1, 2] ahead"),
        (LIMITED, "put 1 2 3, drain 1 2 3", "[1, 2] ahead"),
        (UNGROUPED, "put 1 2 3, drain 3 2 1", None),
        (UNGROUPED, "put 1 2 3, drain 3 2", "1 is lost"),
    ],
)
def test_groups_checker_finds_overtaking_exceeded_limits_and_stuck_groups(
    key: str, script: str, problem: str | None
) -> None:
    assert_problem("groups", play(key, script), problem)


@pytest.mark.parametrize(
    ("second_put_at", "group", "problem"),
    [((1.5, 3), "a", None), ((2.5, 3), "b", None), ((2.5, 3), "a", OVERTAKEN)],
)
def test_groups_checker_orders_only_successive_puts_of_one_group(
    second_put_at: tuple[float, float], group: str, problem: str | None
) -> None:
    history = History().call(groups.PUT, ["a", [1]], key=ORDERED, at=(1, 2))
    history.call(groups.PUT, [group, [2]], key=ORDERED, at=second_put_at, process=2)
    history.call(groups.FINAL_DRAIN, None, [[[2, 7, group]], [[1, 8, "a"]]], key=ORDERED)
    history.call(groups.FINAL_DEAD_LETTERS, None, [], key=ORDERED)
    assert_problem("groups", history, problem)


def test_groups_checker_finds_an_ignored_group() -> None:
    history = History().call(groups.PUT, ["a", [1]], key=ORDERED)
    history.call(groups.FINAL_DRAIN, None, [[[1, 7, None]]], key=ORDERED)
    history.call(groups.FINAL_DEAD_LETTERS, None, [], key=ORDERED)
    assert_problem("groups", history, "1 came from group None")


@pytest.mark.parametrize(
    ("drained", "is_valid"), [([1, 2, 3], True), ([2, 3], True), ([3], True), ([3, 2], False), ([], False)]
)
def test_groups_checker_follows_a_group_into_a_restored_cluster(drained: list[int], is_valid: bool) -> None:
    """Two items are claimed and acknowledged during the backup, which may contain either."""
    history = play(ORDERED, "put 1 2 3, claim 1, ack 1, claim 2, ack 2, drain 3")
    batches = [[[item, 1000 + number, "a"]] for number, item in enumerate(drained)]
    restored = History().call(groups.FINAL_DRAIN, None, batches, key=ORDERED)
    restored.call(groups.FINAL_DEAD_LETTERS, None, [], key=ORDERED)
    backup = Backup(name="restored-0", begun_at=int(2.5 * S), ended_at=int(10.5 * S))
    assert (not list(check_backup("groups", calls(history), backup, calls(restored)))) == is_valid


@pytest.mark.parametrize(
    ("running", "is_finished", "left", "problem"),
    [
        (3, True, [2], None),
        (1, True, [1, 2], None),
        (1, False, [1, 2], None),
        (1, False, [2], "lost before their work finished: [1]"),
        (4, True, [2], "4 jobs ran at once, with a concurrency of 3"),
    ],
)
def test_queue_checker_finds_work_that_loses_jobs_or_runs_too_many(
    running: int, is_finished: bool, left: list[int], problem: str | None
) -> None:
    history = History().call(jobs.PUT, [1, 2]).call(jobs.START, [1, running, 3])
    if is_finished:
        history.call(jobs.FINISH, 1)
    assert_problem("queue", history.call(FINAL_DRAIN, None, left), problem)


@pytest.mark.parametrize(
    ("write", "outcome", "problem"),
    [
        (Write(100, "a", POOL), REFUSED_WRITE, None),
        (Write(100, "b", POOL), {}, None),
        (Write(100, "a", POOL), {}, "token 100 (pool) took effect after a write with token 101"),
        (
            Write(100, "b", TASK, is_leftover=True),
            {},
            "token 100 (task) took effect after its grant had ended",
        ),
        (Write(101, "a", POOL), REFUSED_WRITE, "refused while token 101 was held"),
    ],
)
def test_groups_checker_judges_a_write_beside_a_redelivery(
    write: Write, outcome: dict[str, Any], problem: str | None
) -> None:
    history = play(ORDERED, "put 1, claim 1, nack 1, claim 1, ack 1, drain")
    history.call(WRITE, Write(101, "a", HOLDER), 1, key=ORDERED).call(WRITE, write, 2, key=ORDERED, **outcome)
    assert_problem("groups", history, problem)
