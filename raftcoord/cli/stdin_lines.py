"""Text on standard input, as any system writes it.

A line ends with LF or CRLF. Text is UTF-8, or what its byte-order mark says. For anything else the user names
the encoding: a guess would change the text.

Invariants:
  1. If a line cannot be read or stored, nothing is done with the lines that came together with it.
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
_BURST_BYTES: Final = 3 * VALUE_BYTES_MAX  # packed, it may take twice as much, and must fit into a frame
_PAUSE_S: Final = 0.1  # lines that come without such a pause belong together


def check_source(values: tuple[str, ...], stdin: bool) -> None:
    """Refuse values both as arguments and from standard input, and neither. Raises click.UsageError."""
    if values and stdin:
        raise click.UsageError("give the values as arguments or with --stdin, and not both")
    if not values and not stdin:
        raise click.UsageError("Missing argument: give a value, or --stdin to read one from each line")


def _check_encoding(context: click.Context, parameter: click.Parameter, name: str | None) -> str | None:
    try:
        if name is not None:
            "".encode(name)  # refuses codecs that are not for text, too
    except LookupError:
        raise click.BadParameter(f"{name!r} is not an encoding", context, parameter) from None
    return name


encoding_option: Final = click.option(
    "--encoding",
    metavar="NAME",
    callback=_check_encoding,
    help="Encoding of standard input, such as latin-1.  [default: UTF-8, or that of its byte-order mark]",
)
stdin_options: Final = combine_options(  # of a command that takes values
    click.option("--stdin", is_flag=True, help="Read the values from standard input, one a line."),
    encoding_option,
)


def read_text(encoding: str | None) -> str:
    """Return all of standard input, without the end of its last line.

    Raises:
        click.UsageError: it is not in this encoding, or has more bytes than any value.
    """
    parts, size_bytes = [], 0
    while chunk := os.read(STDIN, _CHUNK_BYTES):
        parts.append(chunk)
        size_bytes += len(chunk)
        if size_bytes > _BURST_BYTES:
            raise click.UsageError(f"standard input has more than {_BURST_BYTES:,} bytes")
    text = _Decoder(encoding).decode(b"".join(parts), is_last=True)
    return text.removeprefix(_BOM).removesuffix("\n").removesuffix("\r")


def put_lines(
    put: Callable[[list[Any]], object], encoding: str | None, *, raw: bool, may_split: bool = True
) -> None:
    """Read lines until the end of standard input, and put the values that they stand for as they come.

    An error has a note that says how many lines were put before.

    Args:
        put: puts several values, all or none.
        may_split: whether to put fewer at a time if that raises ValueTooLarge.

    Raises:
        click.UsageError: a line is not in this encoding, or cannot be stored.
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
            error.add_note(f"The first {done:,} lines were put")
        raise


def _parse_line(line: str, number: int, raw: bool) -> Any:
    value = parse_value(line, raw=raw)
    try:
        pack_value(value)
    except (TypeError, ValueError) as error:
        raise click.UsageError(f"line {number} of standard input: {error}") from None
    return value


def _read_lines(encoding: str | None) -> Iterator[list[str]]:
    """Yield the lines that come together."""
    decoder, rest = _Decoder(encoding), ""
    for data, is_last in _read_bursts():
        *lines, rest = (rest + decoder.decode(data, is_last=is_last)).split("\n")
        if len(rest) > _BURST_BYTES:
            raise click.UsageError(f"a line of standard input has more than {_BURST_BYTES:,} characters")
        if is_last and rest not in ("", _BOM):
            lines.append(rest)
        # Files that were put together have a mark at the beginning of each part.
        yield [line.removeprefix(_BOM).removesuffix("\r") for line in lines]


def _read_bursts() -> Iterator[tuple[bytes, bool]]:
    """Yield what comes without a pause, or about `_BURST_BYTES` of it, and whether it is the last."""
    data = bytearray()
    while chunk := os.read(STDIN, _CHUNK_BYTES):
        data += chunk
        if len(data) >= _BURST_BYTES or _is_input_idle():
            yield bytes(data), False
            data.clear()
    yield bytes(data), True


def _is_input_idle() -> bool:
    """Return whether nothing comes for a moment. Windows tells that of sockets only: there, do not wait."""
    return sys.platform == "win32" or not select.select([STDIN], [], [], _PAUSE_S)[0]


class _Decoder:
    """Turns the parts of standard input into text."""

    def __init__(self, encoding: str | None) -> None:
        self._encoding = encoding
        self._decoder: codecs.IncrementalDecoder | None = None
        self._line = 1

    def decode(self, data: bytes, *, is_last: bool) -> str:
        """Return the text of the next part. Raises click.UsageError, which names the line."""
        if self._decoder is None:
            self._decoder = codecs.getincrementaldecoder(self._encoding or detect_bom(data)[1])()
        try:
            text = self._decoder.decode(data, is_last)
        except UnicodeDecodeError as error:
            before = error.object[: error.start].decode(error.encoding, "replace")
            start = before.rpartition("\n")[2][-20:]
            hint = "" if self._encoding else "; name its encoding, as in --encoding latin-1"
            problem = (
                f"is not {error.encoding}: after {start!r} comes the byte 0x{error.object[error.start]:02x}"
            )
            raise self._usage_error(before, problem + hint) from None
        if self._encoding is None and "\0" in text:
            problem = "has a zero byte; if it is UTF-16, write --encoding utf-16-le"
            raise self._usage_error(text[: text.index("\0")], problem)
        self._line += text.count("\n")
        return text

    def _usage_error(self, before: str, problem: str) -> click.UsageError:
        return click.UsageError(f"line {self._line + before.count(chr(10))} of standard input {problem}")
