"""Somebody who stands between two ends of a connection that is to be encrypted: what he may do.

The network asks whoever is there; `SimNetwork.interceptor` is None if nobody is.
"""

from __future__ import annotations

import asyncio
from enum import Enum
from typing import Any, Final, Protocol

CERTIFICATE: Final = b"his own certificate".ljust(32)  # which both ends see then


class Attack(Enum):
    PASSES_ON = "passes on"
    PREVENTS = "prevents"
    PRETENDS = "pretends"


class Interceptor(Protocol):
    """Somebody in between."""

    def draw(self, now: float) -> Attack | None:
        """Return what he does to a connection that begins now."""

    def check_decrypted(self, protocol: Any) -> None:
        """Look at an end of a connection that he decrypts, after each message."""

    def check_plain(self, protocol: Any) -> None:
        """Look at an end that speaks plain text, though both ends know TLS."""

    def pretend(self) -> asyncio.BaseProtocol:
        """Return what answers in place of a listener."""
