"""Commands that people are offered to copy.

Invariants:
  1. The names in them came from elsewhere: a shell takes each as one word, whatever it says.
  2. A command with a character that a terminal obeys is not offered. Quotes would not help: the terminal
     obeys it before any shell sees it.
"""

from __future__ import annotations

import shlex
from dataclasses import dataclass
from typing import Final

from raftcoord.protocol.sanitize import escape_controls

_PROGRAM: Final = "raftcoord"


@dataclass(frozen=True, slots=True)
class CommandFormatter:
    """Writes commands of raftcoord for one cluster.

    Attributes:
        address: of the cluster, if they would not find it without; else "".
    """

    address: str = ""

    def __call__(self, *words: str) -> str:
        """Return a command, which can be typed as it stands; "" if there is none that is safe."""
        address_option = ("--address", self.address) if self.address else ()
        line = shlex.join((_PROGRAM, *address_option, *words))
        return line if line == escape_controls(line) else ""


DEFAULT_FORMATTER: Final = CommandFormatter()  # for whoever finds the cluster by himself
