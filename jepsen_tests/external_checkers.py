"""Integration with Porcupine and Elle, two checkers that share no code with this suite.

Porcupine gets the operations of every `LinearizabilityCheck`, and Elle gets the transactions. Each runs if
its executable is installed: `jepsen-porcupine` (see porcupine.go) or `elle-cli`.
"""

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
REFUTED: Final = ": false"  # follows the name of a history that the checker rejects
NOT_INSTALLED: Final = "not installed"
CHECKER_TIMEOUT_S: Final = 600


def write_checker_inputs(
    directory: Path, events: Iterable[Event], problems: Iterable[LinearizabilityCheck]
) -> None:
    """Write the input files of the external checkers, skipping empty ones."""
    for name, lines in (
        (OPERATIONS, porcupine_operations(problems)),
        (TRANSACTIONS, elle_transactions(events)),
    ):
        text = "".join(f"{line}\n" for line in lines)
        if text:
            (directory / name).write_text(text, encoding="utf-8")


def run_external_checkers(directory: Path) -> dict[str, str]:
    """Run each checker that has an input file in `directory`, and return its verdict by executable name."""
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
    """Return `HOLDS`, `NOT_INSTALLED`, or a description of what failed.

    Both checkers print lines that consist of a history's name, a tab, and true, false or unknown.
    """
    executable = shutil.which(program)
    if executable is None:
        return NOT_INSTALLED
    try:
        completed = subprocess.run(
            [executable, *options, str(path)], capture_output=True, text=True, timeout=CHECKER_TIMEOUT_S
        )
    except subprocess.TimeoutExpired:
        return f"no verdict within {CHECKER_TIMEOUT_S} s"
    verdicts = [line.split("\t") for line in completed.stdout.splitlines() if "\t" in line]
    wrong = [f"{name.strip()}: {verdict.strip()}" for name, verdict in verdicts if verdict.strip() != "true"]
    if verdicts and not wrong:
        return HOLDS
    return "; ".join(wrong) or f"exit code {completed.returncode}: {completed.stderr.strip()[-500:]}"


def porcupine_operations(problems: Iterable[LinearizabilityCheck]) -> Iterator[str]:
    """Yield one JSON line per operation, in the format that porcupine.go reads."""
    for problem in problems:
        for operation in problem.operations:
            operation_input = operation.input
            is_known = operation.output is not UNKNOWN
            line = {
                "history": problem.what,
                "first": _plain(problem.model.initial()),  # the initial state, such as a latch's count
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
    """Return numbers and booleans unchanged, and None for anything else, such as `UNSET`."""
    return value if isinstance(value, int | float) else None


def elle_transactions(events: Iterable[Event]) -> Iterator[str]:
    """Yield one EDN map per transaction event, in the format of `elle-cli --model list-append`.

    A killed client's open transaction is completed with `:info` at the end of the history.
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
