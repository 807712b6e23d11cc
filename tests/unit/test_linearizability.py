"""The linearizability checker: recorded histories with known verdicts, hand-written ones, and its models.

In the tables of the models, a step is an input with its output, or an input alone when its client never
learned the outcome. Random histories are among the property tests.

The recorded histories are the test data of the Porcupine checker, and are not part of this repository.
`RAFTCOORD_TEST_HISTORIES` names a directory with `etcd/`, `kv/` and a file of verdicts (see `VERDICTS`).
Without that variable, their tests are skipped.
"""

import os
import re
from collections.abc import Callable, Iterable
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import Any, TypeAlias, cast

import pytest

from raftcoord.objects.variable.handle import UNSET
from raftcoord.testing.linearizability import UNKNOWN, Model, Operation, Verdict, check, partition
from raftcoord.testing.models import (
    Acquire,
    Add,
    CompareAndSet,
    CompareRevisionAndSet,
    Delete,
    Get,
    GetNow,
    GetVersioned,
    LockModel,
    Read,
    Register,
    RegisterModel,
    RegisterState,
    Release,
    SessionEnd,
    Set,
    TryAcquire,
    Write,
)
from simulator.checks.queue_model import (
    Drain,
    GiveBack,
    Put,
    PutMany,
    QueueModel,
    QueueState,
    Return,
    Size,
    Take,
    TakeBatch,
    check_queue,
    resolve_unknown_puts,
)
from tests.support.history_helpers import done, in_turn, is_linearizable, lost, naive

HISTORIES_DIRECTORY = os.environ.get("RAFTCOORD_TEST_HISTORIES", "")
HISTORIES = Path(HISTORIES_DIRECTORY)
# Each line has the relative path of a history, and "valid" or "invalid".
VERDICTS = (
    dict(line.split() for line in (HISTORIES / "verdicts.txt").read_text("utf-8").splitlines())
    if HISTORIES_DIRECTORY
    else {}
)
needs_histories = pytest.mark.skipif(not HISTORIES_DIRECTORY, reason="RAFTCOORD_TEST_HISTORIES is not set")
LINE_PATTERNS = {
    "etcd": re.compile(
        r"INFO\s+jepsen\.util - (?P<process>\d+)\s+:(?P<type>\w+)\s+:(?P<f>\w+)\s+(?P<value>.*)"
    ),
    "kv": re.compile(
        r"\{:process (?P<process>\d+), :type :(?P<type>\w+), :f :(?P<f>\w+), "
        r':key "(?P<key>\w+)", :value (?:"(?P<value>.*)"|nil)\}'
    ),
}

# Recorded histories.


class EtcdModel:
    """One register with `:read`, `:write` and `:cas`."""

    def initial(self) -> str:
        return "nil"

    def step(self, state: str, made: tuple[str, str], output: Any) -> Iterable[str]:
        function, value = made
        if function == "read":
            return (state,) if output in (state, UNKNOWN) else ()
        if function == "write":
            return (value,)
        expected, new = value.strip("[]").split()
        holds = state == expected
        return (new if holds else state,) if output in (holds, UNKNOWN) else ()


class KvModel:
    """The string under one key."""

    def initial(self) -> str:
        return ""

    def step(self, state: str, made: tuple[str, str], output: Any) -> Iterable[str]:
        function, value = made
        if function == "get":
            return (state,) if output in (state, UNKNOWN) else ()
        return (value if function == "put" else state + value,)


def register_input(function: str, value: str) -> Read | Write | CompareAndSet:
    if function == "cas":
        return CompareAndSet(*value.strip("[]").split())
    return Read() if function == "read" else Write(value)


def recorded(name: str) -> list[list[Operation]]:
    """Read a history, one list of operations for each key."""
    pattern = LINE_PATTERNS[name.partition("/")[0]]
    keys: dict[int, str] = {}
    open_calls: dict[str, Operation] = {}
    ended: list[Operation] = []
    for time, line in enumerate((HISTORIES / name).read_text("utf-8").splitlines()):
        match = pattern.fullmatch(line)
        assert match, line
        process, kind, function, value = match.group("process", "type", "f", "value")
        if kind == "invoke":
            call = open_calls[process] = lost(time, (function, value), int(process))
            keys[time] = match.groupdict().get("key", "")
            continue
        call = open_calls.pop(process)
        if kind == "info":
            ended.append(call)
        elif (function, kind) != ("read", "fail"):
            output = {"read": value, "get": value, "cas": kind == "ok"}.get(function)
            ended.append(replace(call, return_at=time, output=output))
    ended += open_calls.values()
    return list(partition(ended, key=lambda operation: keys[int(operation.call_at)]).values())


@needs_histories
@pytest.mark.parametrize("name", VERDICTS)
def test_linearizability_checker_matches_known_verdicts_of_recorded_histories(name: str) -> None:
    model = EtcdModel() if name.startswith("etcd") else KvModel()
    results = [check(model, operations, steps_max=20_000) for operations in recorded(name)]
    assert all(result.verdict is not Verdict.UNDECIDED for result in results)
    is_valid = all(result.verdict is Verdict.LINEARIZABLE for result in results)
    assert is_valid == (VERDICTS[name] == "valid")
    if name.startswith("etcd"):
        history = [
            replace(operation, input=register_input(*operation.input)) for operation in recorded(name)[0]
        ]
        result = check(Register("nil"), history, steps_max=20_000)
        assert (bool(result), result.verdict) == (is_valid, results[0].verdict)


@needs_histories
def test_every_recorded_porcupine_history_has_expected_verdict() -> None:
    files = {str(file.relative_to(HISTORIES)) for file in HISTORIES.glob("*/*")}
    assert files == set(VERDICTS)
    assert sorted(set(VERDICTS.values())) == ["invalid", "valid"]


# The checker.


def test_indeterminate_operation_linearizes_any_time_after_call_or_never() -> None:
    model = RegisterModel()
    first, unknown = done(0, 1, Set(1), None), lost(2, Set(2))
    assert is_linearizable(model, [unknown])
    assert is_linearizable(model, [first, unknown, done(8, 9, Get(), 1)])
    assert is_linearizable(model, [first, unknown, done(3, 4, Get(), 1), done(8, 9, Get(), 2)])
    assert is_linearizable(model, [first, unknown, done(8, 9, Set(3), None), done(10, 11, Get(), 2)])
    assert not is_linearizable(model, [first, done(0, 1, Get(), 2), unknown])
    assert not is_linearizable(model, [first, unknown, done(3, 4, Get(), 2), done(5, 6, Get(), 1)])


def test_overlapping_operations_linearize_in_any_single_order() -> None:
    model = RegisterModel()
    sets = [done(0, 10, Set(1), None, 1), done(0, 10, Set(2), None, 2)]
    for seen in (1, 2):
        assert is_linearizable(model, [*sets, done(11, 12, Get(), seen)])
        assert is_linearizable(model, [*sets, done(1, 2, Get(), 3 - seen), done(3, 4, Get(), seen)])
    assert not is_linearizable(model, [*sets, done(11, 12, Get(), 1), done(13, 14, Get(), 2)])
    assert not is_linearizable(
        model, [*sets, *(done(time, time + 1, Get(), 1 + time % 4 // 2) for time in (1, 3, 5))]
    )


def test_linearizability_checker_treats_equal_timestamps_as_overlap() -> None:
    model = RegisterModel()
    assert is_linearizable(model, [done(0, 1, Get(), 1), done(1, 2, Set(1), None)])
    assert is_linearizable(model, [done(1, 1, Get(), 1), done(1, 1, Set(1), None)])
    assert not is_linearizable(model, [done(0, 1, Get(), 1), done(1.001, 2, Set(1), None)])


def test_operation_with_result_but_no_return_time_must_linearize() -> None:
    model = RegisterModel()
    assert is_linearizable(model, [done(0, inf, Get(), 1), done(5, 6, Set(1), None)])
    assert not is_linearizable(model, [done(0, inf, Get(), 2), done(5, 6, Set(1), None)])


class CoinModel:
    """`flip` returns nothing and leaves either side up; `look` returns the side."""

    def initial(self) -> str:
        return "heads"

    def step(self, state: str, made: str, output: Any) -> Iterable[str]:
        if made == "flip":
            return ("heads", "tails")
        return (state,) if output in (state, UNKNOWN) else ()


def test_linearizability_checker_supports_nondeterministic_models() -> None:
    model, flip = CoinModel(), ("flip", None)
    assert not is_linearizable(model, in_turn(("look", "tails")))
    for side in ("heads", "tails"):
        assert is_linearizable(model, in_turn(flip, ("look", side), flip, ("look", "tails")))
        assert is_linearizable(model, in_turn("flip", ("look", "heads"), ("look", side)))
    assert not is_linearizable(model, in_turn(flip, ("look", "tails"), ("look", "heads")))
    assert check(model, in_turn(flip)).states == ("heads", "tails")
    assert "resulting state: 'heads' or 'tails'" in check(model, in_turn(flip)).explain()


def crowd(count: int, seen: int) -> list[Operation]:
    """Build a history of overlapping sets, and a read after them."""
    sets = [done(0, 100, Set(number), None, number) for number in range(count)]
    return [*sets, done(101, 102, Get(), seen)]


def test_linearizability_search_is_undecided_at_step_limit() -> None:
    good, bad = crowd(8, 0), crowd(8, -1)
    steps = check(RegisterModel(), bad).steps
    assert check(RegisterModel(), bad, steps_max=steps + 1).verdict is Verdict.NOT_LINEARIZABLE
    for steps_max in (0, 1, 100, steps - 1):
        result = check(RegisterModel(), bad, steps_max=steps_max)
        assert (result.verdict, result.steps) == (Verdict.UNDECIDED, steps_max)
        assert "undecided" in result.explain()
        assert result.blocked
    found = check(RegisterModel(), good)
    assert found.verdict is Verdict.LINEARIZABLE
    assert check(RegisterModel(), good, steps_max=found.steps).verdict is Verdict.LINEARIZABLE
    assert check(RegisterModel(), good, steps_max=found.steps - 1).verdict is Verdict.UNDECIDED


@pytest.mark.parametrize(
    "made",
    [
        [Set(number) for number in range(40)],
        [Set(1), Set(2), Set(3)] * 13,
        [Add(1)] * 40,
        [Set(0), Add(1)] * 20,
    ],
    ids=["different sets", "same sets", "adds", "sets and adds"],
)
def test_linearizability_search_prunes_subsets_of_indeterminate_operations(made: list[Any]) -> None:
    history = [lost(number, operation_input) for number, operation_input in enumerate(made)]
    history += [done(100 + 2 * turn, 101 + 2 * turn, Get(), seen) for turn, seen in enumerate((1, 2, 3))]
    model = RegisterModel()
    assert check(model, history, steps_max=300).verdict is Verdict.LINEARIZABLE
    never_set = done(200, 201, Get(), -1)
    assert check(model, [*history, never_set], steps_max=20_000).verdict is Verdict.NOT_LINEARIZABLE


def test_longest_linearization_ends_with_completed_operation() -> None:
    history = [done(0, 1, Set(1), None), lost(2, Set(2)), done(3, 4, Get(), 3)]
    result = check(RegisterModel(), history)
    assert result.longest == (history[0],)
    assert result.states == (RegisterState(1, 1, False),)


def test_linearizability_failure_lists_longest_order_and_blocked_operations() -> None:
    history = [
        done(0, 1, Set(1), None, 1),
        lost(2, Set(2), 2),
        done(3, 4, Get(), 2, 3),
        done(5, 8, Get(), 1, 4),
        done(6, 7, Get(), 3, 5),
        done(9, 10, Get(), 2, 6),
    ]
    result = check(RegisterModel(), history)
    assert result.verdict is Verdict.NOT_LINEARIZABLE
    assert result.longest == tuple(history[:3])
    assert result.blocked == (history[4], history[3])
    assert result.explain().splitlines() == [
        f"not linearizable: 3 of 6 operations linearized in {result.steps} steps",
        "longest linearization:",
        "  1. [0, 1] client 1: Set(value=1) -> None",
        "  2. [2, never] client 2: Set(value=2) -> UNKNOWN",
        "  3. [3, 4] client 3: Get() -> 2",
        "resulting state: RegisterState(value=2, revision=1, exact=False)",
        "one of these had to come next, and none could:",
        "  - [6, 7] client 5: Get() -> 3",
        "  - [5, 8] client 4: Get() -> 1",
    ]


def test_linearizability_explanation_is_truncated() -> None:
    puts = in_turn(*((Put(number), None) for number in range(100)))
    takes = [done(300 + number, 400, Take(), 99, number) for number in range(30)]
    lines = check(QueueModel(), [*puts, *takes]).explain().splitlines()
    assert lines[2:4] == ["  ... 80 operations", "  81. [160, 161] client 0: Put(value=80) -> None"]
    assert lines[-2:] == ["  - [319, 400] client 19: Take(loan=None) -> 99", "  ... 10 more"]


def test_linearization_omits_unneeded_indeterminate_operations() -> None:
    result = check(RegisterModel(), [lost(0, Set(5)), *in_turn((Set(1), None), (Get(), 1))])
    assert (len(result.longest), result.blocked) == (2, ())
    assert result.explain().startswith("linearizable: 2 of 3 operations linearized")
    assert "the others have unknown outcomes" in result.explain()
    empty = check(RegisterModel(), [])
    assert (empty.verdict, empty.longest, empty.steps) == (Verdict.LINEARIZABLE, (), 0)


def test_linearizability_checker_accepts_unhashable_inputs() -> None:
    class Stack(RegisterModel):
        def step(self, state: Any, operation_input: Any, output: Any) -> Iterable[Any]:
            return super().step(state, operation_input[0], output)

    assert is_linearizable(Stack(), [lost(0, [Set(1)]), lost(0, [Set(1)]), done(0, 1, [Get()], 1)])


def test_history_operation_rejects_impossible_timestamps() -> None:
    with pytest.raises(ValueError, match=r"return_at \(1\) must not be earlier"):
        done(2, 1, Get(), 1)
    with pytest.raises(ValueError, match=r"return_at \(nan\) must not be earlier"):
        done(2, float("nan"), Get(), 1)
    with pytest.raises(ValueError, match=r"must have return_at=math\.inf"):
        done(1, 2, Get(), UNKNOWN)


def test_history_partition_by_key_keeps_operation_order() -> None:
    history = in_turn(("b", 1), ("a", 2), ("b", 3))
    groups = partition(history, key=lambda operation: operation.input)
    assert list(groups.items()) == [("b", [history[0], history[2]]), ("a", [history[1]])]


# The models.


Steps: TypeAlias = list[Any]
Table: TypeAlias = dict[str, tuple[bool, Steps]]

AT_7: Steps = [(Set(1), None), (GetVersioned(), (1, 7))]
REGISTER: Table = {
    "set, get": (True, [(Set(1), None), (Get(), 1)]),
    "stale read": (False, [(Set(1), None), (Set(2), None), (Get(), 1)]),
    "value from nowhere": (False, [(Set(1), None), (Get(), 2)]),
    "get of unset": (False, [(Get(), UNSET)]),
    "get_now": (True, [(GetNow(), UNSET), (Set(1), None), (GetNow(), 1)]),
    "get_now misses a value": (False, [(Set(1), None), (GetNow(), UNSET)]),
    "get_now of unset": (False, [(GetNow(), 1)]),
    "add": (True, [(Add(2), 2), (Add(3), 5), (Set(1), None), (Add(1), 2), (Get(), 2)]),
    "lost update": (False, [(Add(1), 1), (Add(1), 1)]),
    "add loses a set": (False, [(Set(5), None), (Add(1), 1)]),
    "add to text": (False, [(Set("a"), None), (Add(1), 1)]),
    "delete": (True, [(Delete(), False), (Set(1), None), (Delete(), True), (GetNow(), UNSET), (Add(1), 1)]),
    "delete of nothing": (False, [(Delete(), True)]),
    "delete that missed": (False, [(Set(1), None), (Delete(), False)]),
    "value after delete": (False, [(Set(1), None), (Delete(), True), (Get(), 1)]),
    "compare": (True, [(CompareAndSet(UNSET, 1), True), (CompareAndSet(1, 2), True), (Get(), 2)]),
    "compare fails": (True, [(CompareAndSet(1, 2), False), (Set(1), None), (CompareAndSet(UNSET, 2), False)]),
    "failed compare sets": (False, [(Set(1), None), (CompareAndSet(3, 2), False), (Get(), 2)]),
    "compare must hold": (False, [(Set(1), None), (CompareAndSet(2, 3), True)]),
    "compare must not fail": (False, [(Set(1), None), (CompareAndSet(1, 3), False)]),
    "revisions": (True, [*AT_7, (Set(1), None), (GetVersioned(), (1, 9))]),
    "versioned value": (False, [(Set(1), None), (GetVersioned(), (2, 7))]),
    "versioned of unset": (False, [(GetVersioned(), (UNSET, 0))]),
    "revision of unset": (False, [(Set(1), None), (GetVersioned(), (1, 0))]),
    "revision changes": (False, [*AT_7, (GetVersioned(), (1, 8))]),
    "revision stays": (False, [*AT_7, (Set(1), None), (GetVersioned(), (1, 7))]),
    "revision shrinks": (False, [*AT_7, (Add(1), 2), (GetVersioned(), (2, 6))]),
    "revisions grow over a delete": (
        False,
        [*AT_7, (Delete(), True), (Set(1), None), (GetVersioned(), (1, 7))],
    ),
    "two sets take two revisions": (False, [(Set(1), None), (Set(2), None), (GetVersioned(), (2, 1))]),
    "failed compare takes none": (True, [*AT_7, (CompareAndSet(2, 2), False), (GetVersioned(), (1, 7))]),
    "by revision": (
        True,
        [(CompareRevisionAndSet(0, 1), True), (CompareRevisionAndSet(4, 2), True), (GetVersioned(), (2, 5))],
    ),
    "by revision that must be larger": (False, [(CompareRevisionAndSet(4, 2), True)]),
    "by revision 0 that is set": (False, [(Set(1), None), (CompareRevisionAndSet(0, 2), True)]),
    "by revision 0 must not fail": (False, [(CompareRevisionAndSet(0, 1), False)]),
    "by revision fails": (
        True,
        [
            (CompareRevisionAndSet(3, 1), False),
            (Set(1), None),
            (CompareRevisionAndSet(3, 2), False),
            (Get(), 1),
        ],
    ),
    "by revision must not fail": (False, [*AT_7, (CompareRevisionAndSet(7, 2), False)]),
    "by an old revision": (False, [*AT_7, (Set(2), None), (CompareRevisionAndSet(7, 2), True)]),
    "by revision, then the same": (
        False,
        [(Set(1), None), (CompareRevisionAndSet(7, 2), True), (GetVersioned(), (2, 7))],
    ),
    "unknown set": (True, [Set(1), (GetNow(), UNSET), (Get(), 1), (GetVersioned(), (1, 3))]),
    "unknown set undone": (False, [Set(1), (Get(), 1), (GetNow(), UNSET)]),
    "unknown set takes a revision": (False, [*AT_7, Set(2), (Get(), 2), (GetVersioned(), (2, 7))]),
    "unknown add": (True, [Add(1), (Set(5), None), (Get(), 6)]),
    "unknown add happens once": (False, [Add(1), (Set(5), None), (Get(), 7)]),
    "unknown delete": (True, [Delete(), (Set(5), None), (GetNow(), UNSET)]),
    "unknown compare": (True, [CompareAndSet(5, 6), (Set(5), None), (Get(), 6)]),
    "unknown compare fails": (False, [CompareAndSet(4, 6), (Set(5), None), (Get(), 6)]),
    "unknown by revision": (True, [CompareRevisionAndSet(3, 6), (Set(5), None), (GetVersioned(), (6, 4))]),
    "unknown by revision that is too small": (
        False,
        [(Set(5), None), (GetVersioned(), (5, 4)), CompareRevisionAndSet(3, 6), (Get(), 6)],
    ),
    "unknown reads": (True, [Get(), GetNow(), GetVersioned(), (Set(1), None), (Get(), 1)]),
}

RELEASED: Steps = [(Acquire(1), 3), (Release(3), None)]
LOCK: Table = {
    "in turn": (True, [*RELEASED, (Acquire(2), 8), (Release(8), None)]),
    "held twice": (False, [(Acquire(1), 3), (Acquire(2), 4)]),
    "held twice by one": (False, [(Acquire(1), 3), (Acquire(1), 4)]),
    "fence stays": (False, [*RELEASED, (Acquire(2), 3)]),
    "fence shrinks": (False, [*RELEASED, (TryAcquire(2), 2)]),
    "try": (True, [(TryAcquire(1), 3), (TryAcquire(2), None), (Release(3), None), (TryAcquire(2), 4)]),
    "try of a held lock": (False, [(Acquire(1), 3), (TryAcquire(2), 4)]),
    "try of a free lock": (False, [(TryAcquire(1), None)]),
    "release of a free lock": (False, [(Release(3), None)]),
    "release of another grant": (False, [(Acquire(1), 3), (Release(2), None)]),
    "released twice": (False, [*RELEASED, (Release(3), None)]),
    "session may end": (True, [(Acquire(1), 3), SessionEnd(1), (Acquire(2), 4)]),
    "session need not end": (
        True,
        [(Acquire(1), 3), SessionEnd(1), (TryAcquire(2), None), (Release(3), None)],
    ),
    "session of another": (False, [(Acquire(1), 3), SessionEnd(2), (Acquire(2), 4)]),
    "session has ended": (False, [(Acquire(1), 3), (SessionEnd(1), None), (TryAcquire(2), None)]),
    "session without the lock": (True, [(SessionEnd(1), None), (Acquire(2), 3), (TryAcquire(1), None)]),
    "session ends once": (False, [(Acquire(1), 3), SessionEnd(1), (Acquire(2), 4), (Acquire(1), 5)]),
    "release after the session": (False, [(Acquire(1), 3), (SessionEnd(1), None), (Release(3), None)]),
    "unknown acquire": (True, [Acquire(1), (TryAcquire(2), None)]),
    "unknown acquire holds": (False, [Acquire(1), (TryAcquire(2), None), (TryAcquire(2), 3)]),
    "unknown acquire and end": (True, [Acquire(1), (TryAcquire(2), None), SessionEnd(1), (TryAcquire(2), 3)]),
    "unknown acquire takes a fence": (
        False,
        [*RELEASED, Acquire(1), (TryAcquire(2), None), SessionEnd(1), (Acquire(2), 4)],
    ),
    "unknown try": (True, [(Acquire(2), 1), TryAcquire(1), (Release(1), None), (TryAcquire(2), None)]),
    "unknown release": (True, [(Acquire(1), 3), Release(3), (TryAcquire(2), None), (Acquire(2), 4)]),
    "unknown release of another grant": (False, [(Acquire(1), 3), Release(2), (Acquire(2), 4)]),
    "release of a fence learned later": (True, [Acquire(1), (Release(5), None), (Acquire(2), 6)]),
    "fences after that one": (False, [Acquire(1), (Release(5), None), (Acquire(2), 5)]),
}

PUT_12: Steps = [(Put(1), None), (Put(2), None)]
QUEUE: Table = {
    "first in, first out": (True, [*PUT_12, (Size(), 2), (Take(), 1), (Take(), 2), (Size(), 0)]),
    "out of order": (False, [*PUT_12, (Take(), 2)]),
    "lost item": (False, [*PUT_12, (Take(), 1), (Put(3), None), (Take(), 3)]),
    "taken twice": (False, [*PUT_12, (Take(), 1), (Take(), 1)]),
    "taken from nothing": (False, [(Take(), 1)]),
    "taken before it was put": (False, [(Take(), 1), (Put(1), None)]),
    "size": (False, [*PUT_12, (Size(), 1)]),
    "the same item twice": (True, [*PUT_12, (Put(1), None), (Take(), 1), (Take(), 2), (Take(), 1)]),
    "many": (True, [(PutMany((1, 2)), None), (Put(3), None), (TakeBatch(2), [1, 2]), (Drain(), [3])]),
    "many out of order": (False, [(PutMany((1, 2)), None), (Take(), 2)]),
    "part of many": (False, [(PutMany((1, 2)), None), (Drain(), [1])]),
    "batch out of order": (False, [*PUT_12, (TakeBatch(2), [2, 1])]),
    "small batch": (False, [*PUT_12, (TakeBatch(3), [1, 2])]),
    "drain": (True, [(Drain(), []), *PUT_12, (Drain(), [1, 2]), (Drain(), [])]),
    "drain leaves some": (False, [*PUT_12, (Drain(), [1])]),
    "drain misses all": (False, [*PUT_12, (Drain(), [])]),
    "drained twice": (False, [*PUT_12, (Drain(), [1, 2]), (Take(), 1)]),
    "came back": (True, [*PUT_12, (Take(), 1), GiveBack((1,)), (Take(), 1), (Take(), 2)]),
    "came back late": (True, [*PUT_12, (Take(), 1), GiveBack((1,)), (Take(), 2), (Take(), 1)]),
    "came back together": (
        True,
        [*PUT_12, (Drain(), [1, 2]), GiveBack((1,)), GiveBack((2,)), (Drain(), [1, 2])],
    ),
    "came back for certain": (False, [*PUT_12, (Take(), 1), (GiveBack((1,)), None), (Take(), 2)]),
    "came back to the end": (
        False,
        [*PUT_12, (Take(), 1), GiveBack((1,)), (Put(3), None), (Drain(), [2, 3, 1])],
    ),
    "came back twice": (False, [*PUT_12, (Take(), 1), GiveBack((1,)), (Take(), 1), (Take(), 1)]),
    "unknown put": (True, [Put(1), (Size(), 0), (Take(), 1)]),
    "unknown put happens once": (False, [Put(1), (Take(), 1), (Take(), 1)]),
    "unknown put of many": (True, [PutMany((1, 2)), (Size(), 0), (Drain(), [1, 2])]),
    "unknown put of half": (False, [PutMany((1, 2)), (Drain(), [1])]),
    "unknown take": (True, [*PUT_12, Take(), (Size(), 2), (Take(), 2)]),
    "unknown take takes one": (False, [*PUT_12, (Put(3), None), Take(), (Take(), 3)]),
    "unknown batch": (True, [*PUT_12, (Put(3), None), TakeBatch(2), (Take(), 3)]),
    "unknown batch is whole": (False, [*PUT_12, TakeBatch(2), (Take(), 2)]),
    "unknown drain": (True, [*PUT_12, Drain(), (Size(), 0), (Put(3), None), (Take(), 3)]),
    "unknown size": (True, [*PUT_12, Size(), (Take(), 1)]),
    "unknown take returns": (True, [*PUT_12, Take("a"), (Size(), 1), Return("a"), (Drain(), [1, 2])]),
    "unknown take stays away": (False, [*PUT_12, Take(), (Size(), 1), Return("a"), (Drain(), [1, 2])]),
    "returns once": (False, [*PUT_12, Take("a"), (Take(), 2), Return("a"), (Take(), 1), (Take(), 1)]),
    "returns in order": (
        True,
        [*PUT_12, Drain("a"), (Size(), 0), Return("a"), (Put(3), None), (Drain(), [1, 2, 3])],
    ),
}
BOUNDED: Table = {
    "full": (True, [*PUT_12, (Take(), 1), (Put(3), None), (Drain(), [2, 3])]),
    "overfull": (False, [*PUT_12, (Put(3), None)]),
    "many at once": (True, [(PutMany((1, 2)), None), (Size(), 2)]),
    "many over the bound": (False, [(Put(1), None), (PutMany((2, 3)), None)]),
    "unknown put waits": (False, [*PUT_12, Put(3), (Size(), 3)]),
    "came back over the bound": (
        True,
        [*PUT_12, (Take(), 1), GiveBack((1,)), (Put(3), None), (Drain(), [1, 2, 3])],
    ),
}
BATCHES: Table = {
    "a batch is first in line": (True, [TakeBatch(3), *PUT_12, (Drain(), []), (Drain(), [1, 2])]),
    "a drain never takes a part": (False, [TakeBatch(3), *PUT_12, (Drain(), [1])]),
}
BOUNDED_BATCHES: Table = {
    "a put completes a batch": (True, [*PUT_12, (Put(3), None), (TakeBatch(3), [1, 2, 3]), (Size(), 0)]),
    "somebody else comes first": (False, [*PUT_12, (Put(3), None), (Size(), 3), (TakeBatch(3), [1, 2, 3])]),
    "too much is left": (False, [*PUT_12, (PutMany((3, 4)), None), (TakeBatch(1), [1]), (Size(), 3)]),
    "too much at once": (False, [(PutMany((1, 2, 3)), None), (TakeBatch(3), [1, 2, 3])]),
}
CASES: list[tuple[str, Callable[[list[Operation]], Model], Table]] = [
    ("register", lambda history: RegisterModel(), REGISTER),
    ("lock", lambda history: LockModel(), LOCK),
    ("queue", QueueModel, QUEUE),
    ("queue without foresight", lambda history: QueueModel(), QUEUE),
    ("bounded queue", lambda history: QueueModel(history, maxsize=2), BOUNDED),
    ("queue with batches", QueueModel, BATCHES),
    ("bounded queue with batches", lambda history: QueueModel(history, maxsize=2), BOUNDED_BATCHES),
]


@pytest.mark.parametrize(
    ("make", "good", "steps"),
    [
        pytest.param(make, good, steps, id=f"{kind}: {name}")
        for kind, make, table in CASES
        for name, (good, steps) in table.items()
    ],
)
def test_linearizability_models_accept_only_legal_histories(
    make: Callable[[list[Operation]], Model], good: bool, steps: Steps
) -> None:
    history = in_turn(*steps)
    result = check(make(history), history)
    assert result.verdict is (Verdict.LINEARIZABLE if good else Verdict.NOT_LINEARIZABLE), result.explain()
    assert naive(make(history), history) == good


@pytest.mark.parametrize("name", QUEUE)
def test_queue_history_preprocessing_does_not_change_verdict(name: str) -> None:
    good, steps = QUEUE[name]
    assert (check_queue(in_turn(*steps)).verdict is Verdict.LINEARIZABLE) == good


def test_model_test_cases_cover_each_operation_completed_and_indeterminate() -> None:
    steps = [step for _, _, table in CASES for _, case in table.values() for step in case]
    answered = {type(step[0]) for step in steps if type(step) is tuple}
    unknown = {type(step) for step in steps if type(step) is not tuple}
    assert answered ^ unknown == {Return}  # no client observes a `Return`


def test_queue_checker_resolves_indeterminate_puts_from_later_takes() -> None:
    put, many = lost(0, Put(1)), lost(1, PutMany((2, 3)))
    takes = [done(2, 9, Take(), 1), done(4, 8, Take(), 2)]
    assert resolve_unknown_puts([put, many, *takes]) == [
        done(0, 9, Put(1), None),
        done(1, 8, PutMany((2, 3)), None),
        *takes,
    ]
    assert resolve_unknown_puts([put, many]) == []
    size = done(2, 3, Size(), 1)
    assert resolve_unknown_puts([put, many, size]) == [put, many, size]
    again = done(3, 4, Put(1), None)
    assert resolve_unknown_puts([put, again, *takes]) == [put, again, *takes]
    for call_at, is_like_a_put in ((9, True), (9.5, False)):
        back = lost(call_at, GiveBack((1,)))
        assert resolve_unknown_puts([put, back, *takes]) == [
            put if is_like_a_put else done(0, 9, Put(1), None),
            back,
            *takes,
        ]
    too_late = lost(10, Put(1))
    assert resolve_unknown_puts([too_late, *takes]) == [too_late, *takes]


def test_queue_model_defers_ordering_of_overlapping_puts() -> None:
    puts = [done(2 * number, 2 * number + 3, Put(number), None) for number in range(30)]

    def with_takes(*values: int) -> list[Operation]:
        return puts + [
            done(100 + 2 * turn, 101 + 2 * turn, Take(), value) for turn, value in enumerate(values)
        ]

    swapped = [number ^ 1 for number in range(30)]
    good, bad = with_takes(*swapped), with_takes(*swapped[:-4], 29, *swapped[-4:-2])
    assert check(QueueModel(good), good, steps_max=200).verdict is Verdict.LINEARIZABLE
    result = check(QueueModel(bad), bad, steps_max=500)
    assert result.verdict is Verdict.NOT_LINEARIZABLE
    assert str(result.states[0]) == "<queue [{26, 27, 28, 29}]>"
    assert check(QueueModel(), bad, steps_max=20_000).verdict is Verdict.UNDECIDED


def test_queue_model_keeps_indeterminate_takes_from_items_seen_elsewhere() -> None:
    history = in_turn(*((Put(number), None) for number in range(40)))
    history += [lost(100 + number, Take()) for number in range(20)]
    for turn, value in enumerate((*range(20), 25, 24)):
        history.append(done(200 + 2 * turn, 201 + 2 * turn, Take(), value))
    assert check_queue(history[:-1], steps_max=500).verdict is Verdict.LINEARIZABLE
    assert check_queue(history, steps_max=500).verdict is Verdict.NOT_LINEARIZABLE


def test_queue_model_uses_size_read_to_order_overlapping_puts() -> None:
    one, two = done(0, 9, Put(1), None), done(0, 9, Put(2), None)
    size = done(3, 4, Size(), 1)
    swapped = [done(5, 6, Take(), 1), done(10, 11, Take(), 2)]
    for first, second in ((one, two), (two, one)):
        history = [first, second, size, *swapped]
        assert check_queue(history).verdict is Verdict.LINEARIZABLE
        seen = [*history[:2], done(1, 2, Drain(), [])]
        assert check_queue(seen).verdict is Verdict.LINEARIZABLE
    early = [done(0, 1, Put(1), None), two, done(2, 3, Size(), 1), done(4, 5, Size(), 2)]
    assert check_queue([*early, done(10, 11, TakeBatch(2), [1, 2])]).verdict is Verdict.LINEARIZABLE
    assert check_queue([*early, done(10, 11, TakeBatch(2), [2, 1])]).verdict is Verdict.NOT_LINEARIZABLE
    # The puts overlap, but the queue held only 1 before the put of 2 was invoked.
    open_put = [done(0, 9, Put(1), None), done(3, 9, Put(2), None), done(10, 11, TakeBatch(2), [2, 1])]
    assert check_queue(open_put).verdict is Verdict.LINEARIZABLE
    assert check_queue([done(1, 2, Size(), 1), *open_put]).verdict is Verdict.NOT_LINEARIZABLE


def test_queue_model_state_prints_items_and_loans() -> None:
    history = [lost(0, Take("a")), lost(0, Return("a")), *in_turn((PutMany((1, 2)), None), (Put(3), None))]
    model = QueueModel(history)
    (put,) = model.step(model.initial(), PutMany((1, 2)), None)
    (both,) = model.step(cast("QueueState", put), Put(3), None)
    (taken,) = model.step(cast("QueueState", put), Take("a"), UNKNOWN)
    assert [str(put), str(both), str(taken)] == [
        "<queue [1, 2]>",
        "<queue [{1, 2, 3}]>",
        "<queue [2] loan 'a': [1]>",
    ]
