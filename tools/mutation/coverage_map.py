"""Per-test coverage: the cost of each *check* (a test or a simulation seed), and the lines that it covers.

Coverage is recorded once, in a separate process, and cached per test file. A test file is recorded again when
it changes, or when a transcript or scenario next to it changes. Changes to production code do not invalidate
the cache: line numbers are relative to the start of their function, and a check that covered any line of a
changed function is assumed to cover all of it.
"""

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
from mutation.project import Project
from mutation.subprocesses import CONTEXT, record_subprocesses, recorded
from simulator.simulation import simulate

SEEDS: Final = "seeds"  # the pseudo test file that holds the seeds
SEED: Final = "seed "
DATA_SUFFIXES: Final = frozenset({".json", ".toml", ".txt"})  # of data files that tests read
JUDGE_CPU_S_MAX: Final = 2.0  # per check, while recording; slower checks are dropped
FILE_CPU_S_MAX: Final = 10.0  # per test file; after that, each test function runs only its first case
MODEL_CPU_S_MAX: Final = 30.0  # per seed or model test, in place of both limits above
PROCESSES_S_MAX: Final = 20.0  # wall-clock limit for a check that starts processes
_REPEAT_S: Final = 10.0  # between attempts to abort a check


class Failure(Exception):
    """A check failed."""


class RecordingTimeout(BaseException):
    """Aborts a slow check. It is a `BaseException`, so that tests and libraries do not catch it."""


class Check(msgspec.Struct, frozen=True):
    """A test, named by its node id, or a seed. `cpu_s` is its CPU time with coverage enabled.

    `wall_s` is its wall-clock time if it starts processes, and 0 otherwise.
    """

    name: str
    cpu_s: float
    wall_s: float = 0.0

    @property
    def seed(self) -> int | None:
        return int(self.name.removeprefix(SEED)) if self.name.startswith(SEED) else None


class FunctionCoverage(msgspec.Struct):
    """The coverage of one function: for each line offset, the indexes of the checks that cover it."""

    digest: str
    lines: dict[int, list[int]]


class FileCoverage(msgspec.Struct):
    """The checks in one test file (`judges`), and their coverage by function."""

    digest: str
    judges: list[Check]
    functions: dict[str, FunctionCoverage]


class CheckSuite:
    """All checks: the collected tests and the seeds. Their coverage is cached in the project's `folder`.

    `with_processes` lists the test files whose tests start processes.
    """

    def __init__(self, project: Project, items: Iterable[pytest.Item], with_processes: Sequence[str]) -> None:
        self.root = project.root
        self._with_processes = with_processes
        self._folder = project.folder / "reached"
        self._seeds = seeds = project.seeds
        self._package = project.root / project.package
        self._models = project.models
        self.items = {item.nodeid: item for item in items}
        self._files: dict[str, list[str]] = {SEEDS: [f"{SEED}{seed}" for seed in seeds]} if seeds else {}
        for name in self.items:
            self._files.setdefault(name.partition("::")[0], []).append(name)
        self._records: dict[str, FileCoverage] = {}

    def missing(self) -> list[str]:
        """Load the cached coverage, and return the files whose record is missing or out of date."""
        for file in self._files:
            path = self._path(file)
            if file not in self._records and path.is_file():
                record = msgspec.json.decode(path.read_bytes(), type=FileCoverage)
                if record.digest == self._digest(file):
                    self._records[file] = record
        return [file for file in self._files if file not in self._records]

    def is_model(self, name: str) -> bool:
        """Whether a check is a seed or a model test, which no time budget leaves out."""
        return name.startswith((SEED, *self._models))

    def counts(self, file: str) -> tuple[int, int]:
        """Return how many checks of a recorded file are in use, and how many the file has."""
        return len(self._records[file].judges), len(self._files[file])

    def record(self, file: str, functions: Sequence[Function], folder: Path) -> None:
        """Run a file's checks and cache their coverage. Call this only in a disposable process."""
        tracer = coverage.Coverage(data_file=None, include=sorted({each.file for each in functions}))
        tracer.set_option("run:disable_warnings", ["no-data-collected"])
        tracer.set_option("run:core", "ctrace")  # the default reports a line only for its first check
        has_processes = file in self._with_processes
        if has_processes:
            record_subprocesses(self._package, folder)
        judges = []
        tracer.start()
        end_cpu_s = time.process_time() + FILE_CPU_S_MAX
        tried: set[str] = set()
        for name in self._files[file]:
            test_function = name.partition("[")[0]
            if time.process_time() > end_cpu_s and test_function in tried and not self.is_model(name):
                continue
            tried.add(test_function)
            limit_cpu_s = MODEL_CPU_S_MAX if self.is_model(name) else JUDGE_CPU_S_MAX
            tracer.switch_context(name)
            os.environ[CONTEXT] = name
            began, began_cpu_s = time.monotonic(), time.process_time()
            try:
                with _time_limit(PROCESSES_S_MAX) if has_processes else _cpu_limit(limit_cpu_s):
                    self.run_check(name)
            except Failure, RecordingTimeout:
                continue  # it fails even without a mutant, or is too slow
            took_s = time.monotonic() - began if has_processes else 0.0
            judges.append(Check(name, time.process_time() - began_cpu_s, took_s))
        tracer.stop()
        data = [tracer.get_data(), *recorded(folder)]
        record = FileCoverage(self._digest(file), judges, _reached(data, judges, functions))
        self._folder.mkdir(parents=True, exist_ok=True)
        self._path(file).write_bytes(msgspec.json.encode(record))

    def run_check(self, name: str) -> None:
        """Run a test or a seed. Raises `Failure` if it fails."""
        if name.startswith(SEED):
            run_seed(int(name.removeprefix(SEED)))
        else:
            run_test(self.items[name])

    def reached_lines(self, function: Function) -> set[int] | None:
        """Return the lines that any check covers, or None if the function changed after the recording."""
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
        """Return the checks that cover a mutant: tests (fastest first), up to `seeds` seeds, process tests.

        If `seeds` exceeds the number of recorded seeds and any of them covers the mutant, unrecorded seeds
        are added.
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
        simulation = self.root / "simulator"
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
def _cpu_limit(limit_s: float) -> Iterator[None]:
    def end(number: int, frame: object) -> None:
        # An event loop may swallow the exception and then idle, so repeat it in real time.
        repeats.enter_context(_time_limit(_REPEAT_S))
        raise RecordingTimeout

    with contextlib.ExitStack() as repeats:
        signal.signal(signal.SIGPROF, end)
        signal.setitimer(signal.ITIMER_PROF, limit_s)
        try:
            yield
        finally:
            signal.setitimer(signal.ITIMER_PROF, 0)


@contextlib.contextmanager
def _time_limit(limit_s: float) -> Iterator[None]:
    signal.signal(signal.SIGALRM, _end)
    signal.setitimer(signal.ITIMER_REAL, limit_s, _REPEAT_S)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)


def run_seed(seed: int) -> None:
    """Run one simulation seed. Raises `Failure` on a violation or a crash."""
    try:
        violation = simulate(seed).violation
    except Exception as error:  # a checker crashed on an unexpected state
        raise Failure(f"the simulation failed: {error!r}") from error
    if violation is not None:
        raise Failure(f"{violation.invariant}: {violation.text}")


class _ReportCollector:
    """A pytest plugin that records the first failure of one test."""

    def __init__(self) -> None:
        self.failure: str | None = None

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed and self.failure is None:
            self.failure = f"{report.when}: {_reason(report)}"


def _reason(report: pytest.TestReport) -> str:
    lines = [line for line in report.longreprtext.splitlines() if line.startswith("E ")]
    return lines[0].removeprefix("E").strip() if lines else report.longreprtext[-200:]


def run_test(item: pytest.Item) -> None:
    """Run one test, with full fixture setup and teardown. Raises `Failure` if it fails."""
    ear = _ReportCollector()
    item.config.pluginmanager.register(ear)
    try:
        item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
    except Exception as error:  # pytest can fail to format the traceback of an interrupted test
        raise Failure(f"pytest could not report the result: {error!r}") from error
    finally:
        item.config.pluginmanager.unregister(ear)
    if ear.failure is not None:
        raise Failure(ear.failure)
