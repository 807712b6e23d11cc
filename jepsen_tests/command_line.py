"""Runs `raftcoord` CLI commands in this process, which avoids the cost of starting an interpreter."""

import contextlib
import io
import threading
from typing import Final, NamedTuple

from raftcoord.cli.app import run

_STDOUT_LOCK: Final = threading.Lock()  # redirecting stdout affects the whole process


class CommandResult(NamedTuple):
    """A command's exit code, and its combined stdout and stderr."""

    code: int
    text: str


def run_command(*arguments: str) -> CommandResult:
    """Run `raftcoord ARGUMENTS` and capture its output."""
    printed = io.StringIO()
    with _STDOUT_LOCK, contextlib.redirect_stdout(printed), contextlib.redirect_stderr(printed):
        code = run([*arguments])
    return CommandResult(code, printed.getvalue().strip())
