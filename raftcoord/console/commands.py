"""Formats suggested shell commands that are safe to copy and paste.

Invariants:
  1. Names are untrusted, so each is quoted as a single shell word.
  2. A command that contains a control character is never suggested. Quoting would not help, because the
     terminal interprets the character before the shell sees it.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from typing import Final

from raftcoord.protocol.sanitize import escape_controls

_PROGRAM: Final = "raftcoord"


@dataclass(frozen=True, slots=True)
class CommandFormatter:
    """Builds `raftcoord` command lines for one cluster.

    Attributes:
        address: the value for --address, or "" if the cluster is found without it.
    """

    address: str = ""

    def __call__(self, *words: str) -> str:
        """Return a quoted command line, or "" if it cannot be made safe."""
        address_option = ("--address", self.address) if self.address else ()
        line = shlex.join((_PROGRAM, *address_option, *words))
        return line if line == escape_controls(line) else ""


DEFAULT_FORMATTER: Final = CommandFormatter()  # omits --address
