"""Mutation testing: inject small bugs, and check that the tests or the simulation catch them.

docs/internals/mutation-testing.md explains what is mutated, which checks run, and how to handle survivors.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import pytest
from hypothesis import Phase, settings

from mutation.coverage_map import CheckSuite
from mutation.fork_pool import run_forked
from mutation.functions import Function, Installer, Mutant, functions_in, mutants_of
from mutation.report import (
    Results,
    read_marks,
    run_report,
    score_table,
    stale_marks,
    survivor,
    unreached_errors,
)
from mutation.runner import MISSED, Finding, MutantRunner, Verdict, verdict_on

PYTEST_ARGUMENTS: Final = (
    *("-q", "-q", "-s", "--tb", "short", "-p", "no:cacheprovider", "--hypothesis-profile", "mutate"),
    *("-W", "ignore::pytest.PytestAssertRewriteWarning"),  # the simulation is already imported
    *("-p", "no:timeout", "-o", "faulthandler_timeout=0"),  # the runner enforces its own time limits
    # These tests would only add import time, or inspect source files, which mutants do not modify.
    *("--ignore-glob", "*benchmarks*", "--ignore-glob", "*dask*", "--ignore-glob", "*architecture*"),
)


@dataclass(frozen=True, slots=True)
class Project:
    """The code to mutate, and the tests and seeds to run against it. Paths are relative to `root`.

    The test files in `with_processes` run last, because their tests take seconds.
    """

    root: Path
    places: tuple[str, ...]
    tests: tuple[str, ...]
    seeds: range
    marks: Path
    with_processes: tuple[str, ...] = ()

    @property
    def folder(self) -> Path:
        """The directory for coverage data and results."""
        return self.root / ".mutation"


RAFTCOORD: Final = Project(
    root=Path(__file__).resolve().parents[2],
    places=tuple(
        f"raftcoord/{part}"
        for part in ("storage", "members", "peers", "raft", "machine", "objects", "server", "client")
    ),
    tests=("tests/unit", "tests/transcripts", "tests/property", "tests/simulation"),
    seeds=range(1, 17),
    marks=Path("tools/mutation/equivalent.toml"),
    with_processes=tuple(
        f"tests/integration/test_{name}.py"
        for name in ("server_process", "faults", "client_processes", "client_interrupts", "backup")
    ),
)


def parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make mutate", description=__doc__)
    parser.add_argument("--count", type=int, default=100, help="number of mutants to test (%(default)s)")
    parser.add_argument("--seed", type=int, default=1, help="random seed for sampling the mutants")
    parser.add_argument(
        "--module", action="append", metavar="PATH", help="only mutate code under PATH; may be repeated"
    )
    parser.add_argument("--function", metavar="TEXT", help="only mutate functions whose name contains TEXT")
    parser.add_argument(
        "--changed", nargs="?", const="HEAD", metavar="REV", help="only mutate functions changed since REV"
    )
    parser.add_argument(
        "--again", action="store_true", help="only retest mutants that survived their last run"
    )
    parser.add_argument("--seeds", type=int, default=8, help="simulation seeds per mutant (%(default)s)")
    parser.add_argument(
        "--jobs", type=int, default=os.cpu_count() or 1, help="number of parallel processes (%(default)s)"
    )
    parser.add_argument(
        "--errors", action="store_true", help="list the error paths that no test covers, and exit"
    )
    parser.add_argument(
        "--score", action="store_true", help="print the mutation score of all runs so far, and exit"
    )
    return parser.parse_args(arguments)


def changed_lines(project: Project, revision: str) -> dict[str, list[range]]:
    """Return the line ranges that differ from `revision`, by file."""
    command = ("git", "-C", str(project.root), "diff", "--unified=0", revision, "--", *project.places)
    text = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    found: dict[str, list[range]] = {}
    for line in text.splitlines():
        if line.startswith("+++ "):
            lines = found.setdefault(line.removeprefix("+++ b/"), [])
        elif match := re.match(r"@@ \S+ \+(\d+)(?:,(\d+))? @@", line):
            first, count = int(match[1]), int(match[2] or 1)
            lines.append(range(first, first + max(count, 1)))
    return found


def select(project: Project, functions: Sequence[Function], options: argparse.Namespace) -> list[Function]:
    """Return the functions that match `--module`, `--function` and `--changed`."""
    changed = None if options.changed is None else changed_lines(project, options.changed)
    places = tuple(place.removeprefix("./") for place in options.module or [""])
    return [
        function
        for function in functions
        if function.file.startswith(places)
        and (options.function or "") in function.name
        and (
            changed is None
            or any(
                lines.start <= function.last_line and function.first_line < lines.stop
                for lines in changed.get(function.file, [])
            )
        )
    ]


def sample(mutants: Sequence[Mutant], count: int, seed: int) -> list[Mutant]:
    """Return `count` mutants in a seeded order that is stable when other mutants are added or removed."""

    def place(mutant: Mutant) -> bytes:
        return hashlib.sha256(f"{seed}\n{mutant.key}".encode()).digest()

    return sorted(mutants, key=place)[:count]


class Run:
    """One mutation run. It is a pytest plugin, so that pytest collects the tests."""

    def __init__(self, project: Project, options: argparse.Namespace, functions: Sequence[Function]) -> None:
        self._project = project
        self._options = options
        self._functions = functions
        self._marks = read_marks(project.root / project.marks)
        self._results = Results(project.folder / "results.json")
        self.verdicts: list[Verdict] = []

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Replace pytest's test loop with the mutation run."""
        if session.testsfailed:
            raise session.Interrupted("test collection failed")
        installer = Installer(sorted({function.file for function in self._functions}))
        project = self._project
        reached = project.folder / "reached"
        bench = CheckSuite(project.root, reached, session.items, project.seeds, project.with_processes)
        self._record(bench)
        if self._options.errors:
            for each in select(project, self._functions, self._options):
                for line in unreached_errors(each, bench.reached_lines(each)):
                    print(line)
            return True
        court = MutantRunner(bench, installer, jobs=self._options.jobs, seeds=self._options.seeds)
        mutants = self._mutants()
        print(f"{len(mutants)} mutants", flush=True)
        began = time.perf_counter()
        try:
            for verdict in court.run(mutants):
                self.verdicts.append(verdict)
                self._results.add(verdict)
                _print_line(verdict, len(self.verdicts), len(mutants), time.perf_counter() - began)
        finally:
            self._results.save()
        return True

    def _record(self, bench: CheckSuite) -> None:
        files = bench.missing()
        if not files:
            return
        print(f"recording the coverage of {len(files)} test files", flush=True)
        tasks = (
            (file, lambda folder, file=file: bench.record(file, self._functions, folder)) for file in files
        )
        for number, (file, folder) in enumerate(run_forked(tasks, self._options.jobs), start=1):
            print(f"[{number}/{len(files)}] {file}", flush=True)
            if file in bench.missing():
                raise RuntimeError(
                    f"cannot record the coverage of {file}:\n{(folder / 'output').read_text()}"
                )

    def _mutants(self) -> list[Mutant]:
        options = self._options
        mutants = [
            mutant for each in select(self._project, self._functions, options) for mutant in mutants_of(each)
        ]
        if options.again:
            missed = self._results.missed(self._marks)
            mutants = [mutant for mutant in mutants if mutant.key in missed]
        chosen = sample(mutants, options.count, options.seed)
        for mutant in chosen:
            if mutant.key in self._marks:
                self._results.add(verdict_on(mutant, Finding("equal")))
        return [mutant for mutant in chosen if mutant.key not in self._marks]


def _print_line(verdict: Verdict, done: int, total: int, took_s: float) -> None:
    left_min = took_s / done * (total - done) / 60
    finding = verdict.finding
    print(
        f"[{done}/{total}, {left_min:.0f} min left] {finding.outcome:11} {finding.cpu_s:5.1f} s  "
        f"{verdict.function}:{verdict.line} {verdict.kind}",
        flush=True,
    )


def main(arguments: Sequence[str], project: Project = RAFTCOORD) -> int:
    """Run the tool and return the exit code, which is 1 if a mutant survived."""
    options = parse(arguments)
    functions = functions_in(project.root, project.places)
    marks = read_marks(project.root / project.marks)
    for mark in stale_marks(marks.values(), functions):
        print(
            f"stale mark in {project.marks}, update or remove it: {mark.function}\n{mark.change}",
            file=sys.stderr,
        )
    if options.score:
        existing = {mutant.key for function in functions for mutant in mutants_of(function)}
        verdicts = Results(project.folder / "results.json").verdicts
        print(score_table((verdict for key, verdict in verdicts.items() if key in existing), marks))
        return 0
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit(128 + number))  # so that cleanup code runs
    os.chdir(project.root)
    os.nice(10)
    # Every mutant gets the same Hypothesis examples, with no shrinking and no example database.
    phases = (Phase.explicit, Phase.generate)
    settings.register_profile(
        "mutate", max_examples=10, deadline=None, database=None, derandomize=True, phases=phases
    )
    run = Run(project, options, functions)
    status = pytest.main([*PYTEST_ARGUMENTS, *project.tests, *project.with_processes], plugins=[run])
    if status not in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        return int(status)
    if options.errors:
        return 0
    report = project.folder / "report.md"
    report.write_text(run_report(run.verdicts, marks), encoding="utf-8")
    missed = [verdict for verdict in run.verdicts if verdict.finding.outcome in MISSED]
    print(*map(survivor, missed), "", score_table(run.verdicts, marks), sep="\n")
    print(f"\n{len(missed)} survived; the full report is in {report.relative_to(project.root)}")
    return int(bool(missed))


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
