"""Converts between stored values and CLI text: JSON by default, plain text with --raw.

Invariants:
  1. Text that starts with `{"` or `[{`, or with a bracket alone on its line, is never stored as a string
     unless --raw is given.
  2. Any other text may be a string, such as `[INFO] up`, `["draft"] a.txt` or `[1, 2) is a range`.
"""

from __future__ import annotations

import json
import re
import sys
from typing import Any, Final

import click

from raftcoord.console.texts import json_text, parse_json

_START: Final = re.compile(r'\s*(?:\{\s*"|\[\s*\{|[{\[][ \t]*(?:[\r\n]|\Z))')
_STRING: Final = r'"[^"\\]*(?:\\.[^"\\]*)*"?'
_STRINGS: Final = re.compile(_STRING)
_TOKENS: Final = re.compile(_STRING + r"|(?P<word>[-+.\w]+)")


class BrokenJson(click.UsageError):
    """Input that is meant as JSON cannot be parsed.

    Attributes:
        is_incomplete: whether more input could make it valid.
    """

    is_incomplete = False


def is_meant_as_json(text: str) -> bool:
    """Return whether `text` must be valid JSON (invariant 1)."""
    return _START.match(text) is not None


def open_brackets(line: str) -> int:
    """Return how many more brackets a line of JSON opens than it closes."""
    code = _STRINGS.sub("", line)
    return code.count("{") + code.count("[") - code.count("}") - code.count("]")


def parse_document(text: str, source: str, first_line: int = 1) -> Any:
    """Parse text that is meant as JSON. Raise BrokenJson, with the line and column, if it is invalid.

    Args:
        source: what to call the input, such as "standard input".
        first_line: the number of the text's first line in the input.
    """
    try:
        return parse_json(text)
    except json.JSONDecodeError as error:
        reason, offset = error.msg.removesuffix(" at").removesuffix(" starting"), error.pos
    except ValueError as error:
        reason, offset = str(error), _offset_of_bad_number(text)
    except RecursionError:
        reason, offset = "Nested too deeply", 0
    end = len(text.rstrip())
    if offset >= end:
        reason, offset = f"the document that starts on line {first_line} is incomplete", end
    line, column = first_line + text.count("\n", 0, offset), offset - text.rfind("\n", 0, offset)
    broken = BrokenJson(
        f"{source} is not valid JSON at line {line}, column {column} ({reason}); fix it, or pass --raw to "
        "read it as text"
    )
    broken.is_incomplete = offset == end
    raise broken


def _offset_of_bad_number(text: str) -> int:
    """Locate NaN, an infinity or an oversized number, for which the parser reports no position."""
    for token in _TOKENS.finditer(text):
        try:
            parse_json(token["word"] or "0")
        except ValueError:
            return token.start()
    return 0


def parse_value(text: str, *, raw: bool, source: str = "the value") -> Any:
    """Parse an argument as JSON. Return it unchanged if `raw` is set, or if it is not meant as JSON.

    Raises:
        BrokenJson: the text is plainly meant as JSON, but is invalid. The message calls it `source`.
    """
    if raw:
        return text
    if is_meant_as_json(text):
        return parse_document(text, source)
    try:
        return parse_json(text)
    except (ValueError, RecursionError):
        return text


def format_value(value: Any, *, raw: bool) -> str | bytes:
    """Format a value as JSON. With `raw`, return strings and bytes unchanged."""
    if raw and isinstance(value, str | bytes):
        return value
    return json_text(value)


def print_value(value: Any, *, raw: bool) -> None:
    """Print the result of `format_value`: text with a trailing newline, bytes unchanged."""
    content = format_value(value, raw=raw)
    if isinstance(content, bytes):
        sys.stdout.flush()
        sys.stdout.buffer.write(content)
        sys.stdout.buffer.flush()
    else:
        sys.stdout.write(f"{content}\n")  # one write, so that a reader never sees a partial line
        sys.stdout.flush()
