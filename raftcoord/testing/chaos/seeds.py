"""Runs a test many times on all cores, stops at the first failure, and shrinks and reports it.

The systematic search (see `points.py`) comes first, then the seeds with their random faults.

Invariants:
  1. The test's code never runs in this process.
  2. The reported failure is that of the first failing task in order, however many cores run the tasks.
"""

import contextlib
import os
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import msgspec
import pytest

from raftcoord.local.debugger import without_debugger
from raftcoord.testing.chaos.messages import (
    NO_RESPONSE,
    NOT_STARTED,
    InterpreterSpec,
    Outcome,
    Task,
)
from raftcoord.testing.chaos.points import NO_FAULT
from raftcoord.testing.chaos.report import TimelineEvent, abridge
from raftcoord.version import __version__

SEEDS_DEFAULT: Final = 10
FAULT_FREE: Final = Task(1, fault=NO_FAULT)
XDIST_COUNT: Final = "PYTEST_XDIST_WORKER_COUNT"


class Interpreter:
    """A handle to a test interpreter that runs one test; see `interpreter.py`."""

    def __init__(self, item: pytest.Item) -> None:
        path, names = str(item.path), item.nodeid.split("::")[1:]
        arguments = [str(argument) for argument in item.config.invocation_params.args]
        self._spec = InterpreterSpec(arguments, "::".join([path, *names]))
        self._directory = item.config.invocation_params.dir
        self._environment = {"PYTHONHASHSEED": "0"}
        if item.config.option.basetemp and (factory := getattr(item.config, "_tmp_path_factory", None)):
            self._environment["PYTEST_DEBUG_TEMPROOT"] = str(factory.getbasetemp())
        self._process: subprocess.Popen[bytes] | None = None
        self._is_stopped = False

    def _start(self) -> subprocess.Popen[bytes]:
        paths = os.pathsep.join(path or os.getcwd() for path in sys.path)
        with without_debugger():  # a breakpoint would hang the simulated threads
            process = subprocess.Popen(
                [sys.executable, "-P", "-m", "raftcoord.testing.chaos.interpreter"],
                cwd=self._directory,
                env={**os.environ, "PYTHONPATH": paths, **self._environment},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
        assert process.stdin is not None
        process.stdin.write(msgspec.json.encode(self._spec) + b"\n")
        return process

    def run(self, task: Task) -> Outcome:
        """Run the test once, starting the interpreter if necessary."""
        for _ in range(2):  # without `fork`, an interpreter exits after one task
            if self._process is None:
                self._process = self._start()
            process = self._process
            assert process.stdin is not None
            assert process.stdout is not None
            with contextlib.suppress(OSError):
                process.stdin.write(msgspec.json.encode(task) + b"\n")
                process.stdin.flush()
            line = process.stdout.readline()
            if line:
                return msgspec.json.decode(line, type=Outcome)
            self.close()
            if self._is_stopped:
                break
        return Outcome(failure="the test interpreter exited unexpectedly", kind=NOT_STARTED)

    def stop(self) -> None:
        """Kill the interpreter, to unblock another thread that is inside `run`."""
        self._is_stopped = True
        if (process := self._process) is not None:
            process.kill()

    def close(self) -> None:
        """Kill the interpreter and wait for it to exit."""
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.communicate()


def available_cores() -> int:
    """Return the number of interpreters to start: this pytest-xdist worker's share of the cores."""
    count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return max(count // int(os.environ.get(XDIST_COUNT, "1")), 1)


def default_tasks(seeds: int) -> list[Task]:
    """Return the fault-free run, which adds the systematic runs, and a random run for each seed."""
    return [FAULT_FREE, *(Task(seed) for seed in range(1, seeds + 1))]


class Search:
    """Searches for a failing run in parallel.

    Args:
        progress: called with the number of runs that have passed, and the number of all runs.
    """

    def __init__(
        self, item: pytest.Item, tasks: Sequence[Task], progress: Callable[[int, int], object]
    ) -> None:
        self._tasks, self._progress = deque(tasks), progress
        self._lock = threading.Lock()
        self._total = len(tasks)
        self._passed = self._faults = 0
        self._seen: set[str] = set()
        self._reached: set[str] = set()
        self._warnings: dict[str, Task] = {}  # with the first run that had each
        self._doubts: list[str] | None = None  # those that every run has had
        self._is_replay = len(tasks) == 1 and tasks[0] is not FAULT_FREE  # a search may have no seeds
        self._responses: list[list[int]] = []  # of the fault-free run
        self._interpreters = [Interpreter(item) for _ in range(1 if self._is_replay else available_cores())]
        self._started: list[Interpreter] = []  # in task order, with the interpreter that got each task
        self._failed_position = 0
        self.failed: tuple[Task, Outcome] | None = None

    def run(self) -> None:
        """Run tasks until one fails or all have passed. A failure is stored in `failed`."""
        try:
            if self._is_replay and not self._tasks[0].fault:
                self._responses = self._interpreters[0].run(FAULT_FREE).responses
            self._run_next(self._interpreters[0])  # alone, because it may add tasks
            with ThreadPoolExecutor(len(self._interpreters)) as pool:
                for done in [pool.submit(self._work, interpreter) for interpreter in self._interpreters]:
                    done.result()
        finally:
            for interpreter in self._interpreters:
                interpreter.close()

    def coverage(self) -> str:
        """Describe what the runs that passed have covered."""
        return (
            f"runs: {self._passed}, faults injected: {self._faults}, "
            f"injection points reached: {len(self._reached)} of {len(self._seen)}"
        )

    def warnings(self) -> list[str]:
        """Return the reasons why the runs that passed may not have tested anything."""
        found = [f"{text} (replay with {_replay_options(task)})" for text, task in self._warnings.items()]
        return found if self._is_replay else [*found, *(self._doubts or ())]

    def _note_warnings(self, task: Task, outcome: Outcome) -> None:
        for text in outcome.warnings:
            self._warnings.setdefault(text, task)
        if self._is_replay and task.fault not in ("", NO_FAULT) and not outcome.systematic_fault:
            self._warnings[f"the test never reached the injection point of {task.fault}"] = task
        self._doubts = [text for text in outcome.doubts if self._doubts is None or text in self._doubts]

    def _work(self, interpreter: Interpreter) -> None:
        while self._run_next(interpreter):
            pass

    def _run_next(self, interpreter: Interpreter) -> bool:
        """Run the next task. Return False if there is none, or if a task has failed."""
        with self._lock:
            if not self._tasks or self.failed is not None:
                return False
            task, position = self._tasks.popleft(), len(self._started)
            self._started.append(interpreter)
        self._run_task(interpreter, task, position)
        return True

    def _run_task(self, interpreter: Interpreter, task: Task, position: int) -> None:
        task = msgspec.structs.replace(task, responses=self._responses)
        outcome = interpreter.run(task)
        with self._lock:
            if self.failed is not None and self._failed_position < position:
                return
            if outcome.failure:
                self.failed, self._failed_position = (task, outcome), position
                for later in self._started[position + 1 :]:  # earlier tasks go on, and may still fail
                    later.stop()
                return
            if task.fault == NO_FAULT and not self._is_replay:
                self._tasks.extendleft(Task(task.seed, fault=fault) for fault in reversed(outcome.candidates))
                self._total += len(outcome.candidates)
                self._responses = outcome.responses
            self._note_warnings(task, outcome)
            self._passed += 1
            self._faults += outcome.fault_count
            self._seen.update(outcome.seen)
            self._reached.update(outcome.reached)
            self._progress(self._passed, self._total)


def _replay_options(task: Task) -> str:
    return f"--raftcoord-seed {task.seed}" + (f" --raftcoord-fault {task.fault}" if task.fault else "")


def shrink_candidates(parts: Sequence[int]) -> Iterator[list[int]]:
    """Yield `parts` with one chunk removed, halving the chunk size from all parts down to one."""
    size = len(parts)
    while size >= 1:
        for start in range(0, len(parts), size):
            yield [*parts[:start], *parts[start + size :]]
        size //= 2


def shrink(run: Callable[[Task], Outcome], task: Task, outcome: Outcome) -> Outcome:
    """Skip as many faults as possible while the test fails in the same way; return that outcome."""
    skipped: list[int] = []
    is_smaller = True
    while is_smaller and outcome.injected:
        is_smaller = False
        for kept in shrink_candidates(outcome.injected):
            without = [*skipped, *(number for number in outcome.injected if number not in kept)]
            rerun = run(msgspec.structs.replace(task, skipped=without))
            if rerun.kind == outcome.kind and len(rerun.injected) < len(outcome.injected):
                skipped, outcome, is_smaller = without, rerun, True
                break
    return outcome


def first_difference(one: Outcome, other: Outcome) -> str:
    """Describe the first difference between two runs of one seed; return "" if they are identical."""
    for before, after in zip(one.lines, other.lines, strict=False):
        if before != after:
            return f"{TimelineEvent(*before)}\n{TimelineEvent(*after)}"
    if len(one.lines) != len(other.lines):
        longer = max(one.lines, other.lines, key=len)
        return (
            f"only one run had this event:\n{TimelineEvent(*longer[min(len(one.lines), len(other.lines))])}"
        )
    return "" if one.kind == other.kind else f"{one.kind or 'passed'}\n{other.kind or 'passed'}"


def _trace_heading(found: Outcome, minimal: Outcome) -> str:
    if minimal.systematic_fault:
        return f"Trace, reproduced with one {minimal.systematic_fault}:"
    if minimal.injected:
        return f"Trace, reproduced with {len(minimal.injected)} of {len(found.injected)} faults:"
    if minimal.fault_count:
        return "Trace, reproduced with only the faults from cause():"
    return "Trace, reproduced without any faults:"


def describe_failure(item: pytest.Item, task: Task, found: Outcome) -> str:
    """Replay a failing run in a new interpreter, shrink it, and return the failure report."""
    seed = task.seed
    file = os.path.relpath(item.path, item.config.invocation_params.dir)
    test = "::".join([file, *item.nodeid.split("::")[1:]])
    command = f'Reproduce with: pytest "{test}" {_replay_options(task)}'
    if found.kind == NO_RESPONSE:
        return f"{found.failure}\n\n{command}"
    interpreter = Interpreter(item)
    try:
        rerun = interpreter.run(task)
        difference = first_difference(found, rerun)
        minimal = found if difference else shrink(interpreter.run, task, rerun)
    finally:
        interpreter.close()
    parts = [f"Seed {seed} fails."]
    if found.kind == "raftcoord":
        parts = [
            f"With seed {seed}, raftcoord {__version__} itself violated a guarantee. This is not a "
            "bug in your code: please report it to the raftcoord developers, with the seed and the "
            "test."
        ]
    parts.append("Trace:" if difference else _trace_heading(found, minimal))
    parts += abridge([TimelineEvent(*line) for line in minimal.lines])
    parts += ["", minimal.failure]
    if minimal.output:
        parts += ["", "Captured output:", minimal.output.rstrip()]
    if difference:
        parts += [
            "",
            "The test is not deterministic: replaying the seed gave a different run. The first "
            f"difference:\n{difference}",
        ]
    return "\n".join([*parts, "", command])


def run_tasks(item: pytest.Item, tasks: Sequence[Task], progress: Callable[[int, int], object]) -> Search:
    """Run a test with each task, and return the search if all pass. Otherwise fail or skip the test."""
    search = Search(item, tasks, progress)
    search.run()
    if search.failed is None:
        return search
    task, outcome = search.failed
    if outcome.kind == "skipped":
        pytest.skip(outcome.failure)
    if outcome.kind == NOT_STARTED:
        raise RuntimeError(f"cannot run the test in a test interpreter: {outcome.failure}")
    pytest.fail(describe_failure(item, task, outcome), pytrace=False)
