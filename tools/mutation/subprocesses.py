"""Mutation and coverage in processes that tests start.

Both are configured through inherited environment variables. A process that is killed records no coverage.
"""

from __future__ import annotations

import os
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


sys.meta_path.insert(0, Finder())
"""
RECORDING: Final = """
[run]
parallel = true
sigterm = true
disable_warnings = no-data-collected,module-not-imported
data_file = {folder}/reached
include = {package}/*
context = ${{{context}}}
"""


def mutate_subprocesses(mutant: Mutant, root: Path, folder: Path) -> None:
    """Make Python subprocesses that are started from now on import the mutant."""
    file = mutant.function.file
    text = SITE.format(text=mutant.changed_text(), name=module_name(file), path=str(root / file))
    (folder / "sitecustomize.py").write_text(text, encoding="utf-8")
    known = os.environ.get("PYTHONPATH")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(folder), known)))


def record_subprocesses(package: Path, folder: Path) -> None:
    """Make Python subprocesses that are started from now on record their coverage in `folder`."""
    settings = folder / "recording.ini"
    settings.write_text(RECORDING.format(folder=folder, package=package, context=CONTEXT), encoding="utf-8")
    os.environ["COVERAGE_PROCESS_START"] = str(settings)


def recorded(folder: Path) -> Iterator[CoverageData]:
    """Yield the coverage data that subprocesses wrote to `folder`."""
    for path in sorted(folder.glob("reached.*")):
        data = CoverageData(basename=str(path))
        data.read()
        yield data
