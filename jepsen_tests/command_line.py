"""The commands of `raftcoord`, as an operator gives them, but in this process: to start one takes long."""

from __future__ import annotations

import contextlib
import io
import threading
from typing import Final, NamedTuple

from raftcoord.cli.app import run

_STDOUT_LOCK: Final = threading.Lock()  # there is one standard output


class CommandResult(NamedTuple):
    """The exit code of a command, and what it has printed."""

    code: int
    text: str


def run_command(*arguments: str) -> CommandResult:
    """Run one command."""
    printed = io.StringIO()
    with _STDOUT_LOCK, contextlib.redirect_stdout(printed), contextlib.redirect_stderr(printed):
        code = run([*arguments])
    return CommandResult(code, printed.getvalue().strip())
