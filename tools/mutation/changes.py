"""`--changed`: the functions that differ from a git revision, and the changed files that are left out."""

import re
import subprocess
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import TypeAlias

from mutation.functions import Function
from mutation.project import Project

ChangedLines: TypeAlias = Mapping[str, Sequence[range]]  # by file


def changed_lines(project: Project, revision: str) -> ChangedLines:
    """Return the lines of the package that differ from `revision`. An untracked file differs throughout."""
    diff = ("diff", "--diff-filter=d", "--no-ext-diff", "--no-color", revision)
    found: dict[str, list[range]] = {file: [] for file in _git(project, *diff, "--name-only")}
    for line in _git(project, *diff, "--unified=0", "--no-prefix"):
        if line.startswith("+++ ") and (file := line.removeprefix("+++ ").rstrip("\t")) in found:
            lines = found[file]
        elif match := re.match(r"@@ \S+ \+(\d+)(?:,(\d+))? @@", line):
            first, count = int(match[1]), int(match[2] or 1)
            lines.append(range(first, first + max(count, 1)))
    for file in _git(project, "ls-files", "--others", "--exclude-standard"):
        found[file] = [range(1, sys.maxsize)]
    return found


def _git(project: Project, *arguments: str) -> list[str]:
    command = ("git", "-C", str(project.root), "-c", "core.quotePath=off", *arguments, "--", project.package)
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()


def has_changed(function: Function, changed: ChangedLines) -> bool:
    return any(
        lines.start <= function.last_line and function.first_line < lines.stop
        for lines in changed.get(function.file, [])
    )


def left_out(project: Project, functions: Iterable[Function], changed: ChangedLines) -> dict[str, str]:
    """Return the changed files in which nothing is mutated, each with the reason."""
    mutated = {function.file for function in functions if has_changed(function, changed)}
    return {
        file: project.why_left_out(file) or "no function changed" for file in sorted(changed.keys() - mutated)
    }
