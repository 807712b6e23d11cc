"""Small histories for the checkers of pipelines, batch claims, rate limits and list transactions."""

from typing import Any

import pytest

from jepsen_tests.backups import Backup, check_backup
from jepsen_tests.planted_bugs import planted_runs
from jepsen_tests.workloads import WORKLOADS
from tests.jepsen.history_builder import History, S, assert_problem, calls

pytestmark = pytest.mark.slow


def backup_problems(workload: str, history: History, restored: History) -> list[str]:
    backup = Backup(name="restored-0", begun_at=10 * S, ended_at=12 * S)
    return [problem.text for problem in check_backup(workload, calls(history), backup, calls(restored))]


def test_every_jepsen_workload_has_planted_bug() -> None:
    assert {settings.workload for settings in planted_runs()} == WORKLOADS.keys()


@pytest.mark.parametrize(
    ("second", "total", "problem"),
    [(2, 2, None), (2, 3, None), (1, 1, "two increments"), (2, 1, "ended at 1")],
)
def test_fenced_checker_finds_lost_updates(second: int, total: int, problem: str | None) -> None:
    history = History().call("increment", None, 1).call("increment", None, second)
    history.call("increment", None, kind="info", process=2)
    assert_problem("fenced", history.call("read_total", None, total), problem)


@pytest.mark.parametrize(
    ("max_age_s", "result", "reader", "problem"),
    [
        (2, 1, 2, None),
        (0.5, 2, 2, None),
        (0.5, 1, 2, "1.000 s before it started"),
        (2, 2, 1, None),
        (2, 1, 1, "its own client wrote 2"),
    ],
)
def test_cached_checker_finds_stale_reads(
    max_age_s: float, result: int, reader: int, problem: str | None
) -> None:
    history = History().call("cached_increment", None, 1).call("cached_increment", None, 2)
    assert_problem("cached", history.call("cached_read", max_age_s, result, process=reader), problem)


WRITES = [["a", 1], ["counter", 20], ["b", 3], ["variable", 4], ["a", 5], ["variable", 6]]
ALL_WRITTEN = {"a": [1, 5], "b": [3], "counter": 20, "variable": 6}


def send(history: History, writes: list[Any], done: int, **more: Any) -> History:
    return history.call("pipeline", {"writes": writes, "done": 0}, {"writes": writes, "done": done}, **more)


def read_targets(history: History, found: dict[str, Any], **more: Any) -> History:
    empty = {"a": [], "b": [], "small": [], "counter": 0, "variable": None}
    return history.call("read_targets_finally", None, empty | found, process=9, **more)


class TestPipeline:
    @pytest.mark.parametrize(
        ("kind", "done", "found", "problem"),
        [
            ("ok", 6, ALL_WRITTEN, None),
            ("ok", 6, ALL_WRITTEN | {"b": []}, "write 3 did not"),
            ("ok", 6, ALL_WRITTEN | {"a": [5, 1]}, "another order"),
            ("ok", 6, ALL_WRITTEN | {"a": [1, 5, 5]}, "2 times"),
            ("ok", 6, ALL_WRITTEN | {"b": [3, 5]}, "never written"),
            ("ok", 6, ALL_WRITTEN | {"counter": 40}, "the counter"),
            ("ok", 6, ALL_WRITTEN | {"counter": 0}, "the counter"),
            ("ok", 6, ALL_WRITTEN | {"variable": 4}, "later set to 6"),
            ("ok", 6, ALL_WRITTEN | {"variable": None}, "later set to 6"),
            ("ok", 2, {"a": [1], "counter": 20}, None),  # it stopped with a definite error
            ("ok", 2, {"a": [1], "counter": 20, "b": [3]}, "write 3 did not"),
            ("fail", 0, {}, None),
            ("fail", 0, {"a": [1]}, "write 1 did not"),
            ("info", 0, {}, None),
            ("info", 0, {"a": [1]}, None),
            ("info", 0, {"a": [1], "counter": 20}, None),
            ("info", 0, ALL_WRITTEN | {"variable": 4}, None),
            ("info", 0, ALL_WRITTEN, None),
            ("info", 0, {"counter": 20}, "the counter"),
            ("info", 0, {"a": [1], "b": [3]}, "the counter"),
            ("info", 0, {"a": [1], "counter": 20, "variable": 4}, "write 3 did not"),
            ("info", 3, {"a": [1], "counter": 20}, "write 3 did not"),
        ],
    )
    def test_pipeline_checker_rejects_lost_or_reordered_writes(
        self, kind: str, done: int, found: dict[str, Any], problem: str | None
    ) -> None:
        assert_problem("pipeline", read_targets(send(History(), WRITES, done, kind=kind), found), problem)

    @pytest.mark.parametrize(
        ("found", "problem"),
        [({"a": [3, 1], "variable": 4}, "overtook"), ({"a": [1, 3], "variable": 2}, "later")],
    )
    def test_pipeline_checker_allows_overtaking_only_unfinished_pipelines(
        self, found: dict[str, Any], problem: str
    ) -> None:
        for kind, end, expected in (("ok", 2, problem), ("ok", 3.5, None), ("info", 2, None)):
            history = send(History(), [["a", 1], ["variable", 2]], 2 * (kind == "ok"), kind=kind, at=(1, end))
            send(history, [["a", 3], ["variable", 4]], 2, process=2, at=(3, 4))
            assert_problem("pipeline", read_targets(history, found), expected)

    @pytest.mark.parametrize("kind", ["ok", "info"])
    @pytest.mark.parametrize(("end", "is_lost"), [(9, True), (13, False)])
    def test_pipeline_checker_requires_completed_writes_in_backup(
        self, kind: str, end: float, is_lost: bool
    ) -> None:
        history = send(History(), WRITES, 3, kind=kind, at=(8, end))
        restored = read_targets(History(), {"a": [1]}, at=(20, 21))
        assert bool(backup_problems("pipeline", history, restored)) == is_lost


def filled() -> History:
    return (
        History()
        .call("put_many", ["a", 0, [1, 2]])
        .call("put_many", ["b", 5, [3]])
        .call("put_many", ["b", 0, [4]])
    )


def claim(history: History, *batch: Any, names: str = "ab", **more: Any) -> History:
    return history.call("claim_many", [[*names], 3], [*batch], **more)


def drained(history: History, a: Any = (1, 2), b: Any = (3, 4), **more: Any) -> History:
    return history.call("drain_group_finally", None, {"a": [*a], "b": [*b], "c": []}, process=9, **more)


class TestBatches:
    @pytest.mark.parametrize(
        ("names", "items", "problem"),
        [
            ("ab", "b3 a1 a2", None),
            ("ba", "b3 b4 a1", None),
            ("ab", "a1 b3", "not ordered"),
            ("ab", "b4 a1", "not ordered"),
            ("ab", "b3 a1 a2 b4", "expected 1 to 3"),
            ("ab", "", "expected 1 to 3"),
            ("ab", "a1 a1", "expected 1 to 3"),
            ("ac", "b3", "expected 1 to 3"),
            ("ab", "a3", "never put"),
            ("ab", "a7", "never put"),
        ],
    )
    def test_batch_checker_rejects_invalid_batch_contents(
        self, names: str, items: str, problem: str | None
    ) -> None:
        batch = [[item[0], int(item[1]), fence, 1] for fence, item in enumerate(items.split())]
        assert_problem("batches", drained(claim(filled(), *batch, names=names)), problem)

    @pytest.mark.parametrize(
        ("f", "kind", "left", "problem"),
        [
            ("ack_batched", "ok", [2], None),
            ("ack_batched", "ok", [1, 2], "still in its queue"),
            ("ack_batched", "info", [2], None),
            ("ack_batched", "info", [1, 2], None),
            ("ack_batched", "fail", [2], "lost"),
            ("nack_batched", "ok", [1, 2], None),
            ("nack_batched", "ok", [2], "lost"),
            ("nack_batched", "ok", [1, 1, 2], "2 times"),
        ],
    )
    def test_batch_checker_allows_only_ack_to_remove_item(
        self, f: str, kind: str, left: list[int], problem: str | None
    ) -> None:
        history = claim(filled(), ["a", 1, 7, 1]).call(f, [1, 7], kind=kind)
        assert_problem("batches", drained(history, a=left), problem)

    @pytest.mark.parametrize(
        ("f", "kind", "again_at", "fence", "deliveries", "problem"),
        [
            ("nack_batched", "ok", 22.5, 8, 2, None),
            ("nack_batched", "ok", 21, 8, 2, "it was held"),
            ("nack_batched", "ok", 24, 8, 1, "not counted"),
            ("nack_batched", "ok", 24, 7, 2, "same fencing token"),
            ("nack_batched", "info", 21, 8, 2, None),  # the claim was lost with its session
            ("ack_batched", "ok", 24, 8, 2, "or acknowledged"),
            ("ack_batched", "ok", 24, 6, 1, None),  # the late response to an earlier claim
        ],
    )
    def test_batch_checker_rejects_invalid_redelivery(
        self, f: str, kind: str, again_at: float, fence: int, deliveries: int, problem: str | None
    ) -> None:
        history = claim(filled(), ["a", 1, 7, 1], at=(19, 20)).call(f, [1, 7], kind=kind, at=(22, 23))
        claim(history, ["a", 1, fence, deliveries], process=2, at=(15, again_at))
        assert_problem("batches", drained(history, a=[2] if f == "ack_batched" else [1, 2]), problem)

    @pytest.mark.parametrize(
        ("kind", "left", "problem"),
        [("info", [], None), ("info", [1, 2], None), ("info", [2], "lost"), ("fail", [1, 2], "never put")],
    )
    def test_batch_checker_rejects_partially_applied_put_many(
        self, kind: str, left: list[int], problem: str | None
    ) -> None:
        history = History().call("put_many", ["a", 0, [1, 2]], kind=kind)
        assert_problem("batches", drained(history, a=left, b=[]), problem)

    @pytest.mark.parametrize(
        ("ack_at", "left", "is_valid"),
        [(9, [2], True), (9, [1, 2], False), (11, [2], True), (11, [1, 2], True), (13, [2], False)],
    )
    def test_batch_checker_requires_unacked_claims_requeued_in_backup(
        self, ack_at: float, left: list[int], is_valid: bool
    ) -> None:
        history = claim(filled(), ["a", 1, 7, 1]).call("ack_batched", [1, 7], at=(ack_at, ack_at + 0.5))
        assert (not backup_problems("batches", history, drained(History(), a=left, at=(20, 21)))) == is_valid


class TestLimit:
    """The bucket holds 5 permits, and refills at 20 per second."""

    @pytest.mark.parametrize(("count", "problem"), [(7, None), (8, "8 permits")])
    def test_rate_limit_checker_bounds_burst_after_idle_period(self, count: int, problem: str | None) -> None:
        history = History().call("permit", [1, 0], 1, at=(0, 0.001))
        for process in range(count):  # late waiters account for two permits beyond the bucket
            history.call("permit", [1, 0.5], 1, process=process, at=(5, 5.01))
        assert_problem("limit", history, problem)

    @pytest.mark.parametrize(("speed", "problem"), [(1.05, None), (1.1, "permits were granted")])
    def test_rate_limit_checker_tolerates_bounded_clock_drift(
        self, speed: float, problem: str | None
    ) -> None:
        history = History().call("permit", [5, 0], 5, at=(0, 0.001))
        for number in range(1, 100):
            at = number * 0.1 / speed
            history.call("permit", [2, 0], 2, at=(at, at + 0.001))
        assert_problem("limit", history, problem)

    @pytest.mark.parametrize("kind", ["ok", "info", "fail"])
    def test_rate_limit_checker_accepts_responses_that_arrive_together(self, kind: str) -> None:
        history = History()
        for process in range(10):
            history.call(
                "permit", [2, 0.5], 2, process=process, kind=kind, at=(1 if kind == "ok" else 2.9, 3)
            )
        assert_problem("limit", history, None)

    @pytest.mark.parametrize(
        ("taken", "wait_s", "problem"), [(2, 0, "refused although"), (3, 0, None), (2, 0.5, None)]
    )
    def test_rate_limit_checker_rejects_refusal_from_full_bucket(
        self, taken: int, wait_s: float, problem: str | None
    ) -> None:
        history = History().call("permit", [taken, 0], kind="info")
        history.call("permit", [3, wait_s], process=2, kind="fail", error="Refused: too few")
        assert_problem("limit", history, problem)


class TestLists:
    @pytest.mark.parametrize(
        ("a", "b", "problem"),
        [
            ([], [], None),
            ([1, 2], [3], None),
            ([1, 2], [3, 1], "never appended to it"),
            ([2, 1], [3], "shows [2, 1]"),
            ([1], [3], "shows [1]"),
            ([1, 2], [], "dependency cycle"),
        ],
    )
    def test_list_append_checker_requires_indeterminate_transaction_atomicity(
        self, a: list[int], b: list[int], problem: str | None
    ) -> None:
        history = History().call(
            "txn", [["append", "a", 1], ["append", "a", 2], ["append", "b", 3]], kind="info"
        )
        reads = [["r", "a", a], ["r", "b", b]]
        assert_problem("lists", history.call("txn", reads, reads, process=2), problem)

    @pytest.mark.parametrize(("read", "problem"), [([1], None), ([], "then read"), ([1, 2], "then read")])
    def test_list_append_checker_requires_transaction_to_read_own_appends(
        self, read: list[int], problem: str | None
    ) -> None:
        steps = [["append", "a", 1], ["r", "a", read], ["append", "a", 2]]
        assert_problem("lists", History().call("txn", steps, steps), problem)


@pytest.mark.parametrize(("kind", "problem"), [("ok", "the last item"), ("fail", None)])
def test_schedule_checker_bounds_runs_only_by_successful_final_read(kind: str, problem: str | None) -> None:
    history = History().call("last_due", None, 100).call("last_due", None, 100, kind=kind, client="9:final")
    assert_problem("schedule", history.call("drain_schedule_finally", None, [100, 200]), problem)
