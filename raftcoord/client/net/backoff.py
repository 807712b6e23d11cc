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

TRY_LIMIT_FIRST_S: Final = 0.5
TRY_LIMIT_LAST_S: Final = 4.0
PAUSE_FIRST_S: Final = 0.005
PAUSE_LAST_S: Final = 0.5
_GROWTH: Final = 1.3
_JITTER: Final = 0.25  # so that many clients do not connect at the same moment


class TryLimits:
    """The limits of all addresses, and which of them are doubtful."""

    def __init__(self) -> None:
        self._limits_s: dict[str, float] = {}  # only of addresses that are doubtful

    def __repr__(self) -> str:
        return f"<TryLimits {self._limits_s}>"

    def limit_s(self, address: str) -> float:
        """Return the limit of the next attempt in seconds."""
        return self._limits_s.get(address, TRY_LIMIT_FIRST_S)

    def doubt(self, address: str) -> float:
        """Return how doubtful an address is: 0.0 if nothing speaks against it."""
        return self._limits_s.get(address, 0.0)

    def is_silent(self, address: str) -> bool:
        """Whether the last attempt found nobody who answered."""
        return self.doubt(address) > TRY_LIMIT_FIRST_S

    def note_lost(self, address: str) -> None:
        """A connection has ended: this address is doubtful until it answers."""
        self._limits_s.setdefault(address, TRY_LIMIT_FIRST_S)

    def note_silent(self, address: str) -> None:
        """The limit was reached."""
        limit_s = self.limit_s(address)
        if len(self._limits_s) >= ADDRESSES_MAX:  # hints may name any address
            self._limits_s.clear()
        self._limits_s[address] = min(TRY_LIMIT_LAST_S, limit_s * 2)

    def note_answer(self, address: str) -> None:
        """Somebody has answered there, if only with a refusal."""
        self._limits_s.pop(address, None)


class Backoff:
    """Growing pauses with jitter; the first one after `reset` is short."""

    __slots__ = ("_first_s", "_last_s", "_pause_s", "_rng")

    def __init__(self, rng: Rng, first_s: float = PAUSE_FIRST_S, last_s: float = PAUSE_LAST_S) -> None:
        self._rng = rng
        self._first_s, self._last_s = first_s, last_s
        self._pause_s = first_s

    def __repr__(self) -> str:
        return f"<Backoff next={self._pause_s:.3f}s>"

    def reset(self) -> None:
        self._pause_s = self._first_s

    def next_s(self) -> float:
        """Return the length of this pause in seconds, and lengthen the next one."""
        pause_s = self._pause_s
        self._pause_s = min(self._last_s, pause_s * _GROWTH)
        return pause_s * (1 + _JITTER * (2 * self._rng.random() - 1))
