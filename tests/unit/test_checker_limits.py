"""The linearizability checker on long and hard histories, and on input that could cause a false pass."""

import copy
import gc
import tracemalloc
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from benchmarks.harness.histories import Counter, Workload
from raftcoord.testing import UNKNOWN, CompareAndSet, Read, Register, Verdict, Write, check, models
from raftcoord.testing.linearizability import register_search, search
from raftcoord.testing.models import Add
from tests.support.history_helpers import done, in_turn, lost

STALE = in_turn((Write(1), None), Write(3), (Write(2), None), (Read(), 1))


@pytest.mark.parametrize(
    ("workload", "steps_per_call"),
    [
        (Workload(calls=3000, clients=5, timeouts=46, writes="cas"), 6),
        (Workload(calls=3000, clients=5, timeouts=150, writes="cas", is_stale=True), 25),
        (Workload(calls=3000, clients=5, timeouts=150, writes="cas", values=5), 10),
        (Workload(calls=3000, clients=5, timeouts=46, writes="add"), 10),
        (Workload(calls=2000, clients=32, timeouts=20, deletes=0.01), 5),
        (Workload(calls=2000, clients=32, writes="cas"), 5),
    ],
    ids=["compare-and-set", "violation", "repeated values", "counter", "deletes", "32 clients"],
)
def test_history_with_many_timeouts_is_decided_in_few_steps(workload, steps_per_call):
    model = Counter() if workload.writes == "add" else Register(0)
    result = check(model, workload.history(), steps_max=steps_per_call * workload.calls)
    assert result.verdict is (Verdict.NOT_LINEARIZABLE if workload.is_stale else Verdict.LINEARIZABLE)


def test_history_of_many_clients_with_retried_writes_passes():
    history = Workload(calls=2000, clients=32).history()
    history += [lost(one.call_at - 3, one.input) for one in history[::50]]
    assert check(Register(0), history, steps_max=10_000)


@pytest.mark.parametrize(("read", "verdict"), [(1, Verdict.LINEARIZABLE), (3, Verdict.NOT_LINEARIZABLE)])
def test_failed_look_ahead_is_counted_but_leaves_the_full_search_its_steps(read, verdict, monkeypatch):
    # Only the first attempt of the retried write, arriving late, can explain a read of 1.
    history = in_turn((Write(3), None), Write(1), (Write(1), None), (Write(2), None), (Read(), read))
    with monkeypatch.context() as patch:
        patch.setattr(register_search._LookAhead, "_must_stay", lambda *_: True)
        needed = check(Register(), history).steps
    assert check(Register(), history).steps > needed
    result = check(Register(), history, steps_max=needed)
    assert (result.verdict, result.steps) == (verdict, needed)
    assert check(Register(), history, steps_max=needed - 1).verdict is Verdict.UNDECIDED


def test_stalled_look_ahead_gives_way_to_the_full_search(monkeypatch):
    history = [*(done(0, 1, Write(n % 2), None) for n in range(8)), done(2, 3, Read(), 7)]
    both = check(Register(), history).steps
    monkeypatch.setattr(register_search, "LOOK_AHEAD_STALL_STEPS_MAX", 10)
    result = check(Register(), history)
    assert result.verdict is Verdict.NOT_LINEARIZABLE
    assert both / 2 < result.steps < both / 2 + 30


@pytest.mark.parametrize(
    ("value", "named"),
    [
        ("a", ["'a' was written twice:", "  - [0, never] client 0: Write(value='a') -> UNKNOWN"]),
        (None, ["None is the initial value, and was also written:"]),
    ],
)
def test_undecided_result_names_the_repeated_value(value, named):
    history = in_turn(Write("a"), (Write("b"), None), (Write(value), None), (Read(), value))
    explanation = check(Register(), history, steps_max=1).explain()
    assert "\n".join([*named, f"  - {history[2]}"]) in explanation
    assert "written" not in check(Register(), history[:2], steps_max=0).explain()


class AnyInputCounter:
    """A counter that reads the amount from its input with `amount_of`."""

    def __init__(self, amount_of):
        self.amount_of = amount_of

    def initial(self):
        return 0

    def step(self, state, operation_input, output):
        total = state + self.amount_of(operation_input)
        return [total] if output in (UNKNOWN, total) else []


@pytest.mark.parametrize(
    ("make_input", "amount_of"),
    [
        (lambda n: {"op": "add", "args": [n]}, lambda call: call["args"][0]),
        (lambda n: ["add", n], lambda call: call[1]),
        (lambda n: Record(n), lambda call: call.number),
    ],
    ids=["dict", "list", "dataclass"],
)
@pytest.mark.parametrize("total", [1, 302], ids=["lost write", "correct"])
def test_unhashable_inputs_are_decided_like_strings(make_input, amount_of, total):
    def outcome(make_input, amount_of):
        history = in_turn((make_input(1), 1), *map(make_input, [1, 100] * 10), (make_input(1), total))
        result = check(AnyInputCounter(amount_of), history, steps_max=1000)
        return result.verdict, result.steps

    assert outcome(make_input, amount_of) == outcome(str, int)
    assert outcome(str, int)[0] is (Verdict.NOT_LINEARIZABLE if total == 1 else Verdict.LINEARIZABLE)


def test_grouping_unhashable_inputs_never_costs_a_verdict():
    model = AnyInputCounter(lambda call: call["add"])
    history = in_turn(*({"add": n} for n in (1, 2, 1, 3)), ({"add": 0}, 6))
    assert check(model, history).steps > 18  # grouping changes the order of the search, here for the worse
    result = check(model, history, steps_max=18)
    assert (result.verdict, result.steps) == (Verdict.LINEARIZABLE, 18)
    assert check(model, history, steps_max=17).verdict is Verdict.UNDECIDED


def test_inputs_that_cannot_be_compared_are_not_twins():
    calls = [{"add": np.array([n, 0])} for n in (1, 2, 4)]
    assert check(AnyInputCounter(lambda call: int(call["add"][0])), in_turn(*calls[:2], (calls[2], 6)))


def test_violation_after_many_choices_between_timeouts_is_found():
    steps = []
    for n in range(0, 120, 4):  # either timeout explains the failed compare-and-set
        steps += [(Write(n), None), CompareAndSet(n, n + 1), Write(n + 2), (CompareAndSet(n, -1), False)]
    assert check(Register(), in_turn(*steps, (Read(), 118)))
    assert (
        check(Register(), in_turn(*steps, (Read(), 0)), steps_max=100_000).verdict is Verdict.NOT_LINEARIZABLE
    )


@pytest.mark.parametrize("timeouts", [1, 2])
def test_unread_timeout_explains_exactly_one_failed_compare_and_set(timeouts, monkeypatch):
    monkeypatch.setattr(search, "REVISITS_MAX", -1)
    steps = [step for n in (1, 2) for step in ((Write(n), None), (CompareAndSet(n, 9), False))]
    history = in_turn(*(Write(f"unread {n}") for n in range(timeouts)), *steps)
    assert bool(check(Register(), history)) == (timeouts == 2)


@pytest.mark.slow
def test_memory_grows_linearly_for_custom_model():
    peaks = []
    for calls in (2000, 8000):
        # One call spans the whole history.
        history = [done(0, 10**6, Read(), 0), *in_turn(*((Add(1), n + 1) for n in range(calls)))]
        gc.collect()  # empties CPython's free lists: tracemalloc misses an object that is reused from one
        tracemalloc.start()
        try:
            assert check(Counter(), history[1:])
            assert check(Counter(), [replace(history[0], output=calls), *history[1:]])
            peaks.append(tracemalloc.get_traced_memory()[1])
        finally:
            tracemalloc.stop()
    assert peaks[1] < 5.5 * peaks[0]


def test_default_limit_grows_with_progress_and_explicit_limit_does_not(monkeypatch):
    monkeypatch.setitem(check.__kwdefaults__, "steps_max", type(check.__kwdefaults__["steps_max"])(1000))
    easy = Workload(calls=2000, clients=5, writes="add").history()
    assert check(Counter(), easy).steps > 2000
    assert check(Counter(), easy)
    assert (check(Counter(), easy, steps_max=1000).steps, bool(check(Counter(), easy, steps_max=1000))) == (
        1000,
        False,
    )
    stuck = [*(done(-2, -1, Read(), 0) for _ in range(20)), done(-2, -1, Read(), -1), *easy]
    result = check(Counter(), stuck)
    assert (result.verdict, result.steps) == (Verdict.UNDECIDED, 1000 + 20 * search.STEPS_PER_OPERATION)


def test_undecided_result_names_its_causes_and_no_culprit():
    crowd = [done(0, 1, Read(), 0, client) for client in range(12)]
    history = [*crowd, lost(0, Add(1)), lost(2, Add(1)), done(2, 3, Read(), 7), lost(4, Add(1))]
    assert check(Counter(), history, steps_max=50).explain().splitlines() == [
        "undecided: the search gave up after 50 steps, and found no violation",
        "it got through 12 of 13 completed operations, as far as timestamp 2",
        "each of these can double the work of the search:",
        "  - up to 12 calls at once: use fewer clients per object",
        "  - 2 unknown outcomes: use a new object after each fault, and leave out calls that certainly had "
        "no effect",
        "to search longer, pass a steps_max above 50",
    ]
    assert check(Counter(), in_turn((Add(1), 1), (Add(1), 2)), steps_max=1).explain().splitlines()[1:] == [
        "it got through 1 of 2 completed operations, as far as timestamp 2",
        "to search longer, pass a steps_max above 1",
    ]


def test_stale_read_is_explained_by_the_calls_that_contradict_each_other():
    assert check(Register(), STALE).explain().splitlines() == [
        "not linearizable: 2 of 4 operations linearized in 3 steps",
        "these calls contradict each other:",
        "  - [0, 1] client 0: Write(value=1) -> None",
        "  - [4, 5] client 0: Write(value=2) -> None",
        "  - [6, 7] client 0: Read() -> 1",
        "stale read or lost write: a read returned 1 after 2 had replaced it",
    ]


def test_result_can_be_copied_and_pickles_of_0_8_0_load():
    result = check(Register(), STALE)
    assert copy.deepcopy(result).explain() == result.explain()
    old = object.__new__(type(result))
    old.__setstate__([result.verdict, result.longest, result.states, result.blocked, 4, result.steps])
    assert old == result
    assert old.explain().endswith("none could:\n  - [6, 7] client 0: Read() -> 1")
    assert models._Value is type(result.states[0])  # the name in those pickles


def test_register_misses_an_overwritten_lost_write_and_counter_does_not():
    assert check(Register(0), in_turn((Write(1), None), (Write(2), None), (Read(), 2)))
    assert not check(Counter(), in_turn((Add(1), 1), (Add(1), 1), (Read(), 1)))


@dataclass
class Record:
    """Equal by value, and not hashable."""

    number: int


class FrozenDict(dict):
    def __eq__(self, other):
        return dict(self) == other

    def __hash__(self):
        return 1


@pytest.mark.parametrize(
    ("written", "read", "passes"),
    [
        (Record(1), Record(1), True),
        (Record(1), Record(2), False),
        ({"a": 1}, FrozenDict(a=1), True),
        ([1], (1,), False),
        (float("nan"), None, False),
    ],
)
def test_register_compares_any_values_with_equality(written, read, passes):
    history = in_turn((Write(written), None), (Read(), written if read is None else read))
    assert bool(check(Register(), history)) == passes


def test_subclass_of_register_keeps_its_own_rules():
    class Lenient(Register):
        def step(self, state, operation_input, output):
            return [state]

    assert check(Lenient(), STALE)


def test_compare_and_set_with_another_output_is_rejected():
    assert not check(Register(0), in_turn((CompareAndSet(0, 1), "OK")))
    assert not check(Register(0), in_turn((CompareAndSet(1, 2), None)))


@dataclass
class Shaped:
    """A flag whose `step` passes its verdict and state through `shape`."""

    shape: object
    first: object = 0

    def initial(self):
        return self.first

    def step(self, state, operation_input, output):
        return self.shape(output in (UNKNOWN, state), state)


@pytest.mark.parametrize(
    "model",
    [
        Shaped(lambda ok, state: (ok, state)),
        Shaped(lambda ok, state: [ok, state], "a"),
        Shaped(lambda ok, state: [ok, state], 1),  # `[False, 1]` equals `[False, True]`
        Shaped(lambda ok, state: (state, ok)),
        Shaped(lambda ok, state: (ok, state), True),
    ],
)
def test_step_that_returns_ok_and_state_causes_one_warning(model):
    with pytest.warns(UserWarning, match=r"Shaped.step\(\) seems to return \(ok, state\)") as caught:
        check(model, in_turn(("read", 7), ("read", 8)))
    assert [warning.filename for warning in caught] == [__file__]


@pytest.mark.parametrize(
    "shape",
    [
        lambda ok, state: (True, False) if ok else (state,),
        lambda ok, state: [True, False],
        lambda ok, state: [False, True],
        lambda ok, state: (0, 1),
    ],
)
def test_model_with_two_possible_states_causes_no_warning(shape):
    assert check(Shaped(shape, False), in_turn(*[("toss", False)] * 2, ("toss", True)))


def stamped(history, stamp):
    return [
        replace(
            one,
            call_at=stamp(one.call_at),
            **({} if one.output is UNKNOWN else {"return_at": stamp(one.return_at)}),
        )
        for one in history
    ]


@pytest.mark.parametrize("stamp", [str, lambda at: b"%d" % at])
def test_text_timestamps_cause_a_warning(stamp):
    history = [
        done(1, 2, Write(1), None),
        done(3, 4, Write(2), None),
        done(10, 11, Read(), 1),
        lost(1, Read()),
    ]
    with pytest.warns(UserWarning, match="sorts alphabetically") as caught:
        check(Register(), stamped(history, stamp))
    assert [warning.filename for warning in caught] == [__file__]
    with pytest.raises(ValueError, match="sorts alphabetically"):
        done(stamp(9), stamp(10), Read(), 1)


@pytest.mark.parametrize(
    "stamp",
    [
        lambda at: datetime(2026, 1, 1) + timedelta(seconds=at),
        lambda at: timedelta(seconds=at),
        # The clocks go back by an hour in the middle of the history.
        lambda at: (datetime(2026, 10, 25, 0, 59, 55, tzinfo=UTC) + timedelta(seconds=at)).astimezone(
            ZoneInfo("Europe/Berlin")
        ),
    ],
    ids=["naive", "timedelta", "end of daylight saving time"],
)
@pytest.mark.parametrize("last", [[], [done(20, 21, CompareAndSet(9, 9), False)]], ids=["unique", "search"])
def test_datetime_timestamps_give_the_verdicts_of_numbers(stamp, last):
    assert check(Register(), stamped([*STALE, *last], stamp)).verdict is Verdict.NOT_LINEARIZABLE
    good = stamped([*STALE[:-1], replace(STALE[-1], output=3), *last], stamp)
    result = check(Register(), [*good, replace(good[3], return_at=float("inf"))])
    assert result
    assert f"[{stamp(2)}, never]" in result.explain()
    with pytest.raises(ValueError, match="must not be earlier"):
        done(stamp(6), stamp(4), Read(), 1)
