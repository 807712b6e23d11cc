"""Mutation and coverage in processes that tests start.

Both are configured through inherited environment variables. A process that is killed records no coverage.
"""

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from coverage import CoverageData

from mutation.functions import Mutant, module_name

CONTEXT: Final = "MUTATION_JUDGE"  # names the check that coverage is attributed to

# The template for `sitecustomize`, which Python imports at startup.
SITE: Final = """
import sys
from importlib.machinery import SourceFileLoader
from importlib.util import spec_from_file_location


class Changed(SourceFileLoader):
    def get_code(self, fullname):
        return compile({text!r}, self.path, "exec")


class Finder:
    def find_spec(self, name, path=None, target=None):
        if name == {name!r}:
            return spec_from_file_location(name, {path!r}, loader=Changed(name, {path!r}))


class MutantFirst(list):
    def insert(self, index, finder):  # pytest's assertion rewriter would load the original file
        super().insert(index or 1, finder)


sys.meta_path = MutantFirst([Finder(), *sys.meta_path])
"""
# The `sitecustomize` for recording. Coverage misses the chaos fixture's threads, which bypass `threading`.
TRACE_THREADS: Final = """
import _thread, sys, threading


def start_traced(function, *arguments, start=_thread.start_new_thread):
    def run(*args, **kwargs):
        sys.settrace(threading.gettrace())
        function(*args, **kwargs)

    return start(run, *arguments)


_thread.start_new_thread = start_traced
"""
RECORDING: Final = """
[run]
core = ctrace
parallel = true
sigterm = true
patch = _exit
disable_warnings = no-data-collected,module-not-imported
data_file = {folder}/reached
include = {package}/*
context = ${{{context}}}
"""


def mutate_subprocesses(mutant: Mutant, root: Path, folder: Path) -> None:
    """Make Python subprocesses that are started from now on import the mutant."""
    file = mutant.function.file
    text = SITE.format(text=mutant.changed_text(), name=module_name(file), path=str(root / file))
    _run_at_startup(text, folder)


def _run_at_startup(text: str, folder: Path) -> None:
    (folder / "sitecustomize.py").write_text(text, encoding="utf-8")
    known = os.environ.get("PYTHONPATH")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(folder), known)))
    sys.path.insert(0, str(folder))  # the chaos fixture replaces `PYTHONPATH` with `sys.path`


def record_subprocesses(package: Path, folder: Path) -> None:
    """Make Python subprocesses that are started from now on record their coverage in `folder`."""
    settings = folder / "recording.ini"
    settings.write_text(RECORDING.format(folder=folder, package=package, context=CONTEXT), encoding="utf-8")
    os.environ["COVERAGE_PROCESS_START"] = str(settings)
    _run_at_startup(TRACE_THREADS, folder)


def recorded(folder: Path) -> Iterator[CoverageData]:
    """Yield the coverage data that subprocesses wrote to `folder`."""
    for path in sorted(folder.glob("reached.*")):
        data = CoverageData(basename=str(path))
        data.read()
        yield data
