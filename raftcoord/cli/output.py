"""Output helpers that cope with any terminal encoding and with closed pipes.

Invariants:
  1. Text from the store is never lost because the terminal's encoding lacks a character.
  2. A long-running command does not exit because its output cannot be written.
  3. Text from the store or a replica cannot inject terminal control sequences. Commands print with `echo`,
     `echo_best_effort` or the helpers in `tables.py`, never with `print`.
"""

import codecs
import contextlib
import errno
import io
import json
import os
import sys
from typing import Any, Final, TextIO

from raftcoord.console.texts import name_text, plain_name_text
from raftcoord.protocol.sanitize import escape_lines
from raftcoord.runtime.standard_streams import reserve_standard_descriptors

_JSON_ESCAPES: Final = "raftcoord.json"
_STDIN: Final = "standard input"


def _escape_as_json(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    return json.dumps(error.object[error.start : error.end])[1:-1], error.end


codecs.register_error(_JSON_ESCAPES, _escape_as_json)


class _ClosedStream(io.RawIOBase):
    """A standard stream that was closed when the process started. Using it raises OSError."""

    def __init__(self, descriptor: int, name: str) -> None:
        self._descriptor, self.name = descriptor, name

    def fileno(self) -> int:
        return self._descriptor

    def readable(self) -> bool:
        return True

    def writable(self) -> bool:
        return True

    def readinto(self, buffer: object) -> int:
        raise OSError(errno.EBADF, os.strerror(errno.EBADF))

    def write(self, data: object) -> int:
        raise OSError(f"cannot print the result: {self.name} is closed; to discard it, use >/dev/null")


def printed_name(name: Any) -> str:
    """Format a name for standard output. Scripts pass names on, so only a terminal gets quotes for blanks."""
    return name_text(name) if sys.stdout.isatty() else plain_name_text(name)


def replace_closed_streams() -> None:
    """Replace the streams that Python has set to None, so that a command fails only if it needs one."""
    reserve_standard_descriptors()
    sys.stdin = sys.stdin or io.TextIOWrapper(io.BufferedReader(_ClosedStream(0, _STDIN)), "utf-8")
    sys.stdout = sys.stdout or io.TextIOWrapper(
        _ClosedStream(1, "standard output"), "utf-8", write_through=True
    )
    sys.stderr = sys.stderr or io.TextIOWrapper(io.FileIO(2, "w", closefd=False), "utf-8", "backslashreplace")


def is_closed_input_error(error: BaseException) -> bool:
    """Whether `error` comes from reading the descriptor of a standard input that is closed."""
    return getattr(error, "errno", None) == errno.EBADF and getattr(sys.stdin, "name", "") == _STDIN


def escape_unencodable_output() -> None:
    """Make stdout write unencodable characters as JSON escapes, such as \\u2192 for an arrow."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors=_JSON_ESCAPES)


def echo(value: object, stream: TextIO | None = None, *, flush: bool = False) -> None:
    """Print `value` with control characters escaped, to stdout by default. Write errors propagate."""
    print(escape_lines(str(value)), file=stream or sys.stdout, flush=flush)


def echo_best_effort(text: str, stream: TextIO | None = None) -> None:
    """Like `echo`, but flush and ignore write errors.

    For commands that must continue, or have already succeeded, whether or not their output is read.
    """
    stream = stream or sys.stdout
    try:
        echo(text, stream, flush=True)
    except BrokenPipeError:
        redirect_to_devnull(stream)
    except OSError:  # for example a full disk; later lines may succeed
        pass


def redirect_to_devnull(stream: TextIO | io.FileIO) -> None:
    """Discard further output to a broken pipe, so that the flush at interpreter exit does not fail."""
    with contextlib.closing(io.FileIO(os.devnull, "w")) as devnull:
        os.dup2(devnull.fileno(), stream.fileno())
