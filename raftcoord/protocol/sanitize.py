"""Text that came from elsewhere, as errors, logs and terminals show it.

Names, reasons and errors are chosen by other programs, and by whoever listens at an address. All that
people read goes through this file.

Invariants:
  1. A terminal obeys none of it, and no character changes the order of others.
  2. No error shows a token, whatever was typed around it, nor most of one.
"""

from __future__ import annotations

import re
from typing import Final

# Control characters, those that turn the direction of a text, and halves of characters.
CONTROL_CHARS: Final = re.compile(
    "[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)
_SHORT_ESCAPES: Final = {"\b": "\\b", "\t": "\\t", "\n": "\\n", "\f": "\\f", "\r": "\\r"}

# The name of a token may have any length, and its secret may be cut in pieces: by a space, or a line end.
_TOKEN: Final = re.compile(r"raftcoord_[\w.-]*(?:[^\w]+[a-z2-7]{16,}[\w.-]*)*", re.IGNORECASE | re.ASCII)
_BARE_SECRET: Final = re.compile(
    r"(?=[a-z]*[2-7])[a-z2-7]{40,}", re.IGNORECASE | re.ASCII
)  # its secret alone
_SECRET: Final = re.compile(r"[a-z2-7]{16}", re.IGNORECASE | re.ASCII)


def escape_controls(text: str) -> str:
    """Return a text with such characters as JSON writes them: \\u001b for Escape."""
    return CONTROL_CHARS.sub(lambda match: _SHORT_ESCAPES.get(match[0], f"\\u{ord(match[0]):04x}"), text)


def escape_lines(text: str) -> str:
    """Do the same with a text of several lines."""
    return "\n".join(map(escape_controls, text.split("\n")))


def redact_tokens(text: str) -> str:
    """Return a text with "raftcoord_…" in place of each token, and of what looks like one."""
    redacted = _TOKEN.sub(lambda match: "raftcoord_…" if _SECRET.search(match[0]) else match[0], text)
    return _BARE_SECRET.sub("…", redacted)


def sanitize_error(text: str) -> str:
    """Return the text of an error as people may see it."""
    return redact_tokens(escape_lines(text))
