"""Mutation testing: inject small bugs, and check that the tests or the simulation catch them.

tools/mutation/README.md explains what is mutated, which checks run, and how to handle survivors.
"""

import argparse
import hashlib
import os
import signal
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

import pytest
from hypothesis import Phase, settings

from mutation.changes import changed_lines, has_changed, left_out
from mutation.coverage_map import CheckSuite
from mutation.fork_pool import run_forked
from mutation.functions import Function, Installer, Mutant, functions_in, mutants_of
from mutation.project import RAFTCOORD, Project, is_under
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
    *("-q", "-q", "-s", "--tb", "short", "-p", "no:cacheprovider"),
    *("-W", "ignore::pytest.PytestAssertRewriteWarning"),  # the simulation is already imported
    *("-p", "no:timeout", "-o", "faulthandler_timeout=0"),  # the runner enforces its own time limits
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
    parser.add_argument(
        "--tests", action="append", metavar="PATH", help="only run the tests under PATH; may be repeated"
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


def select(project: Project, functions: Sequence[Function], options: argparse.Namespace) -> list[Function]:
    """Return the functions that match `--module`, `--function` and `--changed`."""
    if options.changed is not None:
        changed = changed_lines(project, options.changed)
        for file, reason in left_out(project, functions, changed).items():
            print(f"changed but not mutated: {file} ({reason})")
        functions = [function for function in functions if has_changed(function, changed)]
    places = [place.removeprefix("./") for place in options.module or project.places]
    return [
        function
        for function in functions
        if is_under(function.file, places) and (options.function or "") in function.name
    ]


def select_tests(project: Project, files: Iterable[str], only: Sequence[str] | None) -> tuple[list[str], ...]:
    """Return the in-process tests and the process tests for mutants of `files`, within `--tests`."""
    process_tests = project.process_tests(files)
    if only is None:
        return list(project.tests), process_tests
    only = [os.path.normpath(path) for path in only]
    tests = {path for path in only if is_under(path, project.tests)}
    tests |= {path for path in project.tests if is_under(path, only)}
    process_tests = [path for path in process_tests if is_under(path, only)]
    for path in only:
        if not any(is_under(each, [path]) for each in (*tests, *process_tests)):
            raise SystemExit(
                f"--tests {path}: tools/mutation/project.py lists no such tests for these mutants"
            )
    return sorted(tests), process_tests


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
        self._selected = select(project, functions, options)
        self._mutants = [] if options.errors else self._sample()
        mutated = self._selected if options.errors else [mutant.function for mutant in self._mutants]
        self._files = sorted({function.file for function in mutated})
        self._tests, self._process_tests = select_tests(project, self._files, options.tests)
        self.verdicts: list[Verdict] = []

    def start(self) -> int:
        """Collect the tests and run the mutants. Return pytest's exit code."""
        if not self._files:
            self._results.save()
            print("nothing to mutate")
            return pytest.ExitCode.OK
        return pytest.main([*PYTEST_ARGUMENTS, *self._tests, *self._process_tests], plugins=[self])

    def pytest_sessionstart(self) -> None:
        """Give every mutant the same Hypothesis examples, with no shrinking and no example database."""
        phases = (Phase.explicit, Phase.generate)
        settings.register_profile(
            "mutate", max_examples=10, deadline=None, database=None, derandomize=True, phases=phases
        )
        settings.load_profile("mutate")  # a chaos test's interpreter would inherit `--hypothesis-profile`

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Replace pytest's test loop with the mutation run."""
        if session.testsfailed:
            raise session.Interrupted("test collection failed")
        installer = Installer(self._files)
        bench = CheckSuite(self._project, session.items, self._process_tests)
        self._record(bench)
        if self._options.errors:
            for each in self._selected:
                for line in unreached_errors(each, bench.reached_lines(each)):
                    print(line)
            return True
        court = MutantRunner(bench, installer, jobs=self._options.jobs, seeds=self._options.seeds)
        mutants = self._mutants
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
            if file in bench.missing():
                raise RuntimeError(
                    f"cannot record the coverage of {file}:\n{(folder / 'output').read_text()}"
                )
            kept, total = bench.counts(file)
            dropped = f": dropped {total - kept} of {total}, which fail or are too slow" * (kept < total)
            print(f"[{number}/{len(files)}] {file}{dropped}", flush=True)

    def _sample(self) -> list[Mutant]:
        options = self._options
        mutants = [mutant for each in self._selected for mutant in mutants_of(each)]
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
    if not options.seeds:
        project = replace(project, seeds=range(0))
    functions = functions_in(project.root, project.mutated_modules())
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
    run = Run(project, options, functions)
    status = run.start()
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
