"""An interpreter in which one test runs, once for each seed it is given.

It reads a line of JSON with a `Beginning`, and then one with a `Task` for each run, which it answers with an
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

REAL_S_MAX: Final = 120.0  # for one run: code that never waits would take for ever
REPLICAS: Final = ("r1", "r2", "r3")  # the names of their hosts
CAN_FORK: Final = hasattr(os, "fork")
# Whoever makes an error of each warning does not mean that raftcoord was imported before pytest.
_QUIET: Final = ("-W", "ignore::pytest.PytestAssertRewriteWarning")
# Kinds of outcomes in which the test did not end:
NOT_BEGUN: Final = "not begun"
NO_ANSWER: Final = "no answer"


class Beginning(msgspec.Struct):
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
    left_out: list[int] = []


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
    struck: list[int] = []
    lines: list[tuple[float, str, str, bool]] = []
    output: str = ""


def main() -> None:
    """Serve the process that has started this one."""
    stdlib_patches.install()
    tasks, answers = os.fdopen(os.dup(0), "rb"), os.fdopen(os.dup(1), "wb")
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(2 if os.environ.get("DBG") else nowhere, 1)
    beginning = msgspec.json.decode(tasks.readline(), type=Beginning)
    # Modules may make clients when they are imported.
    os.environ["RAFTCOORD_ADDRESS"] = ",".join(REPLICAS)
    for name in ("RAFTCOORD_TOKEN", "RAFTCOORD_TOKEN_FILE"):
        os.environ.pop(name, None)
    import pytest

    from raftcoord.testing.accidents.one_test import OneTest

    plugin = OneTest(beginning.test, lambda item: serve(item, tasks, answers))
    try:
        pytest.main([*beginning.arguments, *_QUIET], plugins=[plugin])
    except Exception:
        plugin.problem = traceback.format_exc()
    answer(answers, Outcome(failure=plugin.problem or "pytest ends without a word", kind=NOT_BEGUN))
    os._exit(1)


def answer(answers: IO[bytes], outcome: Outcome) -> None:
    """Write a line."""
    answers.write(msgspec.json.encode(outcome) + b"\n")
    answers.flush()


def serve(item: Any, tasks: IO[bytes], answers: IO[bytes]) -> NoReturn:
    """Run the test for each task that comes."""
    import gc

    from raftcoord.testing.accidents.one_run import run_item, warm_up

    warm_up()
    gc.collect()
    gc.freeze()
    while line := tasks.readline():
        task = msgspec.json.decode(line, type=Task)
        if CAN_FORK:
            answer(answers, _run_in_child(item, task))
        else:
            answer(answers, run_item(item, task))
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
        data = _read_in_time(pipe, child)
    os.waitpid(child, 0)
    if not data:
        return Outcome(
            failure=f"seed {task.seed} took more than {REAL_S_MAX:g} s, or its process has crashed: does a "
            "program run in a loop that never waits?",
            kind=NO_ANSWER,
        )
    return msgspec.json.decode(data, type=Outcome)


def _read_in_time(pipe: IO[bytes], child: int) -> bytes:
    import select
    import signal

    if sys.platform == "win32":
        return b""

    if not select.select([pipe], [], [], REAL_S_MAX)[0]:
        os.kill(child, signal.SIGKILL)
    return pipe.read()


if __name__ == "__main__":
    main()
