"""What the command line prints to: a terminal of any encoding, and readers that may end before it.

Invariants:
  1. Text that was taken from the store is never lost because the terminal lacks a character.
  2. A command that runs on does not end because nobody can read what it says.
  3. A terminal obeys nothing that the store or a replica says: commands print with `say` and `announce`, and
     tables as `tables.py` does, never with `print`.
"""

from __future__ import annotations

import codecs
import contextlib
import io
import json
import os
import sys
from typing import Final, TextIO

from raftcoord.protocol.sanitize import escape_lines

_JSON_ESCAPES: Final = "raftcoord.json"


def _escape_as_json(error: UnicodeError) -> tuple[str, int]:
    assert isinstance(error, UnicodeEncodeError)
    return json.dumps(error.object[error.start : error.end])[1:-1], error.end


codecs.register_error(_JSON_ESCAPES, _escape_as_json)


def escape_unencodable_output() -> None:
    """Print characters that the encoding of standard output lacks as JSON does: \\u2192 for an arrow."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors=_JSON_ESCAPES)


def echo(value: object, stream: TextIO | None = None, *, flush: bool = False) -> None:
    """Print a line, or several, to standard output or another stream. Raises OSError."""
    print(escape_lines(str(value)), file=stream or sys.stdout, flush=flush)


def echo_best_effort(text: str, stream: TextIO | None = None) -> None:
    """Print a line to standard output, or another stream, if that is possible.

    For commands whose work goes on, or is done, whether or not somebody reads about it.
    """
    stream = stream or sys.stdout
    try:
        echo(text, stream, flush=True)
    except BrokenPipeError:
        redirect_to_devnull(stream)
    except OSError:  # the disk of a log is full: it may have space again for later lines
        pass


def redirect_to_devnull(stream: TextIO) -> None:
    """Drop what is still printed to a stream whose reader has ended; the end of Python would complain."""
    with contextlib.closing(io.FileIO(os.devnull, "w")) as devnull:
        os.dup2(devnull.fileno(), stream.fileno())
