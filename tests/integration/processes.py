"""Helpers to start, wait for and inspect real processes."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import NamedTuple, TypeAlias

import psutil

CLI = (sys.executable, "-m", "raftcoord.cli")


class Result(NamedTuple):
    """The exit code and output of a command."""

    code: int
    out: str
    err: str


Run: TypeAlias = Callable[..., Result]


@contextlib.contextmanager
def started(*arguments: str, stdin: int | None = None, **environment: str) -> Iterator[subprocess.Popen[str]]:
    """Run a raftcoord command in its own process group, and kill it when the block exits."""
    process = subprocess.Popen(
        [*CLI, *arguments],
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, **environment},
        start_new_session=True,
    )
    with process:
        try:
            yield process
        finally:
            process.kill()  # a failing test must not block on the process


def finished(process: subprocess.Popen[str]) -> tuple[int, str, str]:
    """Wait for a process to exit, and return its exit status, stdout and stderr."""
    out, err = process.communicate(timeout=60)
    return process.returncode, out, err


def is_alive(pid: int) -> bool:
    """Return whether a process is running. A zombie counts as dead."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
