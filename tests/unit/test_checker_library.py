"""The public linearizability checker in `raftcoord.testing`: results, the register model and the recorder."""

import asyncio
import itertools
import math
import os
import sqlite3
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftcoord import testing
from raftcoord.testing import (
    UNKNOWN,
    CompareAndSet,
    Operation,
    Read,
    Recorder,
    Register,
    Verdict,
    Write,
    check,
)
from tests.support.history_helpers import done, in_turn


def test_result_is_true_only_for_linearizable_history() -> None:
    good, bad = (in_turn((Write(1), None), (Read(), seen)) for seen in (1, 2))
    results = [check(Register(), good), check(Register(), bad), check(Register(), good, steps_max=1)]
    assert [result.verdict for result in results] == list(Verdict)
    assert [bool(result) for result in results] == [True, False, False]
    assert [bool(result.verdict) for result in results] == [True, False, False]
    assert ["steps_max" in result.explain() for result in results] == [False, False, True]
    assert repr(results[1]).startswith("<Result: not linearizable: 1 of 2 operations")


@pytest.mark.parametrize("history", [[], in_turn(Write(1), Read())], ids=["empty", "all unknown"])
def test_history_without_completed_operation_does_not_pass(history: list[Operation]) -> None:
    result = check(Register(), history)
    assert not result
    assert result.verdict is Verdict.LINEARIZABLE  # the simulator checks objects that no client reached
    assert result.explain() == f"nothing to check: no operation completed ({len(history)} recorded)"


def test_violation_by_first_operation_is_explained() -> None:
    lines = check(Register(), in_turn((Read(), 1))).explain().splitlines()
    assert lines[0].startswith("not linearizable: 0 of 1")
    assert lines[-2] == "  - [0, 1] client 0: Read() -> 1"
    assert "not the initial value" in lines[-1]


@pytest.mark.parametrize(("count", "last_line"), [(20, "Read() -> 2"), (21, "  ... 1 more")])
def test_explanation_lists_linearized_and_first_blocked_operations(count: int, last_line: str) -> None:
    reads = [done(2, 3, Read(), 2, client) for client in range(count)]
    lines = check(Register(1), [done(0, 1, Write(1), None), *reads]).explain().splitlines()
    assert lines[2] == "  1. [0, 1] client 0: Write(value=1) -> None"
    assert lines[-1].endswith(last_line)


def test_read_with_unknown_outcome_keeps_register_state() -> None:
    state = Register().initial()
    assert [*Register().step(state, Read(), UNKNOWN)] == [state]


@pytest.mark.parametrize(("a", "b"), [(1, 2), ([1], {"b": [2]}), ((1, []), "b")])
def test_register_accepts_only_valid_outputs(a: Any, b: Any) -> None:
    def passes(*steps: Any) -> bool:
        return bool(check(Register(initial=a), in_turn(*steps)))

    assert passes((Read(), a), Read(), (Write(b), "OK"), (Read(), b))
    assert not passes((Read(), None))
    assert not passes((Write(b), None), (Read(), a))
    assert passes((CompareAndSet(b, None), 0), (CompareAndSet(a, b), 1), (Read(), b))
    assert not passes((CompareAndSet(a, b), False))
    assert not passes((CompareAndSet(b, a), True))
    for unknown in (Write(b), CompareAndSet(a, b)):
        assert passes(unknown, (Read(), a), (Read(), b))
        assert not passes(unknown, (Read(), b), (Read(), a))
    assert not passes(CompareAndSet(b, None), (Read(), None))
    assert f"resulting state: {b!r}" in check(Register(), in_turn((Write(b), None))).explain()


def test_checker_errors_say_what_to_do() -> None:
    class ListModel:
        def initial(self) -> Any:
            return []

        def step(self, state: Any, operation_input: Any, output: Any) -> list[Any]:
            return [state]

    with pytest.raises(TypeError) as raised:
        check(ListModel(), [])
    assert "must be hashable" in raised.value.__notes__[0]
    with pytest.raises(ValueError, match=r"cannot check 'get': record Read\(\)"):
        check(Register(), in_turn(("get", 1)))
    with pytest.raises(ValueError, match="pass output=None"):
        Operation(client=0, call_at=0, return_at=1, input=Write(1))


def test_recorder_orders_overlapping_calls_and_includes_running_ones() -> None:
    recorder, started, finish = Recorder(), threading.Event(), threading.Event()

    def write() -> None:
        started.set()
        finish.wait()

    with ThreadPoolExecutor(1, "writer") as pool:
        pool.submit(recorder.call, Write(1), write)
        started.wait()
        try:
            assert recorder.call(Read(), int, "1", base=2) == 1
            running = recorder.history()
        finally:
            finish.set()
    assert running[0] == Operation(client="writer_0", call_at=1, input=Write(1))
    assert check(Register(), running)
    assert [(op.call_at, op.return_at, op.output) for op in recorder.history()] == [(1, 4, None), (2, 3, 1)]


@pytest.mark.parametrize("error", [TimeoutError, KeyboardInterrupt, ConnectionRefusedError])
def test_recorder_keeps_failed_call_unless_it_had_no_effect(error: type[BaseException]) -> None:
    def fail() -> None:
        raise error

    recorder = Recorder(no_effect=ConnectionRefusedError)
    with pytest.raises(error):
        recorder.call(Write(1), fail)
    recorder.call(Read(), lambda: None)
    recorder.call(Read(), lambda: 1)
    assert bool(check(Register(), recorder.history())) == (error is not ConnectionRefusedError)


def test_recorder_keeps_cancelled_task_and_rejects_unawaited_call() -> None:
    recorder = Recorder()

    async def main() -> None:
        task = asyncio.create_task(recorder.call_async(Write(1), asyncio.Event().wait), name="writer")
        assert await recorder.call_async(Read(), lambda: asyncio.sleep(0, 1)) == 1
        task.cancel()
        await asyncio.wait([task])
        with pytest.raises(TypeError, match="call_async"):
            _ = recorder.call(Write(2), asyncio.get_running_loop().create_future)

    asyncio.run(main())
    history = recorder.history()
    assert [(op.return_at, op.output) for op in history] == [(3, 1), (math.inf, UNKNOWN), (math.inf, UNKNOWN)]
    assert history[1].client == "writer"
    assert check(Register(), history)


def test_recorder_copies_mutable_values_and_keeps_uncopyable_ones() -> None:
    recorder, value, absent = Recorder(), [1], object()
    recorder.call(Read(), lambda: absent)
    recorder.call(Write(value), threading.Lock)
    recorder.call(Read(), lambda: value)
    value.append(2)
    history = recorder.history()
    assert (history[1].input, history[2].output) == (Write([1]), [1])
    assert check(Register(absent), history)


def test_recorder_refuses_calls_from_another_process(monkeypatch: pytest.MonkeyPatch) -> None:
    recorder = Recorder()
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: -1)
        with pytest.raises(RuntimeError, match="forked process"):
            recorder.call(Read(), int)


@pytest.mark.parametrize("is_atomic", [True, False])
@pytest.mark.parametrize("uses_asyncio", [False, True])
def test_checker_finds_lost_update_in_sqlite(is_atomic: bool, uses_asyncio: bool, tmp_path: Path) -> None:
    recorder, both_have_read = Recorder(), threading.Barrier(2)

    def sql(statement: str, *values: int) -> list[Any]:
        with closing(sqlite3.connect(tmp_path / "db", timeout=300, isolation_level=None)) as db:
            db.execute("PRAGMA synchronous = OFF")
            return db.execute(statement, values).fetchall() or [db.total_changes]

    def swap(value: int) -> bool:
        holds = sql("SELECT value FROM kv") == [(0,)]
        both_have_read.wait()
        condition = "value = 0" if is_atomic else "1"
        return holds and sql(f"UPDATE kv SET value = ? WHERE {condition}", value) == [1]

    async def main() -> None:
        await asyncio.gather(
            *(recorder.call_async(CompareAndSet(0, n), asyncio.to_thread, swap, n) for n in (1, 2))
        )

    sql("CREATE TABLE kv AS SELECT 0 AS value")
    if uses_asyncio:
        asyncio.run(main())
    else:
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(lambda n: recorder.call(CompareAndSet(0, n), swap, n), (1, 2)))
    result = check(Register(0), recorder.history())
    assert result.verdict is (Verdict.LINEARIZABLE if is_atomic else Verdict.NOT_LINEARIZABLE)


def test_recorder_loses_no_call_of_concurrent_threads() -> None:
    recorder, store, values = Recorder(), dict[str, int](), itertools.count()

    def client(_: int) -> None:
        for value in itertools.islice(values, 100):
            recorder.call(Write(value), store.__setitem__, "x", value)
            recorder.call(Read(), store.get, "x")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(client, range(4)))
    history = recorder.history()
    assert sorted(at for op in history for at in (op.call_at, op.return_at)) == list(range(1, 1601))
    assert check(Register(), history)


def test_testing_exports_are_documented_and_lazy() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/checker.md").read_text("utf-8")
    assert [name for name in testing.__all__ if not hasattr(testing, name) or name not in page] == []
    assert not hasattr(testing, "LockModel")
    code = "import sys, raftcoord.testing; print(*(m for m in sys.modules if 'raftcoord.testing.' in m))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True).split() == []
