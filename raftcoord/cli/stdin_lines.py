"""Reads values from standard input, with any platform's line endings and encodings.

Lines end with LF, CRLF or CR. Input is UTF-8 unless it has a byte-order mark or the user names an encoding.
The encoding is never guessed, because a wrong guess would corrupt the text.

Invariants:
  1. If a line cannot be decoded or stored, no line of the same burst is written.
"""

from __future__ import annotations

import codecs
import json
import os
import re
import select
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

import click

from raftcoord.cli.options import combine_options
from raftcoord.cli.values import parse_value
from raftcoord.console.texts import parse_json
from raftcoord.protocol.errors import ValueTooLarge
from raftcoord.protocol.operation import BATCH_ITEMS_MAX
from raftcoord.protocol.values import VALUE_BYTES_MAX, pack_value
from raftcoord.runtime.bom import detect_bom

STDIN: Final = 0
_BOM: Final = "\ufeff"
# A line that starts with `{"` or `[{` is meant as JSON, and must be valid. Any other line may be text, such
# as `[INFO] up`, `["draft"] a.txt` or `[1, 2) is a range`.
_JSON_START: Final = re.compile(r'\s*(?:\{\s*"|\[\s*\{)')
_CHUNK_BYTES: Final = 1024 * 1024
_BURST_BYTES: Final = 3 * VALUE_BYTES_MAX  # may double when serialized, and must fit in a frame
_PAUSE_S: Final = 0.1  # a pause of this length ends a burst


def check_source(values: tuple[str, ...], stdin: bool) -> None:
    """Raise click.UsageError unless the values come from either the arguments or --stdin."""
    if values and stdin:
        raise click.UsageError("pass values as arguments or with --stdin, not both")
    if not values and not stdin:
        raise click.UsageError("Missing argument: pass a value, or use --stdin to read one value per line")


def _check_encoding(context: click.Context, parameter: click.Parameter, name: str | None) -> str | None:
    try:
        if name is not None:
            "".encode(name)  # also rejects codecs that are not text encodings
    except LookupError:
        raise click.BadParameter(f"{name!r} is not a known text encoding", context, parameter) from None
    return name


encoding_option: Final = click.option(
    "--encoding",
    metavar="NAME",
    callback=_check_encoding,
    help="Encoding of standard input, such as latin-1.  [default: UTF-8, or as given by a byte-order mark]",
)
stdin_options: Final = combine_options(
    click.option("--stdin", is_flag=True, help="Read values from standard input, one per line."),
    encoding_option,
)


def read_text(encoding: str | None) -> str:
    """Read all of standard input and strip the final line ending.

    Raises:
        click.UsageError: the input cannot be decoded, or is too large for a value.
    """
    parts, size_bytes = [], 0
    while chunk := os.read(STDIN, _CHUNK_BYTES):
        parts.append(chunk)
        size_bytes += len(chunk)
        if size_bytes > _BURST_BYTES:
            raise click.UsageError(
                f"standard input of at least {size_bytes:,} bytes exceeds the limit of {_BURST_BYTES:,} bytes"
            )
    text = _Decoder(encoding).decode(b"".join(parts), is_last=True)
    return text.removeprefix(_BOM).removesuffix("\n").removesuffix("\r")


def put_lines(
    put: Callable[[list[Any]], object], encoding: str | None, *, raw: bool, may_split: bool = True
) -> None:
    """Parse each line of standard input as a value, and write the values in batches as they arrive.

    Blank lines are skipped unless `raw` is set. If a batch fails, the exception gets a note with the number
    of lines already written. It includes skipped lines, so that the user can resume after that line.

    Args:
        put: writes a batch atomically.
        may_split: halve the batch and retry if `put` raises ValueTooLarge.

    Raises:
        click.UsageError: a line cannot be decoded or stored.
    """
    done = 0
    try:
        for lines in _read_lines(encoding):
            values = [
                (number, _parse_line(line, number, raw)) for number, line in lines if raw or line.strip()
            ]
            pending = [
                values[start : start + BATCH_ITEMS_MAX] for start in range(0, len(values), BATCH_ITEMS_MAX)
            ]
            while pending:
                batch = pending.pop(0)
                try:
                    put([value for _, value in batch])
                except ValueTooLarge:
                    if not may_split or len(batch) == 1:
                        raise
                    middle = len(batch) // 2
                    pending[:0] = [batch[:middle], batch[middle:]]
                else:
                    done, _ = batch[-1]
    except BaseException as error:
        if done:
            error.add_note(f"The first {done:,} lines were written")
        raise


def _parse_line(line: str, number: int, raw: bool) -> Any:
    must_be_json = not raw and _JSON_START.match(line)
    try:
        value = parse_json(line) if must_be_json else parse_value(line, raw=raw)
    except (ValueError, RecursionError) as error:
        reason = f"{error.msg}: column {error.colno}" if isinstance(error, json.JSONDecodeError) else error
        raise click.UsageError(
            f"line {number} of standard input is not valid JSON ({reason}); fix the line, or pass --raw to "
            "read every line as text"
        ) from None
    try:
        pack_value(value)
    except (TypeError, ValueError) as error:
        raise click.UsageError(f"line {number} of standard input: {error}") from None
    return value


def _read_lines(encoding: str | None) -> Iterator[list[tuple[int, str]]]:
    """Yield the complete lines of each burst, with their line numbers."""
    decoder, rest, number = _Decoder(encoding), "", 1
    for data, is_last in _read_bursts():
        *lines, rest = (rest + decoder.decode_lines(data, is_last=is_last)).split("\n")
        if len(rest) > _BURST_BYTES:
            raise click.UsageError(
                f"line {number + len(lines)} of standard input has at least {len(rest):,} characters, which "
                f"exceeds the limit of {_BURST_BYTES:,} characters"
            )
        if is_last and rest not in ("", _BOM):
            lines.append(rest)
        # Concatenated files have a byte-order mark at the start of each part.
        yield list(enumerate((line.removeprefix(_BOM) for line in lines), start=number))
        number += len(lines)


def _read_bursts() -> Iterator[tuple[bytes, bool]]:
    """Yield `(data, is_last)` for each burst, which ends at a pause or after about `_BURST_BYTES`."""
    data = bytearray()
    while chunk := os.read(STDIN, _CHUNK_BYTES):
        data += chunk
        if len(data) >= _BURST_BYTES or _is_input_idle():
            yield bytes(data), False
            data.clear()
    yield bytes(data), True


def _is_input_idle() -> bool:
    """Return whether stdin stays idle for `_PAUSE_S`.

    Always true on Windows, where `select` needs sockets.
    """
    return sys.platform == "win32" or not select.select([STDIN], [], [], _PAUSE_S)[0]


class _Decoder:
    """An incremental decoder that tracks the line number for error messages."""

    def __init__(self, encoding: str | None) -> None:
        self._encoding = encoding
        self._decoder: codecs.IncrementalDecoder | None = None
        self._line = 1
        self._is_after_cr = False

    def decode_lines(self, data: bytes, *, is_last: bool) -> str:
        """Like `decode`, but translate every line ending to LF."""
        is_after_cr = self._is_after_cr
        return _translate_newlines(self.decode(data, is_last=is_last), is_after_cr)

    def decode(self, data: bytes, *, is_last: bool) -> str:
        """Decode the next chunk. Raise click.UsageError, with the line number, if it is invalid."""
        if self._decoder is None:
            self._decoder = codecs.getincrementaldecoder(self._encoding or detect_bom(data)[1])()
        try:
            text = self._decoder.decode(data, is_last)
        except UnicodeDecodeError as error:
            before = error.object[: error.start].decode(error.encoding, "replace")
            start = _translate_newlines(before, self._is_after_cr).rpartition("\n")[2][-20:]
            hint = "" if self._encoding else "; specify the encoding, for example --encoding latin-1"
            problem = f"is not valid {error.encoding}: byte 0x{error.object[error.start]:02x} after {start!r}"
            raise self._usage_error(before, problem + hint) from None
        if self._encoding is None and "\0" in text:
            problem = "contains a NUL byte; if the input is UTF-16, pass --encoding utf-16-le"
            raise self._usage_error(text[: text.index("\0")], problem)
        self._line = self._line_after(text)
        if text:
            self._is_after_cr = text.endswith("\r")
        return text

    def _line_after(self, text: str) -> int:
        return self._line + _translate_newlines(text, self._is_after_cr).count("\n")

    def _usage_error(self, before: str, problem: str) -> click.UsageError:
        return click.UsageError(f"line {self._line_after(before)} of standard input {problem}")


def _translate_newlines(text: str, is_after_cr: bool) -> str:
    """Translate CRLF and CR to LF. `is_after_cr` means that the previous chunk ended with CR.

    Unlike `io.IncrementalNewlineDecoder`, this does not hold back a line until the character after its CR.
    """
    return (text.removeprefix("\n") if is_after_cr else text).replace("\r\n", "\n").replace("\r", "\n")
