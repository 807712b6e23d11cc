"""An interpreter in which one test runs, once for each seed it is given.

It reads a line of JSON with a `WorkerSpec`, and then one with a `Task` for each run, which it answers with an
`Outcome`. Each run is a process of its own, so that all begin with the same modules. Without `fork`, each run
needs another interpreter.

Invariants:
  1. The standard library is replaced before any code of the user or of pytest is imported.
"""

from __future__ import annotations

import os
import sys
import traceback
from typing import IO, Any, Final, NoReturn

import msgspec

from raftcoord.testing.world import stdlib_patches

WALL_TIMEOUT_S: Final = 120.0  # for one run: code that never waits would take for ever
REPLICAS: Final = ("r1", "r2", "r3")  # the names of their hosts
CAN_FORK: Final = hasattr(os, "fork")
# Whoever makes an error of each warning does not mean that raftcoord was imported before pytest.
_QUIET: Final = ("-W", "ignore::pytest.PytestAssertRewriteWarning")
# Kinds of outcomes in which the test did not end:
NOT_STARTED: Final = "not begun"
NO_RESPONSE: Final = "no answer"


class WorkerSpec(msgspec.Struct):
    """What to run.

    Attributes:
        arguments: those of the user's pytest.
        test: the one to run, as an argument of pytest.
    """

    arguments: list[str]
    test: str


class Task(msgspec.Struct):
    """One run: the seed, and the accidents that do not happen."""

    seed: int
    skipped: list[int] = []


class Outcome(msgspec.Struct):
    """What came of a run.

    Attributes:
        failure: why the test failed, with its traceback; empty if it passed.
        kind: what has failed, to compare runs: the name of an exception, "raftcoord", "skipped", or one of
            the constants above.
        struck: the accidents that happened.
        lines: what happened, if the test failed: see `story.Line`.
        output: what the test has printed, if it failed.
    """

    failure: str = ""
    kind: str = ""
    injected: list[int] = []
    lines: list[tuple[float, str, str, bool]] = []
    output: str = ""


def main() -> None:
    """Serve the process that has started this one."""
    stdlib_patches.install()
    tasks, outcomes = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    devnull = os.open(os.devnull, os.O_WRONLY)
    os.dup2(2 if os.environ.get("DBG") else devnull, 1)
    spec = msgspec.json.decode(tasks.readline(), type=WorkerSpec)
    # Modules may make clients when they are imported.
    os.environ["RAFTCOORD_ADDRESS"] = ",".join(REPLICAS)
    for name in ("RAFTCOORD_TOKEN", "RAFTCOORD_TOKEN_FILE"):
        os.environ.pop(name, None)
    import pytest

    from raftcoord.testing.accidents.one_test import SingleTestPlugin

    plugin = SingleTestPlugin(spec.test, lambda item: serve(item, tasks, outcomes))
    try:
        pytest.main([*spec.arguments, *_QUIET], plugins=[plugin])
    except Exception:
        plugin.problem = traceback.format_exc()
    write_outcome(outcomes, Outcome(failure=plugin.problem or "pytest ends without a word", kind=NOT_STARTED))
    os._exit(1)


def write_outcome(outcomes: IO[bytes], outcome: Outcome) -> None:
    """Write a line."""
    outcomes.write(msgspec.json.encode(outcome) + b"\n")
    outcomes.flush()


def serve(item: Any, tasks: IO[bytes], outcomes: IO[bytes]) -> NoReturn:
    """Run the test for each task that comes."""
    import gc

    from raftcoord.testing.accidents.one_run import run_item, warm_up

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
    from raftcoord.testing.accidents.one_run import run_item

    if sys.platform == "win32":
        raise OSError("there is no fork here")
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
            failure=f"seed {task.seed} took more than {WALL_TIMEOUT_S:g} s, or its process has crashed: does a "
            "program run in a loop that never waits?",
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
