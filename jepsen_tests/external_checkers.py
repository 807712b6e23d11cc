"""Checkers that share no code with those here, and the files that they read.

Porcupine gets every question that a workload's check leaves to a search, with its operations. Elle gets the
transactions. Both are used if their programs are installed: `jepsen-porcupine` (see porcupine.go) and
`elle-cli`.
"""

from __future__ import annotations

import json
import math
import shutil
import subprocess
from collections.abc import Iterable, Iterator
from dataclasses import fields
from pathlib import Path
from typing import Any, Final

from jepsen_tests.history import Event
from jepsen_tests.workloads.lists import TRANSACTION
from jepsen_tests.workloads.workload import LinearizabilityCheck
from raftcoord.testing.linearizability import UNKNOWN

OPERATIONS: Final = "operations.jsonl"
TRANSACTIONS: Final = "transactions.edn"
PORCUPINE: Final = "jepsen-porcupine"
ELLE: Final = "elle-cli"
HOLDS: Final = "holds"
REFUTED: Final = ": false"  # after the name of a history
NOT_INSTALLED: Final = "not installed"
CHECKER_TIMEOUT_S: Final = 600


def write_checker_inputs(
    directory: Path, events: Iterable[Event], problems: Iterable[LinearizabilityCheck]
) -> None:
    """Write what the other checkers read; a file without contents is left out."""
    for name, lines in (
        (OPERATIONS, porcupine_operations(problems)),
        (TRANSACTIONS, elle_transactions(events)),
    ):
        text = "".join(f"{line}\n" for line in lines)
        if text:
            (directory / name).write_text(text, encoding="utf-8")


def run_external_checkers(directory: Path) -> dict[str, str]:
    """Return what each checker says of the files of a run that are for it."""
    commands = {
        PORCUPINE: (OPERATIONS, []),
        ELLE: (TRANSACTIONS, ["--model", "list-append", "--consistency-models", "strict-serializable"]),
    }
    return {
        program: _run_checker(program, options, directory / name)
        for program, (name, options) in commands.items()
        if (directory / name).exists()
    }


def _run_checker(program: str, options: list[str], path: Path) -> str:
    """Both programs print the name of a history, a tab, and true, false or unknown."""
    executable = shutil.which(program)
    if executable is None:
        return NOT_INSTALLED
    try:
        completed = subprocess.run(
            [executable, *options, str(path)], capture_output=True, text=True, timeout=CHECKER_TIMEOUT_S
        )
    except subprocess.TimeoutExpired:
        return f"no answer in {CHECKER_TIMEOUT_S} s"
    verdicts = [line.split("\t") for line in completed.stdout.splitlines() if "\t" in line]
    wrong = [f"{name.strip()}: {verdict.strip()}" for name, verdict in verdicts if verdict.strip() != "true"]
    if verdicts and not wrong:
        return HOLDS
    return "; ".join(wrong) or f"exit code {completed.returncode}: {completed.stderr.strip()[-500:]}"


def porcupine_operations(problems: Iterable[LinearizabilityCheck]) -> Iterator[str]:
    """Yield a line of JSON for each operation."""
    for problem in problems:
        for operation in problem.operations:
            operation_input = operation.input
            is_known = operation.output is not UNKNOWN
            line = {
                "history": problem.what,
                "first": _plain(problem.model.initial()),  # what a latch begins with
                "client": operation.client,
                "call": round(operation.call_at * 1e9),
                "return": None if operation.return_at == math.inf else round(operation.return_at * 1e9),
                "f": type(operation_input).__name__,
                "arguments": [
                    _plain(getattr(operation_input, field.name)) for field in fields(operation_input)
                ],
                "known": is_known,
                "answer": _plain(operation.output) if is_known else None,
            }
            yield json.dumps(line, separators=(",", ":"))


def _plain(value: Any) -> Any:
    """Return a number or truth value; None stands for all else, such as `UNSET`."""
    return value if isinstance(value, int | float) else None


def elle_transactions(events: Iterable[Event]) -> Iterator[str]:
    """Yield a map of EDN for each event of a transaction, as `elle-cli --model list-append` reads them.

    A transaction of a client that was killed ends with `:info` when all others have ended.
    """
    transaction_events = [event for event in events if event["f"] == TRANSACTION]
    last = {event["process"]: event for event in transaction_events}
    ends = [
        {**event, "type": "info", "time": transaction_events[-1]["time"]}
        for event in last.values()
        if event["type"] == "invoke"
    ]
    for index, event in enumerate([*transaction_events, *ends]):
        yield _edn({**event, "index": index})


def _edn(event: Event) -> str:
    steps = " ".join(f"[:{f} {_edn_value(name)} {_edn_value(value)}]" for f, name, value in event["value"])
    return (
        f"{{:index {event['index']}, :time {event['time']}, :type :{event['type']}, "
        f":process {event['process']}, :f :txn, :value [{steps}]}}"
    )


def _edn_value(value: Any) -> str:
    if isinstance(value, list):
        return f"[{' '.join(map(_edn_value, value))}]"
    return "nil" if value is None else json.dumps(value)
