"""How full the store is, as the log says. The state machine refuses what would store more.

Only the leader compares bytes with limits, and logs what follows. If each replica did so, with its own
settings, their states would differ. If the leader refused operations before the log, it would lie to a client
that repeats one which has taken effect.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, ClassVar, Final

from msgspec import Meta

from raftcoord.protocol.operation import Counter, LeaderOperation, Stores

QUOTA_STATE_KEY: Final = "full"  # its name among the facts of the cluster
STORE_LIMIT_KEY: Final = "store limit"
DETECTED_LIMITS_KEY: Final = "detected limits"


class QuotaState(IntEnum):
    """How full the store is."""

    HAS_ROOM = 0
    FULL = 1  # it refuses data
    OVERFULL = 2  # it refuses new locks, waits and the like as well

    def rejects(self, stores: Stores) -> bool:
        """Whether the store refuses an operation that stores this."""
        return stores + self > Stores.DATA


class SetFullness(LeaderOperation[None], tag=10):
    """State how full the store is from now on."""

    label: ClassVar[str] = "fullness_set_fullness"
    fullness: Annotated[int, Meta(ge=0, le=2)]


class SetStoreLimit(LeaderOperation[None], tag=14):
    """State which limit counts: the next leader must know it, also while the voter whose limit it is is down.

    `counts_detected` says whether limits count that were only detected. They do not in clusters that began
    with release 0.1.0. It went by the leader's machine, and a store may have outgrown the others.
    """

    label: ClassVar[str] = "fullness_set_store_limit"
    since: ClassVar[int] = 2

    bytes_max: Counter
    counts_detected: bool
