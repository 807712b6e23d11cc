"""Sanitizes untrusted text for errors, logs and terminals.

Names, reasons and error messages come from other clients, or from any process that listens on an address. All
such text passes through this module before a person reads it.

Invariants:
  1. The output contains no terminal escape sequences and no bidirectional overrides.
  2. An error never reveals a token, or most of one, whatever text surrounds it.
"""

import re
from typing import Final

from raftcoord.protocol.patterns import lazy_pattern

# Control characters, bidirectional controls and surrogates.
CONTROL_CHARS: Final = lazy_pattern(
    "[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)
_SHORT_ESCAPES: Final = {"\b": "\\b", "\t": "\\t", "\n": "\\n", "\f": "\\f", "\r": "\\r"}

# The token name may have any length, and spaces or line breaks may split the secret.
_TOKEN: Final = lazy_pattern(r"raftcoord_[\w.-]*(?:[^\w]+[a-z2-7]{16,}[\w.-]*)*", re.IGNORECASE | re.ASCII)
_BARE_SECRET: Final = lazy_pattern(
    r"(?<![a-z2-7])(?=[a-z]*[2-7])[a-z2-7]{40,}", re.IGNORECASE | re.ASCII
)  # a secret without the token's prefix
_SECRET: Final = lazy_pattern(r"[a-z2-7]{16}", re.IGNORECASE | re.ASCII)


def escape_controls(text: str) -> str:
    """Escape control characters as JSON does, such as \\u001b for Escape."""
    if text.isprintable():  # none of `CONTROL_CHARS` is
        return text
    return CONTROL_CHARS.sub(lambda match: _SHORT_ESCAPES.get(match[0], f"\\u{ord(match[0]):04x}"), text)


def escape_lines(text: str) -> str:
    """Like `escape_controls`, but keep newlines."""
    return "\n".join(map(escape_controls, text.split("\n")))


def redact_tokens(text: str) -> str:
    """Replace every token, and anything that looks like one, with "raftcoord_…"."""
    redacted = _TOKEN.sub(lambda match: "raftcoord_…" if _SECRET.search(match[0]) else match[0], text)
    return _BARE_SECRET.sub("…", redacted)


def sanitize_error(text: str) -> str:
    """Escape control characters and redact tokens in an error message."""
    return redact_tokens(escape_lines(text))
