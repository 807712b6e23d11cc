"""Runs a test with many seeds on all cores, stops at the first failure, and shrinks and reports it.

Invariants:
  1. The test's code never runs in this process.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import msgspec
import pytest

from raftcoord.testing.accidents.report import TimelineEvent, abridge
from raftcoord.testing.accidents.worker import NO_RESPONSE, NOT_STARTED, Outcome, Task, WorkerSpec
from raftcoord.version import __version__

SEEDS_DEFAULT: Final = 10
XDIST_COUNT: Final = "PYTEST_XDIST_WORKER_COUNT"


class Worker:
    """A handle to a worker interpreter that runs one test; see `worker.py`."""

    def __init__(self, item: pytest.Item) -> None:
        path, names = str(item.path), item.nodeid.split("::")[1:]
        arguments = [str(argument) for argument in item.config.invocation_params.args]
        self._spec = WorkerSpec(arguments, "::".join([path, *names]))
        self._directory = item.config.invocation_params.dir
        self._process: subprocess.Popen[bytes] | None = None

    def _start(self) -> subprocess.Popen[bytes]:
        paths = os.pathsep.join(path or os.getcwd() for path in sys.path)
        process = subprocess.Popen(
            [sys.executable, "-P", "-m", "raftcoord.testing.accidents.worker"],
            cwd=self._directory,
            env={**os.environ, "PYTHONPATH": paths, "PYTHONHASHSEED": "0"},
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
        return Outcome(failure="the worker interpreter exited unexpectedly", kind=NOT_STARTED)

    def stop(self) -> None:
        """Kill the interpreter, to unblock another thread that is inside `run`."""
        if self._process is not None:
            self._process.kill()

    def close(self) -> None:
        """Kill the interpreter and wait for it to exit."""
        process, self._process = self._process, None
        if process is not None:
            process.kill()
            process.communicate()


def available_cores() -> int:
    """Return the number of workers to start: this pytest-xdist worker's share of the cores."""
    count = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return max(count // int(os.environ.get(XDIST_COUNT, "1")), 1)


class SeedSearch:
    """Searches for a failing seed in parallel.

    Args:
        progress: called with the number of seeds that have passed.
    """

    def __init__(self, item: pytest.Item, seeds: Sequence[int], progress: Callable[[int], object]) -> None:
        self._item, self._seeds, self._progress = item, iter(seeds), progress
        self._lock = threading.Lock()
        self._passed = 0
        self._jobs = min(available_cores(), len(seeds))
        self._workers = [Worker(item) for _ in range(self._jobs)]
        self.failed: tuple[int, Outcome] | None = None

    def run(self) -> None:
        """Run seeds until one fails or all have passed. A failure is stored in `failed`."""
        try:
            with ThreadPoolExecutor(self._jobs) as pool:
                for done in [pool.submit(self._work, worker) for worker in self._workers]:
                    done.result()
        finally:
            for worker in self._workers:
                worker.close()

    def _work(self, worker: Worker) -> None:
        while self.failed is None and (seed := self._next()) is not None:
            outcome = worker.run(Task(seed))
            with self._lock:
                if outcome.failure and self.failed is None:
                    self.failed = seed, outcome
                    for other in self._workers:
                        if other is not worker:
                            other.stop()
                elif self.failed is None:
                    self._passed += 1
                    self._progress(self._passed)

    def _next(self) -> int | None:
        with self._lock:
            return next(self._seeds, None)


def shrink_candidates(parts: Sequence[int]) -> Iterator[list[int]]:
    """Yield `parts` with one chunk removed, halving the chunk size from all parts down to one."""
    size = len(parts)
    while size >= 1:
        for start in range(0, len(parts), size):
            yield [*parts[:start], *parts[start + size :]]
        size //= 2


def shrink(run: Callable[[Task], Outcome], seed: int, outcome: Outcome) -> Outcome:
    """Skip as many faults as possible while the test fails in the same way; return that outcome."""
    skipped: list[int] = []
    is_smaller = True
    while is_smaller and outcome.injected:
        is_smaller = False
        for kept in shrink_candidates(outcome.injected):
            without = [*skipped, *(number for number in outcome.injected if number not in kept)]
            rerun = run(Task(seed, without))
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


def describe_failure(item: pytest.Item, seed: int, found: Outcome) -> str:
    """Replay a failing seed in a new interpreter, shrink it, and return the failure report."""
    file = os.path.relpath(item.path, item.config.invocation_params.dir)
    test = "::".join([file, *item.nodeid.split("::")[1:]])
    command = f'Reproduce with: pytest "{test}" --raftcoord-seed {seed}'
    if found.kind == NO_RESPONSE:
        return f"{found.failure}\n\n{command}"
    worker = Worker(item)
    try:
        rerun = worker.run(Task(seed))
        difference = first_difference(found, rerun)
        minimal = found if difference else shrink(worker.run, seed, rerun)
    finally:
        worker.close()
    parts = [f"Seed {seed} fails."]
    if found.kind == "raftcoord":
        parts = [
            f"With seed {seed}, raftcoord {__version__} itself violated a guarantee. This is not a "
            "bug in your code: please report it to the raftcoord developers, with the seed and the "
            "test."
        ]
    count = len(minimal.injected)
    kept = f"with {count} of {len(found.injected)} faults" if count else "without any faults"
    parts.append(f"Trace, reproduced {kept}:" if not difference else "Trace:")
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


def run_seeds(item: pytest.Item, seeds: Sequence[int], progress: Callable[[int], object]) -> None:
    """Run a test with each seed, and report the result through `pytest.fail` or `pytest.skip`."""
    search = SeedSearch(item, seeds, progress)
    search.run()
    if search.failed is None:
        return
    seed, outcome = search.failed
    if outcome.kind == "skipped":
        pytest.skip(outcome.failure)
    if outcome.kind == NOT_STARTED:
        raise RuntimeError(f"cannot run the test in a worker interpreter: {outcome.failure}")
    pytest.fail(describe_failure(item, seed, outcome), pytrace=False)
