"""The test interpreter, which runs one test once for each task that it receives.

The protocol is JSON lines: the interpreter reads an `InterpreterSpec`, then one `Task` per run, and replies
to each with an `Outcome`. Each run is forked, so that all start from the same module state. Without `fork`,
each run needs a new interpreter.

Invariants:
  1. The standard library is patched before any user code or pytest is imported.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import sys
import traceback
from typing import IO, Any, Final, NoReturn

import msgspec

from raftcoord.testing.chaos import points
from raftcoord.testing.world import stdlib_patches

WALL_TIMEOUT_S: Final = 120.0  # per run; code that never waits would otherwise run indefinitely
REPLICAS: Final = ("r1", "r2", "r3")  # host names
CAN_FORK: Final = hasattr(os, "fork")
# raftcoord is imported before pytest here. That warning must not fail users who treat warnings as errors.
_QUIET: Final = ("-W", "ignore::pytest.PytestAssertRewriteWarning")
# Outcome kinds for a test that did not run to completion:
NOT_STARTED: Final = "not begun"
NO_RESPONSE: Final = "no answer"


class InterpreterSpec(msgspec.Struct):
    """The test that an interpreter runs.

    Attributes:
        arguments: the command-line arguments of the user's pytest.
        test: the test, as a pytest command-line argument.
    """

    arguments: list[str]
    test: str


def uses_former_name(item: Any) -> bool:
    """Whether a test uses `raftcoord_accidents`, whose seeds behave as in releases up to 0.3.0."""
    return "raftcoord_accidents" in item.fixturenames


class Task(msgspec.Struct):
    """One run.

    Attributes:
        skipped: the numbers of the planned faults to skip.
        fault: a systematic fault such as "kill@3", or `points.NO_FAULT`. It replaces the seed's random plan.
        responses: the fault-free run's `Outcome.responses`, to which the seed's plan is scaled.
    """

    seed: int
    skipped: list[int] = []
    fault: str = ""
    responses: list[list[int]] = []


class Outcome(msgspec.Struct):
    """The result of one run.

    Attributes:
        failure: the failure message with its traceback; empty if the test passed.
        kind: the failure category, for comparing runs: an exception name, "raftcoord", "waits", "skipped",
            `NOT_STARTED` or `NO_RESPONSE`.
        injected: the numbers of the planned faults that were injected.
        lines: the trace of a failed test; see `report.TimelineEvent`.
        output: the captured output of a failed test.
        fault_count: the number of faults injected, whether planned, systematic or requested by the test.
        systematic_fault: a description of the task's fault, if it was injected.
        responses: for each call of `Chaos.run`, how many responses each worker received.
        seen, reached, candidates: see `points.InjectionPoints`.
        warnings, doubts: see `audit.py`.
    """

    failure: str = ""
    kind: str = ""
    injected: list[int] = []
    lines: list[tuple[float, str, str, bool]] = []
    output: str = ""
    fault_count: int = 0
    systematic_fault: str = ""
    responses: list[list[int]] = []
    seen: list[str] = []
    reached: list[str] = []
    candidates: list[str] = []
    warnings: list[str] = []
    doubts: list[str] = []


def main() -> None:
    """Serve the parent process over stdin and stdout."""
    stdlib_patches.install()
    points.install()
    with contextlib.suppress(ModuleNotFoundError):  # Python can be built without sqlite3
        importlib.import_module("raftcoord.testing.chaos.sqlite").install()
    tasks, outcomes = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(devnull, 1)
    spec = msgspec.json.decode(tasks.readline(), type=InterpreterSpec)
    # Set up the environment before collection, because modules may create clients at import time.
    os.environ["RAFTCOORD_ADDRESS"] = ",".join(REPLICAS)
    for name in ("RAFTCOORD_NAMESPACE", "RAFTCOORD_TOKEN", "RAFTCOORD_TOKEN_FILE"):
        os.environ.pop(name, None)
    import pytest

    from raftcoord.testing.chaos.one_test import SingleTestPlugin

    plugin = SingleTestPlugin(spec.test, lambda item: serve(item, tasks, outcomes))
    try:
        pytest.main([*spec.arguments, *_QUIET], plugins=[plugin])
    except Exception:
        plugin.problem = traceback.format_exc()
    write_outcome(
        outcomes, Outcome(failure=plugin.problem or "pytest exited without a reason", kind=NOT_STARTED)
    )
    os._exit(1)


def write_outcome(outcomes: IO[bytes], outcome: Outcome) -> None:
    """Send an outcome to the parent as one line of JSON."""
    outcomes.write(msgspec.json.encode(outcome) + b"\n")
    outcomes.flush()


def serve(item: Any, tasks: IO[bytes], outcomes: IO[bytes]) -> NoReturn:
    """Run the test once for each incoming task, then exit the process."""
    import gc

    from raftcoord.testing.chaos.one_run import run_item, warm_up

    warm_up()
    gc.collect()
    gc.freeze()
    while line := tasks.readline():
        task = msgspec.json.decode(line, type=Task)
        if CAN_FORK:
            write_outcome(outcomes, _run_in_child(item, task))
        else:
            write_outcome(outcomes, run_item(item, task))
            break
    os._exit(0)


def _run_in_child(item: Any, task: Task) -> Outcome:
    from raftcoord.testing.chaos.one_run import run_item

    if sys.platform == "win32":
        raise OSError("fork is not available on Windows")
    reader, writer = os.pipe()
    child = os.fork()
    if not child:
        os.close(reader)
        with os.fdopen(writer, "wb") as pipe:
            pipe.write(msgspec.json.encode(run_item(item, task)))
        os._exit(0)
    os.close(writer)
    with os.fdopen(reader, "rb") as pipe:
        data = _read_with_timeout(pipe, child)
    os.waitpid(child, 0)
    if not data:
        return Outcome(
            failure=f"seed {task.seed} crashed its process or ran for more than {WALL_TIMEOUT_S:g} s of real "
            "time: check for a loop that never sleeps or waits",
            kind=NO_RESPONSE,
        )
    return msgspec.json.decode(data, type=Outcome)


def _read_with_timeout(pipe: IO[bytes], child: int) -> bytes:
    import select
    import signal

    if sys.platform == "win32":
        return b""

    if not select.select([pipe], [], [], WALL_TIMEOUT_S)[0]:
        os.kill(child, signal.SIGKILL)
    return pipe.read()


if __name__ == "__main__":
    main()
