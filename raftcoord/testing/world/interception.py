"""The interface for a man-in-the-middle attacker on TLS connections.

The network consults `SimNetwork.interceptor`, which is None if there is no attacker.
"""

import asyncio
from enum import Enum
from typing import Any, Final, Protocol

CERTIFICATE: Final = b"his own certificate".ljust(32)  # shown to the connecting end instead of the listener's


class Attack(Enum):
    """What the attacker does: decrypt and relay, block TLS to force a downgrade, or pose as the listener."""

    PASSES_ON = "passes on"
    PREVENTS = "prevents"
    PRETENDS = "pretends"


class Interceptor(Protocol):
    """A man in the middle."""

    def draw(self, now: float) -> Attack | None:
        """Choose the attack on a new connection, or None to leave it alone."""

    def check_decrypted(self, protocol: Any) -> None:
        """Check one end of an intercepted connection, after each chunk that it receives."""

    def check_plain(self, protocol: Any) -> None:
        """Check one end of a plaintext connection between processes that both support TLS."""

    def pretend(self) -> asyncio.BaseProtocol:
        """Return the protocol that impersonates the listener."""
