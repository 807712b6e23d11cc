"""Values between the command line and the store: JSON on both sides, or plain text with --raw."""

from __future__ import annotations

import sys
from typing import Any

from raftcoord.console.texts import json_text, parse_json


def parse_value(text: str, *, raw: bool) -> Any:
    """Return the value that a command-line argument stands for: JSON if it is that, else the text itself."""
    if raw:
        return text
    try:
        return parse_json(text)
    except (ValueError, RecursionError):
        return text


def format_value(value: Any, *, raw: bool) -> str | bytes:
    """Return a value as JSON; with `raw`, text without quotes and bytes as they are."""
    if raw and isinstance(value, str | bytes):
        return value
    return json_text(value)


def print_value(value: Any, *, raw: bool) -> None:
    """Print a value as `shown`: text as one line, bytes as they are."""
    content = format_value(value, raw=raw)
    if isinstance(content, bytes):
        sys.stdout.flush()
        sys.stdout.buffer.write(content)
        sys.stdout.buffer.flush()
    else:
        sys.stdout.write(f"{content}\n")  # at once, so that a reader never sees a line without its end
        sys.stdout.flush()
