"""Reads values from standard input, with any platform's line endings and encodings.

Lines end with LF or CRLF. Input is UTF-8 unless it has a byte-order mark or the user names an encoding. The
encoding is never guessed, because a wrong guess would corrupt the text.

Invariants:
  1. If a line cannot be decoded or stored, no line of the same burst is written.
"""

from __future__ import annotations

import codecs
import os
import select
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

import click

from raftcoord.cli.options import combine_options
from raftcoord.cli.values import parse_value
from raftcoord.protocol.errors import ValueTooLarge
from raftcoord.protocol.operation import BATCH_ITEMS_MAX
from raftcoord.protocol.values import VALUE_BYTES_MAX, pack_value
from raftcoord.runtime.bom import detect_bom

STDIN: Final = 0
_BOM: Final = "\ufeff"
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
            raise click.UsageError(f"standard input exceeds the limit of {_BURST_BYTES:,} bytes")
    text = _Decoder(encoding).decode(b"".join(parts), is_last=True)
    return text.removeprefix(_BOM).removesuffix("\n").removesuffix("\r")


def put_lines(
    put: Callable[[list[Any]], object], encoding: str | None, *, raw: bool, may_split: bool = True
) -> None:
    """Parse each line of standard input as a value, and write the values in batches as they arrive.

    If a batch fails, the exception gets a note with the number of lines already written.

    Args:
        put: writes a batch atomically.
        may_split: halve the batch and retry if `put` raises ValueTooLarge.

    Raises:
        click.UsageError: a line cannot be decoded or stored.
    """
    done = 0
    try:
        for lines in _read_lines(encoding):
            values = [_parse_line(line, number, raw) for number, line in enumerate(lines, start=done + 1)]
            pending = [
                values[start : start + BATCH_ITEMS_MAX] for start in range(0, len(values), BATCH_ITEMS_MAX)
            ]
            while pending:
                batch = pending.pop(0)
                try:
                    put(batch)
                except ValueTooLarge:
                    if not may_split or len(batch) == 1:
                        raise
                    middle = len(batch) // 2
                    pending[:0] = [batch[:middle], batch[middle:]]
                else:
                    done += len(batch)
    except BaseException as error:
        if done:
            error.add_note(f"The first {done:,} lines were written")
        raise


def _parse_line(line: str, number: int, raw: bool) -> Any:
    value = parse_value(line, raw=raw)
    try:
        pack_value(value)
    except (TypeError, ValueError) as error:
        raise click.UsageError(f"line {number} of standard input: {error}") from None
    return value


def _read_lines(encoding: str | None) -> Iterator[list[str]]:
    """Yield the complete lines of each burst."""
    decoder, rest = _Decoder(encoding), ""
    for data, is_last in _read_bursts():
        *lines, rest = (rest + decoder.decode(data, is_last=is_last)).split("\n")
        if len(rest) > _BURST_BYTES:
            raise click.UsageError(
                f"a line of standard input exceeds the limit of {_BURST_BYTES:,} characters"
            )
        if is_last and rest not in ("", _BOM):
            lines.append(rest)
        # Concatenated files have a byte-order mark at the start of each part.
        yield [line.removeprefix(_BOM).removesuffix("\r") for line in lines]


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

    def decode(self, data: bytes, *, is_last: bool) -> str:
        """Decode the next chunk. Raise click.UsageError, with the line number, if it is invalid."""
        if self._decoder is None:
            self._decoder = codecs.getincrementaldecoder(self._encoding or detect_bom(data)[1])()
        try:
            text = self._decoder.decode(data, is_last)
        except UnicodeDecodeError as error:
            before = error.object[: error.start].decode(error.encoding, "replace")
            start = before.rpartition("\n")[2][-20:]
            hint = "" if self._encoding else "; specify the encoding, for example --encoding latin-1"
            problem = f"is not valid {error.encoding}: byte 0x{error.object[error.start]:02x} after {start!r}"
            raise self._usage_error(before, problem + hint) from None
        if self._encoding is None and "\0" in text:
            problem = "contains a NUL byte; if the input is UTF-16, pass --encoding utf-16-le"
            raise self._usage_error(text[: text.index("\0")], problem)
        self._line += text.count("\n")
        return text

    def _usage_error(self, before: str, problem: str) -> click.UsageError:
        return click.UsageError(f"line {self._line + before.count(chr(10))} of standard input {problem}")
