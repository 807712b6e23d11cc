"""Who judges a mutant: single tests and seeds of the simulation, each with what it costs and what it reaches.

What a judge reaches is recorded once, in a process of its own, and kept in a file for each file of tests. A
file of tests is recorded anew when its text has changed, or that of a transcript or scenario beside it.
Changes of the product leave the record as it is: lines are counted from the first one of their function, and
of a function that has changed all lines count.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import signal
import time
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

import coverage
import msgspec
import pytest

from mutation.functions import Function, Mutant
from mutation.subprocesses import CONTEXT, record_subprocesses, recorded
from raftcoord.testing.simulation.simulation import simulate

SEEDS: Final = "seeds"  # stands where a file of tests would
SEED: Final = "seed "
DATA_SUFFIXES: Final = frozenset({".json", ".toml", ".txt"})  # of files that tests read
JUDGE_CPU_S_MAX: Final = 2.0  # while it is recorded; what takes longer would judge too few mutants
FILE_CPU_S_MAX: Final = 10.0  # for all judges of a file; those behind are left out
PROCESSES_S_MAX: Final = 20.0  # for a judge that starts processes, by the clock on the wall


class Failure(Exception):
    """What a judge objects to."""


class RecordingTimeout(BaseException):
    """Ends a judge that is recorded; no test, event loop or library takes it for an error of its own."""


class Check(msgspec.Struct, frozen=True):
    """A test, by its node id, or a seed. `cpu_s` is what it took with its lines being recorded.

    If it starts processes, `wall_s` is what it took by the clock on the wall.
    """

    name: str
    cpu_s: float
    wall_s: float = 0.0

    @property
    def seed(self) -> int | None:
        return int(self.name.removeprefix(SEED)) if self.name.startswith(SEED) else None


class FunctionCoverage(msgspec.Struct):
    """What was reached of one function: the judges, by their indexes, for each line from its first one."""

    digest: str
    lines: dict[int, list[int]]


class FileCoverage(msgspec.Struct):
    """What the judges of one file reach."""

    digest: str
    judges: list[Check]
    functions: dict[str, FunctionCoverage]


class CheckSuite:
    """All judges: the tests that pytest has collected, and seeds. `folder` keeps what they reach.

    The tests in files of `with_processes` start processes.
    """

    def __init__(
        self,
        root: Path,
        folder: Path,
        items: Iterable[pytest.Item],
        seeds: range,
        with_processes: Sequence[str] = (),
    ) -> None:
        self.root = root
        self._with_processes = with_processes
        self._folder = folder
        self._seeds = seeds
        self.items = {item.nodeid: item for item in items}
        self._files: dict[str, list[str]] = {SEEDS: [f"{SEED}{seed}" for seed in seeds]} if seeds else {}
        for name in self.items:
            self._files.setdefault(name.partition("::")[0], []).append(name)
        self._records: dict[str, FileCoverage] = {}

    def missing(self) -> list[str]:
        """Load what is recorded, and return the files of which there is no record, or an old one."""
        for file in self._files:
            path = self._path(file)
            if file not in self._records and path.is_file():
                record = msgspec.json.decode(path.read_bytes(), type=FileCoverage)
                if record.digest == self._digest(file):
                    self._records[file] = record
        return [file for file in self._files if file not in self._records]

    def record(self, file: str, functions: Sequence[Function], folder: Path) -> None:
        """Run the judges of a file and write down what they reach; only in a process that ends afterwards."""
        tracer = coverage.Coverage(data_file=None, include=sorted({each.file for each in functions}))
        tracer.set_option("run:disable_warnings", ["no-data-collected"])
        has_processes = file in self._with_processes
        if has_processes:
            record_subprocesses(sorted({self.root / each.file for each in functions}), folder)
        judges = []
        tracer.start()
        end_cpu_s = time.process_time() + FILE_CPU_S_MAX
        for name in self._files[file]:
            if time.process_time() > end_cpu_s:
                break
            tracer.switch_context(name)
            os.environ[CONTEXT] = name
            began, began_cpu_s = time.monotonic(), time.process_time()
            try:
                with _time_limit(PROCESSES_S_MAX) if has_processes else _short():
                    self.run_check(name)
            except (Failure, RecordingTimeout):
                continue  # it fails without any change, or takes too long
            took_s = time.monotonic() - began if has_processes else 0.0
            judges.append(Check(name, time.process_time() - began_cpu_s, took_s))
        tracer.stop()
        data = [tracer.get_data(), *recorded(folder)]
        record = FileCoverage(self._digest(file), judges, _reached(data, judges, functions))
        self._folder.mkdir(parents=True, exist_ok=True)
        self._path(file).write_bytes(msgspec.json.encode(record))

    def run_check(self, name: str) -> None:
        """Run a test or a seed. Raises Failure."""
        if name.startswith(SEED):
            run_seed(int(name.removeprefix(SEED)))
        else:
            run_test(self.items[name])

    def reached_lines(self, function: Function) -> set[int] | None:
        """Return the lines that any judge reaches; None if the function has changed since."""
        known = [
            record.functions[function.key]
            for record in self._records.values()
            if function.key in record.functions
        ]
        if any(reached.digest != function.digest() for reached in known):
            return None
        return {
            function.first_line + line
            for reached in known
            for line, judges in reached.lines.items()
            if judges
        }

    def choose(self, mutant: Mutant, seeds: int) -> list[Check]:
        """Return those who reach the changed lines: tests, the fastest first, so many seeds, and processes.

        If more seeds are wanted than were recorded, and some of these reach the lines, others are taken, too.
        """
        function = mutant.function
        digest, first = function.digest(), function.first_line
        lines = range(mutant.change.lines[0] - first, mutant.change.lines[1] - first + 1)
        chosen: dict[str, Check] = {}
        for record in self._records.values():
            reached = record.functions.get(function.key)
            if reached is None:
                continue
            for line in lines if reached.digest == digest else reached.lines:
                for index in reached.lines.get(line, ()):
                    judge = record.judges[index]
                    chosen[judge.name] = judge
        tests = sorted((judge for judge in chosen.values() if judge.seed is None), key=_cost)
        slow = [judge for judge in tests if judge.wall_s]
        tests = [judge for judge in tests if not judge.wall_s]
        reaching = [judge for judge in chosen.values() if judge.seed is not None]
        if reaching and seeds > self._seeds.stop - self._seeds.start:
            slowest_s = max(judge.cpu_s for judge in reaching)
            more = range(self._seeds.stop, self._seeds.start + seeds)
            reaching += [Check(f"{SEED}{seed}", slowest_s) for seed in more]
        return tests + reaching[:seeds] + slow

    def _path(self, file: str) -> Path:
        return self._folder / f"{file.replace('/', '.')}.json"

    def _digest(self, file: str) -> str:
        simulation = self.root / "raftcoord/testing/simulation"
        if file == SEEDS:
            paths = sorted(simulation.rglob("*.py"))
        else:
            path = self.root / file
            beside = (each for each in path.parent.rglob("[!.]*") if each.suffix in DATA_SUFFIXES)
            beside = (each for each in beside if self._folder not in each.parents)
            paths = [path, *sorted(beside)]
        return hashlib.sha256(b"".join(path.read_bytes() for path in paths)).hexdigest()


def _cost(judge: Check) -> float:
    return judge.wall_s or judge.cpu_s


def _reached(
    all_data: Iterable[coverage.CoverageData], judges: Sequence[Check], functions: Sequence[Function]
) -> dict[str, FunctionCoverage]:
    indexes = {judge.name: index for index, judge in enumerate(judges)}
    by_file: dict[str, dict[int, set[str]]] = {}
    for data in all_data:
        for path in data.measured_files():
            lines_of = by_file.setdefault(path, {})
            for line, names in data.contexts_by_lineno(path).items():
                lines_of.setdefault(line, set()).update(names)
    found = {}
    for function in functions:
        contexts = next((by_file[path] for path in by_file if path.endswith("/" + function.file)), {})
        first = function.first_line
        lines = {
            line - first: sorted(indexes[name] for name in contexts[line] if name in indexes)
            for line in range(first, function.last_line + 1)
            if line in contexts
        }
        if lines:
            found[function.key] = FunctionCoverage(function.digest(), lines)
    return found


def _end(number: int, frame: object) -> None:
    raise RecordingTimeout


@contextlib.contextmanager
def _short() -> Iterator[None]:
    signal.signal(signal.SIGPROF, _end)
    signal.setitimer(signal.ITIMER_PROF, JUDGE_CPU_S_MAX, 10)  # again, if an event loop swallowed the first
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


@contextlib.contextmanager
def _time_limit(limit_s: float) -> Iterator[None]:
    signal.signal(signal.SIGALRM, _end)
    signal.setitimer(signal.ITIMER_REAL, limit_s, 10)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def run_seed(seed: int) -> None:
    """Run a seed of the simulation. Raises Failure."""
    try:
        violation = simulate(seed).violation
    except Exception as error:  # of a check that stumbled over what it saw
        raise Failure(f"the simulation failed: {error!r}") from error
    if violation is not None:
        raise Failure(f"{violation.invariant}: {violation.text}")


class _ReportCollector:
    """Hears the reports of one test."""

    def __init__(self) -> None:
        self.failure: str | None = None

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and self.failure is None:
            self.failure = f"{report.when}: {_reason(report)}"


def _reason(report: pytest.TestReport) -> str:
    lines = [line for line in report.longreprtext.splitlines() if line.startswith("E ")]
    return lines[0].removeprefix("E").strip() if lines else report.longreprtext[-200:]


def run_test(item: pytest.Item) -> None:
    """Run a test with its fixtures, set up and taken down for it alone. Raises Failure."""
    ear = _ReportCollector()
    item.config.pluginmanager.register(ear)
    try:
        item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
    except Exception as error:  # pytest cannot always show where a test was cut off
        raise Failure(f"its end could not be reported: {error!r}") from error
    finally:
        item.config.pluginmanager.unregister(ear)
    if ear.failure is not None:
        raise Failure(ear.failure)
