"""Converts between stored values and CLI text: JSON by default, plain text with --raw."""

from __future__ import annotations

import sys
from typing import Any

from raftcoord.cli.json_input import is_meant_as_json, parse_document
from raftcoord.console.texts import json_text, parse_json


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
