"""The test interpreter, which runs one test once for each task that it receives.

Each run is forked, so that all start from the same module state. Without `fork`, each run needs a new
interpreter. `messages.py` has the protocol.

Invariants:
  1. The standard library is patched before any user code or pytest is imported.
"""

import contextlib
import importlib
import os
import sys
import traceback
from typing import IO, Any, Final, NoReturn

import msgspec

from raftcoord.testing.chaos import points
from raftcoord.testing.chaos.messages import (
    NO_RESPONSE,
    NOT_STARTED,
    REPLICAS,
    InterpreterSpec,
    Outcome,
    Task,
)
from raftcoord.testing.world import stdlib_patches

WALL_TIMEOUT_S: Final = 120.0  # per run; code that never waits would otherwise run indefinitely
CAN_FORK: Final = hasattr(os, "fork")
# These warnings must not fail users who treat warnings as errors.
_QUIET: Final = (
    "-Wignore::pytest.PytestAssertRewriteWarning",  # raftcoord is imported before pytest here
    "-Wignore:This process:DeprecationWarning",  # from `fork`, if an imported library has started a thread
)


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
