"""Runs the checks that cover a mutant: tests (fastest first), then seeds, then tests that start processes.

The first failing check kills the mutant. The kernel enforces each check's time limit, so the limit holds even
if the mutant never returns to the interpreter or the parent process is gone.
"""

import os
import signal
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, Literal, TypeAlias

import msgspec

from mutation.coverage_map import Check, CheckSuite, Failure
from mutation.fork_pool import run_forked
from mutation.functions import Installer, Mutant
from mutation.subprocesses import mutate_subprocesses

TESTS_CPU_S_MAX: Final = 10.0  # test budget per mutant, in recorded CPU time
PROCESSES_S_MAX: Final = 30.0  # the same for tests that start processes, in wall-clock time
SPARE_CPU_S: Final = 2.0  # a check's limit is this plus five times its recorded time
IDLE_LOOK_S: Final = 4.0
IDLE_CPU_S: Final = 0.1  # a hung process uses less across three samples, although a blocking call polls
TEXT_MAX: Final = 300
BEGUN, FINDING = "begun", "finding"

Outcome: TypeAlias = Literal["test", "seed", "time limit", "survived", "not reached", "equal", "invalid"]
CAUGHT: Final = frozenset({"test", "seed", "time limit"})
MISSED: Final = frozenset({"survived", "not reached"})


class Finding(msgspec.Struct, frozen=True):
    """The result of a mutant's checks: the failing check (`by`), its message, and the total CPU time."""

    outcome: Outcome
    by: str = ""
    text: str = ""
    cpu_s: float = 0.0


class Verdict(msgspec.Struct, frozen=True):
    """A mutant and its result. `function` and `change` identify the mutant even if its line has moved."""

    function: str
    change: str
    line: int
    kind: str
    finding: Finding

    @property
    def key(self) -> str:
        return f"{self.function}\n{self.change}"


class MutantRunner:
    """Tests mutants in `jobs` parallel processes, with at most `seeds` simulation seeds each."""

    def __init__(self, bench: CheckSuite, installer: Installer, *, jobs: int, seeds: int) -> None:
        self._bench = bench
        self._installer = installer
        self._jobs = jobs
        self._seeds = seeds

    def run(self, mutants: Iterable[Mutant]) -> Iterator[Verdict]:
        """Yield verdicts as they become available. Closing the iterator kills the running processes."""
        tasks = (
            (mutant, lambda folder, mutant=mutant: self._run_mutant(mutant, folder)) for mutant in mutants
        )
        for mutant, folder in run_forked(tasks, self._jobs):
            yield verdict_on(mutant, _finding(folder))

    def _run_mutant(self, mutant: Mutant, folder: Path) -> None:
        (folder / FINDING).write_bytes(msgspec.json.encode(self._find(mutant, folder)))

    def _find(self, mutant: Mutant, folder: Path) -> Finding:
        judges = self._checks_for(mutant)
        if not judges:
            return Finding("not reached")
        if not self._installer.install(mutant):
            return Finding("invalid")
        if any(judge.wall_s for judge in judges):
            mutate_subprocesses(mutant, self._bench.root, folder)
        _exit_when_idle()
        began = time.process_time()
        with (folder / BEGUN).open("w", buffering=1, encoding="utf-8") as begun:
            for judge in judges:
                begun.write(judge.name + "\n")
                _set_limits(judge)
                try:
                    self._bench.run_check(judge.name)
                except Failure as failure:
                    cpu_s = time.process_time() - began
                    outcome: Outcome = "test" if judge.seed is None else "seed"
                    return Finding(outcome, judge.name, str(failure)[:TEXT_MAX], cpu_s)
        return Finding("survived", cpu_s=time.process_time() - began)

    def _checks_for(self, mutant: Mutant) -> list[Check]:
        chosen, tests_cpu_s, processes_s = [], 0.0, 0.0
        for judge in self._bench.choose(mutant, self._seeds):
            if judge.wall_s:
                processes_s += judge.wall_s
            elif judge.seed is None:
                tests_cpu_s += judge.cpu_s
            is_short = processes_s <= PROCESSES_S_MAX if judge.wall_s else tests_cpu_s <= TESTS_CPU_S_MAX
            if is_short or self._bench.is_model(judge.name):
                chosen.append(judge)
        return chosen


def _set_limits(judge: Check) -> None:
    signal.setitimer(signal.ITIMER_PROF, SPARE_CPU_S + 5 * judge.cpu_s)
    if judge.wall_s:  # it waits for subprocesses, so its own CPU time cannot reveal a hang
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.setitimer(signal.ITIMER_REAL, 10 + 5 * judge.wall_s)


def _exit_when_idle() -> None:
    """Exit this process if it hangs. These tests never sleep in real time, so an idle process is hung.

    This measures CPU time instead of elapsed time, because a busy machine may schedule the process rarely.
    """
    used_s = [-1.0, 0.0]

    def look(number: int, frame: object) -> None:
        used_s.append(time.process_time())
        if used_s[-1] - used_s[-3] < IDLE_CPU_S:
            os._exit(1)

    signal.signal(signal.SIGALRM, look)
    signal.setitimer(signal.ITIMER_REAL, IDLE_LOOK_S, IDLE_LOOK_S)


def verdict_on(mutant: Mutant, finding: Finding) -> Verdict:
    """Combine a mutant's identity and its finding into a verdict."""
    change = mutant.change
    return Verdict(mutant.function.key, mutant.text, change.lines[0], change.kind, finding)


def _finding(folder: Path) -> Finding:
    """Read a child's finding. If the child was killed, the last check that it started has timed out."""
    if (folder / FINDING).is_file():
        return msgspec.json.decode((folder / FINDING).read_bytes(), type=Finding)
    begun = (folder / BEGUN).read_text(encoding="utf-8").splitlines() if (folder / BEGUN).is_file() else []
    if not begun:
        raise RuntimeError(
            f"the mutant's process ended before its first check:\n{(folder / 'output').read_text()}"
        )
    return Finding("time limit", begun[-1], "timed out")
