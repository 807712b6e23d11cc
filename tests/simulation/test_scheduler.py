"""Virtual time: event order, the end of a run, and the run's hash."""

import pickle

import pytest

from raftcoord.testing.world.scheduler import Scheduler, seeded_rng
from raftcoord.testing.world.violation import Violation

pytestmark = pytest.mark.slow


def test_simulation_scheduler_runs_events_by_time_then_insertion_order() -> None:
    scheduler = Scheduler()
    seen: list[tuple[str, float]] = []

    def see(name: str) -> None:
        seen.append((name, scheduler.now))

    scheduler.at(2, see, "c")
    scheduler.at(1, see, "a")
    scheduler.at(1, see, "b")
    scheduler.after(3, see, "late")
    scheduler.run(2.5)
    assert seen == [("a", 1), ("b", 1), ("c", 2)]
    assert (scheduler.now, scheduler.steps) == (2.5, 3)
    scheduler.at(1, see, "past")
    scheduler.run(10)
    assert seen[3:] == [("past", 2.5), ("late", 3)]


def test_simulation_scheduler_skips_cancelled_events() -> None:
    scheduler = Scheduler()
    seen: list[int] = []
    scheduler.at(1, seen.append, 1).cancel()
    second = scheduler.at(3, seen.append, 3)
    scheduler.at(2, second.cancel)
    scheduler.run(5)
    assert seen == []


def test_simulation_scheduler_stops_when_condition_holds() -> None:
    scheduler = Scheduler()
    seen: list[int] = []
    for number in range(5):
        scheduler.at(number, seen.append, number)
    scheduler.run(100, lambda: len(seen) == 3)
    assert seen == [0, 1, 2]
    assert scheduler.now == 2


def test_simulation_scheduler_stops_at_first_violation() -> None:
    scheduler = Scheduler()
    seen: list[int] = []

    def check(name: str) -> None:
        raise Violation(name, "text")

    def event() -> None:
        scheduler.check(check, "first")
        seen.append(1)  # the code that called the check continues
        scheduler.check(check, "second")

    scheduler.at(1, event)
    scheduler.at(2, seen.append, 2)
    with pytest.raises(Violation, match="first: text"):
        scheduler.run(5)
    assert seen == [1]
    assert scheduler.now == 1


def test_scheduler_check_propagates_non_violation_exceptions() -> None:
    def broken() -> None:
        raise KeyError("bug")

    with pytest.raises(KeyError):
        Scheduler().check(broken)


def test_simulation_scheduler_reports_livelock_at_step_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcoord.testing.world.scheduler.STEPS_MAX", 50)
    scheduler = Scheduler()

    def again() -> None:
        scheduler.after(0, again)

    again()
    with pytest.raises(Violation) as caught:
        scheduler.run(1)
    assert caught.value.invariant == "progress"


def test_run_hash_depends_on_event_values_order_and_time() -> None:
    def hash_of(at_s: float, *numbers: float) -> int:
        scheduler = Scheduler()
        scheduler.at(at_s, scheduler.mix, *numbers)
        scheduler.run(10)
        return scheduler.hash

    assert hash_of(1, 2, 3) == hash_of(1, 2, 3)
    assert len({hash_of(1, 2, 3), hash_of(1, 3, 2), hash_of(2, 2, 3), hash_of(1, 2, 3, 0)}) == 4


def test_seeded_rng_depends_only_on_seed_and_names() -> None:
    assert seeded_rng(1, "a", 2).random() == seeded_rng(1, "a", 2).random()
    others = {seeded_rng(1, "a", 2).random(), seeded_rng(1, "a", 3).random(), seeded_rng(2, "a", 2).random()}
    assert len(others) == 3


def test_violation_survives_pickling() -> None:
    violation = pickle.loads(pickle.dumps(Violation("name", "text")))  # noqa: S301
    assert (violation.invariant, violation.text, str(violation)) == ("name", "text", "name: text")
