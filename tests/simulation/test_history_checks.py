"""Histories that the checkers must reject, for the checks that no broken variant triggers."""

from typing import Any

import pytest

from raftcoord.objects.lock.operations import Acquire, Release
from raftcoord.objects.topic.handle import TopicDeleted
from raftcoord.protocol.errors import LimitReached, NotHolder, WrongType
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import ExpireSessions
from raftcoord.protocol.values import pack_name
from raftcoord.testing.world.violation import Violation
from simulator.kinds.limit import check_rates
from simulator.records import Outcome
from tests.simulation.call_history_builder import History
from tests.simulation.log_builder import Log


class TestVariables:
    def test_history_checker_rejects_lost_update(self) -> None:
        History().add("add", 1, 1).add("add", 1, 1).rejected("linearizable", "variable x")


class TestLocks:
    def test_history_checker_rejects_non_increasing_fencing_token(self) -> None:
        history = History().add("acquire", True, 5).add("release", 5).add("acquire", True, 5)
        history.rejected("fences grow", "fencing token 5")

    def test_history_checker_rejects_refused_acquire_of_free_lock(self) -> None:
        history = History().add("acquire", False, False)
        history.rejected("linearizable", "lock x")


def _waiter_with_lapsed_grants(count: int, kind: str = "acquire") -> tuple[History, list[int]]:
    """Return a history in which one waiter's first `count` sessions expire with the lock, and the tokens.

    During each lapsed grant, a non-blocking acquire is refused. After each, another client takes the lock.
    The waiter finally holds the lock from time 100, and has not released it.
    """
    log, history, fences = Log(sessions=count + 2), History(), []

    def acquire(session: int) -> int:
        fences.append(log.do(session, Acquire([pack_name("x")], 1, False))[1][0])
        return fences[-1]

    for session in range(1, count + 1):
        acquire(session)
        history.add("acquire", False, False)
        log.add(Command(0, 0, 0, ExpireSessions([log.sessions[session]])))
        log.do(0, Release(fence := acquire(0)))
        history.add("acquire", True, fence).add("release", fence)
    history.model = log.oracle.model
    return history.add(kind, True, acquire(count + 1), at=(0, 100)), fences


class TestLapsedGrants:
    """A waiter is granted in a session that expires before the response arrives, and waits again."""

    @pytest.mark.parametrize("kind", ["acquire", "acquire_write"])
    @pytest.mark.parametrize("count", [1, 3])
    def test_history_checker_accepts_a_lock_grant_per_session(self, count: int, kind: str) -> None:
        history, fences = _waiter_with_lapsed_grants(count, kind)
        history.add("release", fences[-1]).check()

    def test_history_checker_rejects_refusal_of_lock_without_a_lapsed_grant(self) -> None:
        history, _ = _waiter_with_lapsed_grants(1)
        history.model = History().model
        history.rejected("linearizable", "lock x")

    def test_history_checker_rejects_refusal_of_lock_after_the_lapsed_grant(self) -> None:
        history, fences = _waiter_with_lapsed_grants(1)
        history.records = history.records[1:-1]  # the lapsed grant has no other refusal to explain
        history.add("acquire", False, False).add("acquire", True, fences[-1])
        history.rejected("linearizable", "lock x")

    def test_history_checker_lets_multilock_wait_for_a_lock_that_it_never_gets(self) -> None:
        """Its first session is ahead in the wait queue of x. Its next session gets the other two locks."""
        history = History().add("acquire", False, False)
        history.add("acquire_many", True, (9, ("y", "z")), at=(0, 100), name="x+y+z").check()

    @pytest.mark.parametrize("invariant", ["one holder", "linearizable"])
    def test_history_checker_rejects_double_grant_of_lock(self, invariant: str) -> None:
        history, fences = _waiter_with_lapsed_grants(3)
        history.add("acquire", True, fences[-1] + 1).add("release", fences[-1])
        if invariant == "one holder":  # it compares only grants that were released
            history.add("release", fences[-1] + 1)
        history.rejected(invariant, "lock x")


class TestQueues:
    def test_history_checker_rejects_empty_drain_of_nonempty_queue(self) -> None:
        history = History().add("put", ["a"]).add("drain", None, []).left("a")
        history.rejected("linearizable", "queue x")

    def test_history_checker_rejects_dequeue_of_item_never_enqueued(self) -> None:
        history = History().add("put", ["a"]).add("take", 1, "b").left("a")
        history.rejected("items are conserved", "'b' was taken but never put")

    def test_history_checker_allows_reordering_but_not_loss_after_indeterminate_get(self) -> None:
        history = History().add("put", ["a"]).add("put", ["b"]).add("take", 1, outcome=Outcome.UNKNOWN)
        history.add("take", 1, "b").left("a").check()
        history.left().rejected("items are conserved", "'a'")


class TestExpiringVariables:
    """Variables with a TTL, and ephemeral variables."""

    def test_history_checker_verifies_results_of_variable_update(self) -> None:
        History().add("update", 2, 2).add("update", 1, 3).add("get", None, (3, 9)).check()
        History().add("update", 2, 2).add("update", 1, 2).rejected("linearizable", "variable x")


class TestEvents:
    def test_history_checker_rejects_event_wait_returning_without_set(self) -> None:
        History().add("event_wait", True, True).rejected("linearizable", "event x")


class TestRefusals:
    @pytest.mark.parametrize("error", [WrongType("x"), LimitReached("x"), NotHolder("x")], ids=repr)
    def test_history_checker_rejects_unexplained_error(self, error: Exception) -> None:
        history = History().add("set", "a", error)
        history.rejected("no call is refused without reason", "set")


def _held(history: History, kind: str, fence: Any, *, name: str, begin: float, end: float) -> History:
    """Add a grant that is reported at `begin` and released at `end`."""
    release = "release_lease" if kind == "acquire_lease" else "release"
    history.add(kind, None, fence, at=(begin - 0.5, begin), name=name)
    return history.add(release, fence, None, at=(end, end + 0.5), name=name)


class TestHolds:
    """Which holds may overlap."""

    @pytest.mark.parametrize(
        ("name", "kinds"),
        [
            ("l1", ["acquire_write", "acquire_write"]),
            ("l1", ["acquire_read", "acquire_write"]),
            ("l1", ["acquire_write", "acquire_read"]),
            ("l1", ["acquire", "acquire_write"]),
            ("l1", ["acquire", "acquire_read"]),
            ("l1", ["acquire_read", "acquire_read", "acquire"]),
            ("s1", ["acquire_lease", "acquire_lease"]),
            ("s2", ["acquire_lease", "acquire_lease", "acquire_lease"]),
        ],
    )
    def test_history_checker_rejects_overlapping_conflicting_holds(self, name: str, kinds: list[str]) -> None:
        history, later = History(), History()
        for number, kind in enumerate(kinds):
            _held(history, kind, 7 + number, name=name, begin=1 + number / 10, end=5)
            _held(later, kind, 7 + number, name=name, begin=1 + 2 * number, end=2 + 2 * number)
        history.rejected("one holder", name)
        later.check()


class TestClaims:
    def test_history_checker_rejects_item_acknowledged_twice(self) -> None:
        history = History().add("put", ["a"]).add("ack", "a", None).add("ack", "a", None)
        history.rejected("items are conserved")
        history.given_back("a").rejected("items are conserved", "both .* succeeded")

    def test_history_checker_rejects_redelivery_after_ack(self) -> None:
        for kind, result in (("claim", ("a", 2)), ("take", "a")):
            history = History().add("put", ["a"]).add("claim", None, ("a", 1)).add("ack", "a", None)
            history.add(kind, None, result).given_back("a").rejected("items are conserved", "came after")

    def test_history_checker_rejects_item_remaining_after_ack(self) -> None:
        history = History().add("put", ["a"]).add("claim", None, ("a", 1)).add("ack", "a", None).left("a")
        history.rejected("items are conserved")
        history.given_back("a").rejected("items are conserved", "remains after")

    @pytest.mark.parametrize("numbers", [(1, 1), (2, 1)])
    def test_history_checker_rejects_non_increasing_delivery_count(self, numbers: tuple[int, int]) -> None:
        history = History().add("put", ["a"]).left("a")
        for number in numbers:
            history.add("claim", None, ("a", number))
        history.rejected("deliveries are counted", "'a'")

    def test_history_checker_rejects_deliveries_beyond_deliveries_max(self) -> None:
        history = History().add("put", ["a"], name="work2").left("a", name="work2")
        history.add("claim", None, ("a", 3), name="work2").rejected(
            "deliveries are counted", "exceeds deliveries_max"
        )


class TestTopics:
    @pytest.mark.parametrize(
        ("values", "outcome", "result"),
        [
            (["b", "a"], Outcome.OK, range(6, 8)),
            (["a"], Outcome.OK, range(6, 7)),
            (["d"], Outcome.OK, range(5, 6)),
            (["a"], Outcome.FAILED, None),
            (["b"], Outcome.UNKNOWN, None),
        ],
        ids=["order", "offset", "nowhere", "failed", "twice"],
    )
    def test_history_checker_rejects_publish_result_contradicting_log(
        self, values: list[str], outcome: Outcome, result: Any
    ) -> None:
        history = History().published("x", "a", "b", "b", start=5)
        history.add("publish", values, result, outcome=outcome).rejected("topics", "the log has")

    def test_history_checker_rejects_topic_read_of_unpublished_message(self) -> None:
        for result in ((5, 0, "b"), (9, 0, "a")):
            history = History().published("x", "a", "b", start=5).add("read_topic", None, result)
            history.rejected("topics", "the log has")

    @pytest.mark.parametrize(
        "second", [(5, 0, "a"), (7, 0, "c"), (8, 1, "d")], ids=["again", "gap", "miscounted"]
    )
    def test_history_checker_rejects_subscriber_duplicate_or_gap(self, second: tuple[int, int, str]) -> None:
        history = History().published("x", "a", "b", "c", "d", start=5, gone=4)
        history.add("read_topic", None, (5, 0, "a")).add("read_topic", 6, second)
        history.rejected("topics", "should have resumed at 6")

    def test_history_checker_rejects_retained_message_reported_as_missed(self) -> None:
        history = History().published("x", "a", "b", "c", start=5, gone=1)
        history.add("read_topic", None, (5, 0, "a")).add("read_topic", 6, (7, 1, "c"))
        history.rejected("topics", "missed messages that are still retained")

    def test_history_checker_rejects_false_topic_deletion_error(self) -> None:
        history = History().published("x", "a", start=5).published("x", "b", start=9)
        history.add("delete_topic", None, True).add("read_topic", None, (9, 0, "b"))
        history.add("read_topic", 10, TopicDeleted("x"))
        history.rejected("topics", "a deletion that never happened")

    def test_history_checker_rejects_message_missed_within_retention_period(self) -> None:
        def missed_at(until: float) -> History:
            history = History().published("aged400", "a", "b", "c", start=5, gone=2)
            history.add("publish", ["a"], range(5, 6), at=(0, 1), name="aged400")
            history.add("publish", ["b", "c"], range(6, 8), at=(2, 3), name="aged400")
            history.add("read_topic", None, (5, 0, "a"), at=(1.1, 1.2), name="aged400")
            return history.add("read_topic", 6, (7, 1, "c"), at=(2.1, until), name="aged400")

        missed_at(2.5).check(fair_clocks=True)
        missed_at(2.3).check()
        missed_at(2.3).rejected("topics", "before it was 0.4 s old", fair_clocks=True)


class TestRateLimits:
    @staticmethod
    def bursts(name: str, permits: int, within_s: float) -> History:
        history = History().add("take_turn", permits, True, at=(1, 1.001), name=name)
        return history.add("take_turn", permits, True, at=(1.002, 1 + within_s), name=name)

    @pytest.mark.parametrize(
        ("within_s", "clock_rate", "clock_jumps"),
        [(0.2, 1.0, []), (0.15, 1.4, []), (0.1, 1.0, [(1.05, 0.1)])],
    )
    def test_rate_limit_checker_tolerates_clock_drift_and_jumps(
        self, within_s: float, clock_rate: float, clock_jumps: Any
    ) -> None:
        history = self.bursts("turns", 3, within_s)
        check_rates(history.records, history.model, clock_rate, clock_jumps)

    @pytest.mark.parametrize(
        ("clock_rate", "clock_jumps"),
        [(1.0, []), (1.4, []), (1.0, [(1.05, 0.05)]), (1.0, [(0.9, 60), (1.2, 60)])],
    )
    def test_rate_limit_checker_rejects_excess_permits(self, clock_rate: float, clock_jumps: Any) -> None:
        history = self.bursts("turns", 3, 0.1)
        with pytest.raises(Violation, match=r"6 permits in 0\.100 s"):
            check_rates(history.records, history.model, clock_rate, clock_jumps)

    def test_rate_limit_checker_caps_mixed_limits_at_larger_limit(self) -> None:
        history = self.bursts("t2", 3, 0.1)
        check_rates(history.records, history.model, 1.0, [])
        history.add("take_turn", 1, True, at=(1.1, 1.2), name="t2")
        with pytest.raises(Violation, match="t2: 7 permits"):
            check_rates(history.records, history.model, 1.0, [])
