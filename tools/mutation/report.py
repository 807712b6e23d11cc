"""Mutation results: the verdicts of all runs, the list of equivalent mutants, and Markdown reports."""

import ast
import tomllib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

import msgspec

from mutation.functions import Function, mutants_of
from mutation.runner import CAUGHT, MISSED, Verdict


class EquivalentMutant(msgspec.Struct, frozen=True):
    """An entry (*mark*) in `equivalent.toml`: a mutant that behaves like the original, and why."""

    function: str
    change: str
    reason: str

    @property
    def key(self) -> str:
        return f"{self.function}\n{self.change.strip()}"


def read_marks(path: Path) -> dict[str, EquivalentMutant]:
    """Read the equivalent mutants from a TOML file, indexed by mutant key."""
    marks = msgspec.convert(
        tomllib.loads(path.read_text(encoding="utf-8")), dict[str, list[EquivalentMutant]]
    )
    return {mark.key: mark for mark in marks.get("equal", [])}


def stale_marks(marks: Iterable[EquivalentMutant], functions: Iterable[Function]) -> list[EquivalentMutant]:
    """Return the marks that match no mutant of the current code."""
    by_key = {function.key: function for function in functions}
    return [
        mark
        for mark in marks
        if mark.function not in by_key
        or mark.key not in {mutant.key for mutant in mutants_of(by_key[mark.function])}
    ]


class Results:
    """The latest verdict for each mutant, accumulated across runs in a JSON file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        known = msgspec.json.decode(path.read_bytes(), type=list[Verdict]) if path.is_file() else []
        self.verdicts = {verdict.key: verdict for verdict in known}

    def add(self, verdict: Verdict) -> None:
        self.verdicts[verdict.key] = verdict

    def save(self) -> None:
        self._path.parent.mkdir(parents=True, exist_ok=True)
        ordered = sorted(self.verdicts.values(), key=lambda verdict: (verdict.function, verdict.line))
        self._path.write_bytes(msgspec.json.format(msgspec.json.encode(ordered), indent=1))

    def missed(self, marks: dict[str, EquivalentMutant]) -> set[str]:
        """Return the keys of the surviving mutants that are not marked as equivalent."""
        return {
            key
            for key, verdict in self.verdicts.items()
            if verdict.finding.outcome in MISSED and key not in marks
        }


def module_of(function: str) -> str:
    """Return the subpackage that contains a function, such as `raft` or `objects/queue`."""
    folders = function.partition(":")[0].split("/")[1:-1]
    return "/".join(folders) or "top level"


def score_table(verdicts: Iterable[Verdict], marks: dict[str, EquivalentMutant]) -> str:
    """Return the mutation score of each subpackage as a Markdown table."""
    columns = ("test", "seed", "time limit", "missed", "equal")
    counts: dict[str, dict[str, int]] = defaultdict(lambda: dict.fromkeys(columns, 0))
    for verdict in verdicts:
        outcome = "equal" if verdict.key in marks else verdict.finding.outcome
        column = "missed" if outcome in MISSED else outcome
        if column in columns:
            counts[module_of(verdict.function)][column] += 1
            counts["all"][column] += 1
    rows = ["| module | mutants | by tests | by seeds | by timeout | survived | equivalent | caught |"]
    rows.append("|---|" + "---:|" * 7)
    for module in [*sorted(counts.keys() - {"all"}), *(["all"] if counts else [])]:
        row = counts[module]
        caught = sum(row[column] for column in columns if column in CAUGHT)
        unequal = caught + row["missed"]
        share = f"{100 * caught / unequal:.0f} %" if unequal else "–"
        cells = [sum(row.values()), *(row[column] for column in columns), share]
        rows.append(f"| `{module}` | " + " | ".join(map(str, cells)) + " |")
    return "\n".join(rows)


def unreached_errors(function: Function, reached: Collection[int] | None) -> Iterator[str]:
    """Yield the uncovered lines of a function that raise or handle an exception.

    Yields nothing if `reached` is None, which means that the function changed after the recording.
    """
    if reached is None:
        return
    for node in ast.walk(function.node):
        if isinstance(node, ast.ExceptHandler | ast.Raise):
            first = node.body[0] if isinstance(node, ast.ExceptHandler) else node
            text = function.source.of(first).decode().partition("\n")[0]
            if first.lineno not in reached and "AssertionError" not in text:
                yield f"{function.file}:{first.lineno}: {text}"


def run_report(verdicts: Sequence[Verdict], marks: dict[str, EquivalentMutant]) -> str:
    """Return a Markdown report of one run: the score, each verdict, and the diffs of the survivors."""
    lines = ["# Mutants", "", score_table(verdicts, marks), "", "| mutant | change | outcome | by | CPU s |"]
    lines.append("|---|---|---|---|---:|")
    for verdict in sorted(verdicts, key=lambda verdict: (verdict.function, verdict.line)):
        finding = verdict.finding
        name, by = f"{verdict.function} ({verdict.line})", finding.by.replace("|", "\\|")
        lines.append(f"| {name} | {verdict.kind} | {finding.outcome} | {by} | {finding.cpu_s:.1f} |")
    missed = [verdict for verdict in verdicts if verdict.finding.outcome in MISSED]
    lines += ["", f"## Survivors: {len(missed)}", *map(survivor, missed)]
    return "\n".join(lines) + "\n"


def survivor(verdict: Verdict) -> str:
    """Format a surviving mutant with its diff."""
    head = f"{verdict.function} (line {verdict.line}), {verdict.kind}: {verdict.finding.outcome}"
    return f"\n{head}\n\n```diff\n{verdict.change}\n```"
