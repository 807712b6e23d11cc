"""How long one attempt at an address may take, and how long to pause between two rounds over the replicas.

The limit of an attempt, connecting and the hello together, grows while an address stays silent. So a paused
replica is left soon, and a slow one is reached in the end.

During an election a round of refusals is cheap, and clients should find the new leader early. The pause
therefore starts small and grows by a constant factor. So the delay after an election is at most about a third
of the time that the election took. Pure: the caller passes the source of randomness.
"""

from __future__ import annotations

from typing import Final

from raftcoord.client.addresses import ADDRESSES_MAX
from raftcoord.runtime import Rng

CONNECT_TIMEOUT_INITIAL_S: Final = 0.5
CONNECT_TIMEOUT_MAX_S: Final = 4.0
BACKOFF_INITIAL_S: Final = 0.005
BACKOFF_MAX_S: Final = 0.5
_GROWTH: Final = 1.3
_JITTER: Final = 0.25  # so that many clients do not connect at the same moment


class ConnectTimeouts:
    """The limits of all addresses, and which of them are doubtful."""

    def __init__(self) -> None:
        self._timeouts_s: dict[str, float] = {}  # only of addresses that are doubtful

    def __repr__(self) -> str:
        return f"<ConnectTimeouts {self._timeouts_s}>"

    def timeout_s(self, address: str) -> float:
        """Return the limit of the next attempt in seconds."""
        return self._timeouts_s.get(address, CONNECT_TIMEOUT_INITIAL_S)

    def penalty(self, address: str) -> float:
        """Return how doubtful an address is: 0.0 if nothing speaks against it."""
        return self._timeouts_s.get(address, 0.0)

    def is_silent(self, address: str) -> bool:
        """Whether the last attempt found nobody who answered."""
        return self.penalty(address) > CONNECT_TIMEOUT_INITIAL_S

    def note_lost(self, address: str) -> None:
        """A connection has ended: this address is doubtful until it answers."""
        self._timeouts_s.setdefault(address, CONNECT_TIMEOUT_INITIAL_S)

    def note_silent(self, address: str) -> None:
        """The limit was reached."""
        timeout_s = self.timeout_s(address)
        if len(self._timeouts_s) >= ADDRESSES_MAX:  # hints may name any address
            self._timeouts_s.clear()
        self._timeouts_s[address] = min(CONNECT_TIMEOUT_MAX_S, timeout_s * 2)

    def note_response(self, address: str) -> None:
        """Somebody has answered there, if only with a refusal."""
        self._timeouts_s.pop(address, None)


class Backoff:
    """Growing pauses with jitter; the first one after `reset` is short."""

    __slots__ = ("_delay_s", "_initial_s", "_max_s", "_rng")

    def __init__(self, rng: Rng, initial_s: float = BACKOFF_INITIAL_S, max_s: float = BACKOFF_MAX_S) -> None:
        self._rng = rng
        self._initial_s, self._max_s = initial_s, max_s
        self._delay_s = initial_s

    def __repr__(self) -> str:
        return f"<Backoff next={self._delay_s:.3f}s>"

    def reset(self) -> None:
        self._delay_s = self._initial_s

    def next_s(self) -> float:
        """Return the length of this pause in seconds, and lengthen the next one."""
        delay_s = self._delay_s
        self._delay_s = min(self._max_s, delay_s * _GROWTH)
        return delay_s * (1 + _JITTER * (2 * self._rng.random() - 1))
