"""A process pool that forks once per task, so that each task starts with all modules imported.

Invariant: when a task ends, its process group is killed and its temporary directory is removed.
"""

import gc
import os
import resource
import shutil
import signal
import sys
import tempfile
import traceback
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final, NoReturn, TypeAlias, TypeVar

_T = TypeVar("_T")

MEMORY_BYTES_MAX: Final = 4 << 30
OUTPUT: Final = "output"

Task: TypeAlias = Callable[[Path], None]  # receives a temporary directory, and writes its result there


def run_forked(tasks: Iterable[tuple[_T, Task]], jobs: int) -> Iterator[tuple[_T, Path]]:
    """Run up to `jobs` tasks at a time, and yield each task's name and directory as it finishes.

    The directory is removed when the iterator advances. Closing the iterator kills the running tasks.
    """
    gc.collect()
    gc.freeze()  # keeps the children's GC from touching, and so copying, inherited pages
    running: dict[int, tuple[_T, Path]] = {}
    try:
        for name, task in tasks:
            if len(running) == jobs:
                yield from _next(running)
            folder = Path(tempfile.mkdtemp(prefix="mutant-"))
            running[_fork(task, folder)] = name, folder
        while running:
            yield from _next(running)
    finally:
        for process, (_, folder) in running.items():
            _end(process)
            shutil.rmtree(folder, ignore_errors=True)
        gc.unfreeze()


def _next(running: dict[int, tuple[_T, Path]]) -> Iterator[tuple[_T, Path]]:
    ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)
    assert ended is not None
    name, folder = running.pop(ended.si_pid)
    _end(ended.si_pid)
    try:
        yield name, folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def _end(process: int) -> None:
    """Kill a child and its process group, and reap it. Until it is reaped, its PID cannot be reused."""
    for end in (os.killpg, os.kill):  # it may not have created its group yet
        try:
            end(process, signal.SIGKILL)
        except ProcessLookupError, PermissionError:
            continue
    os.waitpid(process, 0)


def _fork(task: Task, folder: Path) -> int:
    sys.stdout.flush()
    sys.stderr.flush()
    process = os.fork()
    return process or _run(task, folder)


def _run(task: Task, folder: Path) -> NoReturn:
    status = 1
    try:
        os.setsid()
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        output = os.open(folder / OUTPUT, os.O_WRONLY | os.O_CREAT)
        os.dup2(output, 1)
        os.dup2(output, 2)
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
        tempfile.tempdir = os.environ["TMPDIR"] = str(folder)
        task(folder)
        status = 0
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(status)  # skips the exit handlers inherited from the parent
