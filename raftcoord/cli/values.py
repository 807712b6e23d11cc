"""Converts between stored values and CLI text: JSON by default, plain text with --raw."""

from __future__ import annotations

import sys
from typing import Any

from raftcoord.console.texts import json_text, parse_json


def parse_value(text: str, *, raw: bool) -> Any:
    """Parse an argument as JSON. Return it unchanged if it is not valid JSON or `raw` is set."""
    if raw:
        return text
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
