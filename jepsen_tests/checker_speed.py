"""Compares the linearizability checker with Porcupine: `python -m jepsen_tests.checker_speed`.

Each checker reads the same generated history in a new process, with the same limits on CPU time and memory.
Porcupine runs if `jepsen-porcupine` is installed. The benchmark fails if a checker returns a wrong verdict.
"""

import argparse
import contextlib
import math
import os
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from dataclasses import astuple, replace
from pathlib import Path
from typing import Any, Final

import msgspec

from benchmarks.harness.histories import Counter, Workload
from benchmarks.harness.host import cpu_s, resident_bytes
from raftcoord.testing import UNKNOWN, CompareAndSet, Operation, Read, Register, Verdict, Write, check, models

CPU_MAX_S: Final = 30
MEMORY_MAX_GIB: Final = 1
WORKLOADS: Final = (
    Workload(calls=10_000, clients=5, timeouts=46),
    Workload(calls=1_000_000, clients=64, timeouts=20_000),
    Workload(calls=10_000, clients=32, deletes=0.01),
    Workload(calls=10_000, clients=32, deletes=0.01, is_stale=True),
    Workload(calls=10_000, clients=5, timeouts=46, writes="cas"),
    Workload(calls=10_000, clients=5, timeouts=46, writes="cas", is_stale=True),
    Workload(calls=100_000, clients=5, timeouts=46, writes="cas"),
    Workload(calls=2_000, clients=32, writes="cas"),
    Workload(calls=10_000, clients=5, writes="add"),
    Workload(calls=10_000, clients=5, writes="add", is_stale=True),
    Workload(calls=10_000, clients=5, timeouts=46, writes="add", is_stale=True),
)
_TITLES: Final = {"write": "Unique writes", "cas": "Compare-and-set", "add": "Counter"}
# The inputs, by their names in porcupine.go.
_INPUTS: Final = {"GetNow": Read, "Set": Write, "CompareAndSet": CompareAndSet, "Add": models.Add}
_ANSWERS: Final = {Verdict.LINEARIZABLE: "true", Verdict.NOT_LINEARIZABLE: "false"}


def write_history(workload: Workload, path: Path) -> None:
    """Write a generated history in the format that porcupine.go reads."""
    # Not at the top, where every measured process would pay for them.
    from jepsen_tests.external_checkers import porcupine_operations
    from jepsen_tests.workloads.workload import LinearizabilityCheck

    renamed: dict[type, Any] = {Read: models.GetNow, Write: models.Set}
    operations = [
        replace(one, input=renamed.get(type(one.input), type(one.input))(*astuple(one.input)))
        for one in workload.history()
    ]
    problem = LinearizabilityCheck(what=workload.writes, model=Counter(), operations=operations, calls=())
    with path.open("w", encoding="utf-8") as file:
        file.writelines(f"{line}\n" for line in porcupine_operations([problem]))


def check_file(path: Path) -> None:
    """Check a history with raftcoord's checker, and print the verdict as `jepsen-porcupine` does."""
    operations, name = [], ""
    with path.open(encoding="utf-8") as file:
        for row in map(msgspec.json.decode, file):
            name = row["history"]
            operations.append(
                Operation(
                    client=row["client"],
                    call_at=row["call"],
                    return_at=row["return"] if row["known"] else math.inf,
                    input=_INPUTS[row["f"]](*row["arguments"]),
                    output=row["answer"] if row["known"] else UNKNOWN,
                )
            )
    result = check(Counter() if name == "add" else Register(0), operations)
    print(f"{name}\t{_ANSWERS.get(result.verdict, 'unknown')}")


def measure(command: list[str], workload: Workload) -> str:
    """Run a checker, and return its table cell."""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        while not (waited := os.wait4(process.pid, os.WNOHANG))[0]:
            with contextlib.suppress(ProcessLookupError):
                is_slow = cpu_s([process.pid]) > CPU_MAX_S
                if is_slow or resident_bytes(process.pid) > MEMORY_MAX_GIB << 30:
                    process.kill()
                    return f"over {CPU_MAX_S} s" if is_slow else f"over {MEMORY_MAX_GIB} GiB"
            time.sleep(0.05)
        answer = process.communicate()[0].rpartition("\t")[2].strip()
    used_s = waited[2].ru_utime + waited[2].ru_stime
    if answer == "unknown":
        return "undecided"
    if answer != ("false" if workload.is_stale else "true"):
        raise SystemExit(f"{command[0]} returned {answer!r} for {workload}")
    return f"{used_s:.1f} s"


def main() -> None:
    """Print one table row per history."""
    parser = argparse.ArgumentParser(prog="python -m jepsen_tests.checker_speed", description=__doc__)
    parser.add_argument("--check", type=Path, help=argparse.SUPPRESS)
    options, porcupine = parser.parse_args(), shutil.which("jepsen-porcupine")
    if options.check:
        return check_file(options.check)
    print("| History | Calls | Clients | Timeouts | raftcoord | Porcupine |\n|---|---:|---:|---:|---:|---:|")
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "operations.jsonl")
        for workload in WORKLOADS:
            with ProcessPoolExecutor(1) as pool:  # returns the generator's memory before the checks
                pool.submit(write_history, workload, path).result()
            ours = measure(
                [sys.executable, "-m", "jepsen_tests.checker_speed", "--check", str(path)], workload
            )
            theirs = measure([porcupine, str(path)], workload) if porcupine else "not installed"
            title = _TITLES[workload.writes] + f", {workload.deletes:.0%} deletes" * bool(workload.deletes)
            title += ", one stale read" * workload.is_stale
            sizes = f"{workload.calls:,} | {workload.clients} | {workload.timeouts:,}"
            print(f"| {title} | {sizes} | {ours} | {theirs} |", flush=True)
    return None


if __name__ == "__main__":
    main()
