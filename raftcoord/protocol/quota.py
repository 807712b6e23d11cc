"""The storage quota: a replicated state that makes the state machine refuse operations that add data.

Only the leader compares usage with the limit, and it proposes the resulting state. If each replica compared
with its own configured limit, their states would diverge. The leader cannot refuse operations before logging
them either: the request might be a retry of a write that has already taken effect.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, ClassVar, Final

from msgspec import Meta

from raftcoord.protocol.operation import Counter, LeaderOperation, Stores

QUOTA_STATE_KEY: Final = "full"  # key in the cluster metadata
STORE_LIMIT_KEY: Final = "store limit"
DETECTED_LIMITS_KEY: Final = "detected limits"


class QuotaState(IntEnum):
    """Whether the store is over quota. The wire name is `fullness`."""

    HAS_ROOM = 0
    FULL = 1  # refuses new data
    OVERFULL = 2  # also refuses small additions, such as new locks and waits

    def rejects(self, stores: Stores) -> bool:
        """Whether an operation in the category `stores` is refused in this state."""
        return stores + self > Stores.DATA


class SetFullness(LeaderOperation[None], tag=10):
    """Set the quota state."""

    label: ClassVar[str] = "fullness_set_fullness"
    fullness: Annotated[int, Meta(ge=0, le=2)]


class SetStoreLimit(LeaderOperation[None], tag=14):
    """Record the effective quota, so that the next leader knows it even if the voter that sets it is down.

    `counts_detected` says whether auto-detected limits apply. They do not in clusters bootstrapped by release
    0.1.0, which considered only the leader's machine, so the store may have outgrown the other machines.
    """

    label: ClassVar[str] = "fullness_set_store_limit"
    since: ClassVar[int] = 2

    bytes_max: Counter
    counts_detected: bool
