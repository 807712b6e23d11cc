"""Connect timeouts per address, and the backoff between rounds of leader discovery.

An attempt's timeout covers connecting and the handshake, and grows while the address stays unresponsive. So a
paused replica is skipped quickly, and a slow one is reached eventually.

During an election, a round of rejections is cheap, and clients should find the new leader early. So the
backoff starts small and grows by a constant factor, which adds at most about a third to the duration of the
election.

Pure: the caller supplies the random generator.
"""

from typing import Final

from raftcoord.client.addresses import ADDRESSES_MAX
from raftcoord.runtime import Rng

CONNECT_TIMEOUT_INITIAL_S: Final = 0.5
CONNECT_TIMEOUT_MAX_S: Final = 4.0
BACKOFF_INITIAL_S: Final = 0.005
BACKOFF_MAX_S: Final = 0.5
_GROWTH: Final = 1.3
_JITTER: Final = 0.25  # keeps clients from reconnecting all at once


class ConnectTimeouts:
    """The connect timeout of each address, which also ranks addresses by their recent failures."""

    def __init__(self) -> None:
        self._timeouts_s: dict[str, float] = {}  # only for addresses that failed recently

    def __repr__(self) -> str:
        return f"<ConnectTimeouts {self._timeouts_s}>"

    def timeout_s(self, address: str) -> float:
        """Return the timeout for the next attempt at `address`."""
        return self._timeouts_s.get(address, CONNECT_TIMEOUT_INITIAL_S)

    def penalty(self, address: str) -> float:
        """Return a sort key that grows with recent failures; 0.0 if there were none."""
        return self._timeouts_s.get(address, 0.0)

    def is_silent(self, address: str) -> bool:
        """Whether the last attempt at `address` timed out."""
        return self.penalty(address) > CONNECT_TIMEOUT_INITIAL_S

    def note_lost(self, address: str) -> None:
        """Record a closed connection, which penalizes the address until it responds again."""
        self._timeouts_s.setdefault(address, CONNECT_TIMEOUT_INITIAL_S)

    def note_silent(self, address: str) -> None:
        """Record a timeout, which doubles the next timeout up to the maximum."""
        timeout_s = self.timeout_s(address)
        if len(self._timeouts_s) >= ADDRESSES_MAX:  # hints can name any address
            self._timeouts_s.clear()
        self._timeouts_s[address] = min(CONNECT_TIMEOUT_MAX_S, timeout_s * 2)

    def note_response(self, address: str) -> None:
        """Clear the penalty after any response, even a rejection."""
        self._timeouts_s.pop(address, None)


class Backoff:
    """Exponential backoff with jitter."""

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
        """Return the next delay in seconds, and increase the following one."""
        delay_s = self._delay_s
        self._delay_s = min(self._max_s, delay_s * _GROWTH)
        return delay_s * (1 + _JITTER * (2 * self._rng.random() - 1))
