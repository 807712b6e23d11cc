"""Chooses the followers that a ReadIndex round asks. Under load, these are only as many as a quorum needs.

A *race* starts with a round that asks every follower, and the first voters to respond win it. Later rounds
ask only the winners, until the next race starts within `RACE_S`.

This only omits heartbeats. It counts no response towards a commit or a read, so safety does not depend on it.

Invariants:
  1. A winner that stalls, dies or is removed delays a read by about `RACE_S` at most. The leader then asks
     every follower, once per race.
  2. A round omits followers only if twice the winners' round trip fits before that deadline. So with distant
     followers, as with infrequent reads, every round asks every follower and none is repeated.
"""

from collections.abc import Callable, Collection
from math import inf
from typing import Final

from raftcoord.raft.turns import DeadlineTimer
from raftcoord.runtime import Clock

RACE_S: Final = 0.005


class FirstResponders:
    """The leader's current race.

    Args:
        on_deadline: called with the number of the latest round that asked only the winners (invariant 1).

    Attributes:
        places_left: how many more voters must respond to decide the race.
    """

    def __init__(self, clock: Clock, on_deadline: Callable[[int], None]) -> None:
        self._clock = clock
        self._timer = DeadlineTimer(clock, lambda: on_deadline(self._latest_number))
        self._losers: set[str] = set()  # until the race is decided: the followers that have not responded
        self._first_number = self._latest_number = self.places_left = 0
        self._started_at = self._ends_at = -inf

    def __repr__(self) -> str:
        return f"<FirstResponders losers={sorted(self._losers)} places_left={self.places_left}>"

    def start_round(self, number: int, followers: Collection[str], voter_count: int) -> Collection[str]:
        """Return the followers that a round need not ask.

        Args:
            number: the sequence number of the round's first append.
            voter_count: how many of `followers` are voters.
        """
        now = self._clock.now()
        if now >= self._ends_at:
            self._timer.cancel()  # the responses to this round also confirm the earlier rounds
            self._losers, self.places_left = set(followers), (voter_count + 1) // 2
            self._first_number, self._started_at, self._ends_at = number, now, now + RACE_S
            return ()
        if self.places_left or not self._losers:
            return ()
        self._latest_number = number
        self._timer.arm(self._started_at + RACE_S)
        return self._losers

    def on_accepted(self, voter: str, number: int) -> None:
        """Record that `voter` has accepted append `number`. Call this only while there are places left."""
        if number >= self._first_number and voter in self._losers:
            self._losers.remove(voter)
            self.places_left -= 1
            if not self.places_left:
                self._ends_at -= 2 * (self._clock.now() - self._started_at)  # invariant 2

    def reset(self) -> None:
        """End the race, so that the next round asks every follower."""
        self._ends_at, self.places_left = -inf, 0
        self._timer.cancel()
