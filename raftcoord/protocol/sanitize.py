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
OBEYED: Final = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
_SHORT: Final = {"\b": "\\b", "\t": "\\t", "\n": "\\n", "\f": "\\f", "\r": "\\r"}

# The name of a token may have any length, and its secret may be cut in pieces: by a space, or a line end.
_TOKEN: Final = re.compile(r"raftcoord_[\w.-]*(?:[^\w]+[a-z2-7]{16,}[\w.-]*)*", re.IGNORECASE | re.ASCII)
_ALONE: Final = re.compile(r"(?=[a-z]*[2-7])[a-z2-7]{40,}", re.IGNORECASE | re.ASCII)  # its secret alone
_SECRET: Final = re.compile(r"[a-z2-7]{16}", re.IGNORECASE | re.ASCII)


def visible(text: str) -> str:
    """Return a text with such characters as JSON writes them: \\u001b for Escape."""
    return OBEYED.sub(lambda found: _SHORT.get(found[0], f"\\u{ord(found[0]):04x}"), text)


def visible_lines(text: str) -> str:
    """Do the same with a text of several lines."""
    return "\n".join(map(visible, text.split("\n")))


def without_tokens(text: str) -> str:
    """Return a text with "raftcoord_…" in place of each token, and of what looks like one."""
    shown = _TOKEN.sub(lambda found: "raftcoord_…" if _SECRET.search(found[0]) else found[0], text)
    return _ALONE.sub("…", shown)


def text_of_error(text: str) -> str:
    """Return the text of an error as people may see it."""
    return without_tokens(visible_lines(text))
