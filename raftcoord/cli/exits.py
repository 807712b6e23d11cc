"""Exit codes, and how an error becomes one line on standard error and one of them.

Invariants:
  1. A code means the same for every command; those of `lock` do not collide with the others.
  2. An expected error never shows a traceback, and never takes more than one line.
  3. It shows no token, whatever was typed.

A command line that was wrong gets an example, or the command that was meant: the texts of commands have both.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from enum import IntEnum
from types import FrameType
from typing import Final, NoReturn

import click

from raftcoord.cli.output import echo, redirect_to_devnull
from raftcoord.local.local_cluster import LocalClusterError
from raftcoord.protocol.errors import LockLost, NotConnected, RaftcoordError
from raftcoord.protocol.sanitize import sanitize_error


class Exit(IntEnum):
    """What the status of the command means."""

    OK = 0
    NO = 1  # unset, empty, full, timed out, no leader
    USAGE = 2  # invalid arguments, names or values
    UNREACHABLE = 3  # no cluster is known, no replica could be reached, or none leads
    LOCK_TIMEOUT = 124  # `lock`: timed out; the command was not started
    LOCK_LOST = 125  # `lock`: the lock was lost, and the command was killed
    CANNOT_RUN = 126  # `lock`: the command exists but cannot be executed
    NOT_FOUND = 127  # `lock`: there is no such command
    INTERRUPTED = 130  # Ctrl-C


class CommandError(Exception):
    """A command cannot go on; the text is one line for the user."""

    def __init__(self, message: str, code: Exit = Exit.NO) -> None:
        super().__init__(message)
        self.code = code


_CODE_BY_ERROR: tuple[tuple[type[BaseException], Exit], ...] = (
    # The first match counts, so subclasses come first.
    (click.ClickException, Exit.USAGE),
    (NotConnected, Exit.UNREACHABLE),
    (LockLost, Exit.LOCK_LOST),
    (RaftcoordError, Exit.NO),
    (LocalClusterError, Exit.NO),
    (TypeError, Exit.USAGE),  # a value that cannot be stored
    (ValueError, Exit.USAGE),
    (OSError, Exit.NO),
)
EXPECTED_ERRORS: tuple[type[BaseException], ...] = (
    CommandError,
    KeyboardInterrupt,
    click.Abort,
    *(kind for kind, _ in _CODE_BY_ERROR),
)


def reject_on_windows(what: str) -> None:
    """Refuse a command on Windows; `what` is what it would do there. Raises CommandError."""
    if sys.platform == "win32":
        raise CommandError(f"{what} on Linux and macOS, also in WSL and Docker")


def interrupt(signum: int, frame: FrameType | None) -> NoReturn:
    """End as Ctrl-C does; for signals."""
    raise KeyboardInterrupt


def report_error(error: BaseException) -> Exit:
    """Print one of `EXPECTED_ERRORS` in one line and return the exit code that stands for it."""
    notes = getattr(error, "__notes__", [])
    if isinstance(error, KeyboardInterrupt | click.Abort):
        if notes:
            echo(sanitize_error(f"raftcoord: interrupted. {' '.join(notes)}"), sys.stderr)
        return Exit.INTERRUPTED
    if isinstance(error, BrokenPipeError):
        # The reader of our output has ended, as `head` does. Nothing more can be printed.
        redirect_to_devnull(sys.stdout)
        return Exit.NO
    if isinstance(error, click.ClickException):
        text = format_usage_error(error)
    else:
        text = str(error) or type(error).__name__
    # The log of a failed replica is the only text of several lines: it explains more than the exit code.
    if not isinstance(error, LocalClusterError):
        text = " ".join(text.split())
    if notes:
        text = f"{text.rstrip('.')}. {' '.join(notes)}"
    echo(sanitize_error(f"raftcoord: {text}"), sys.stderr)
    if isinstance(error, CommandError):
        return error.code
    return next(code for kind, code in _CODE_BY_ERROR if isinstance(error, kind))


# Words that people know from elsewhere, and what they are here.
_SYNONYMS: Final = {
    "show": ("get", "status"),
    "read": ("get",),
    "list": ("ls",),
    "length": ("size",),
    "remove": ("rm", "delete"),
    "delete": ("rm",),
}
_UNKNOWN_COMMAND: Final = re.compile(r"No such command '([^']*)'")


def format_usage_error(error: click.ClickException) -> str:
    """Return what is wrong with a command line, and what to type instead."""
    text = error.format_message()
    context = error.ctx if isinstance(error, click.UsageError) else None
    if context is None or isinstance(error, click.NoSuchOption | click.BadOptionUsage):
        return text
    if not isinstance(context.command, click.Group):
        example = _first_example(context) if isinstance(error, click.MissingParameter) else None
        return f"{text} Example: `{example}`" if example else text
    unknown = _UNKNOWN_COMMAND.match(text)
    if unknown and (suggestions := _suggest_commands(unknown[1], context, context.command)):
        text = f"{unknown[0]}. Perhaps you mean {' or '.join(f'`{command_path}`' for command_path in suggestions)}."
    return f"{text} Commands of `{context.command_path}`: {', '.join(context.command.list_commands(context))}"


def _first_example(context: click.Context) -> str | None:
    """Return the first example of a command."""
    lines = (line.strip() for line in (context.command.epilog or "").splitlines())
    return next((line for line in lines if line.startswith(f"{context.command_path} ")), None)


def _suggest_commands(word: str, context: click.Context, group: click.Group) -> list[str]:
    """Return the commands that are called so, or like what the word means: in this group, else anywhere."""
    words = (word, *_SYNONYMS.get(word, ()))
    root = context.find_root()
    own = [f"{context.command_path} {name}" for name in group.list_commands(context) if name in words]
    if own or context is root:
        return own or [
            command_path
            for command_path in _nested_commands(context, group)
            if command_path.rpartition(" ")[2] in words
        ]
    assert isinstance(root.command, click.Group)
    return _suggest_commands(word, root, root.command)


def _nested_commands(context: click.Context, group: click.Group) -> Iterator[str]:
    """Yield the commands of the groups in a group."""
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            yield from (f"{context.command_path} {name} {command_path}" for command_path in command.commands)
