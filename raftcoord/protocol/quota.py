"""The storage quota: a replicated state that makes the state machine refuse operations that add data.

Only the leader compares usage with the limit, and it proposes the resulting state. If each replica compared
with its own configured limit, their states would diverge. The leader cannot refuse operations before logging
them either: the request might be a retry of a write that has already taken effect.

A prefix quota has the same states. Its limit is in the log, so the state machine itself compares the usage
with the limit (`machine/prefix_quotas.py`).
"""

from enum import IntEnum
from typing import Annotated, ClassVar, Final, NamedTuple

from msgspec import Meta

from raftcoord.protocol.operation import Counter, LeaderOperation, Stores

QUOTA_STATE_KEY: Final = "full"  # key in the cluster metadata
STORE_LIMIT_KEY: Final = "store limit"
DETECTED_LIMITS_KEY: Final = "detected limits"
PREFIX_QUOTAS_MAX: Final = 1000
PREFIX_LENGTH_MAX: Final = 200
_NEAR_QUOTA_RATIO: Final = 0.8


class QuotaState(IntEnum):
    """Whether the store is over quota. The wire name is `fullness`."""

    HAS_ROOM = 0
    FULL = 1  # refuses new data
    OVERFULL = 2  # also refuses small additions, such as new locks and waits

    def rejects(self, stores: Stores) -> bool:
        """Whether an operation in the category `stores` is refused in this state."""
        return stores + self > Stores.DATA


# The fractions of the limit at which the store enters and leaves each state. The state machine applies them
# to prefixes, so changing them needs a new cluster version.
_THRESHOLDS: Final = {QuotaState.FULL: (1.0, 0.9), QuotaState.OVERFULL: (1.25, 1.1)}


def fullness_of(store_bytes: int, store_bytes_max: int, previous: QuotaState) -> QuotaState:
    """Return the quota state for a store of this size, with hysteresis from the `previous` state."""
    fullness = QuotaState.HAS_ROOM
    if store_bytes_max:
        for candidate, (enter_ratio, exit_ratio) in _THRESHOLDS.items():
            if store_bytes >= store_bytes_max * (exit_ratio if previous >= candidate else enter_ratio):
                fullness = candidate
    return fullness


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


class SetPrefixQuota(LeaderOperation[bool], tag=29):
    """Limit the bytes under a top-level prefix, or remove its quota with 0. Returns whether it had a quota.

    A prefix's quota state is updated at the end of each batch. Fails with LIMIT if there are too many quotas.
    """

    label: ClassVar[str] = "fullness_set_prefix_quota"
    since: ClassVar[int] = 6

    prefix: Annotated[str, Meta(min_length=1, max_length=PREFIX_LENGTH_MAX)]
    bytes_max: Counter


class PrefixUsage(NamedTuple):
    """The storage that one top-level prefix uses.

    Attributes:
        prefix: such as "crawler/"; "" stands for all names without a prefix.
        quota_bytes: None if the prefix has no quota.
        state: "ok", "full" (refuses new data) or "overfull" (also refuses new locks and waits).
    """

    prefix: str
    used_bytes: int
    quota_bytes: int | None
    state: str

    @property
    def is_near_quota(self) -> bool:
        """Whether the prefix uses over 80% of its quota."""
        return self.quota_bytes is not None and self.used_bytes > _NEAR_QUOTA_RATIO * self.quota_bytes


def check_prefix(prefix: str) -> str:
    """Return `prefix` if it can have a quota. Raises TypeError or ValueError otherwise."""
    if not isinstance(prefix, str):
        raise TypeError(f"a quota prefix must be a str such as 'jobs/', not {type(prefix).__name__}")
    if len(prefix) > PREFIX_LENGTH_MAX:
        raise ValueError(f"quota prefix of {len(prefix)} characters exceeds the limit of {PREFIX_LENGTH_MAX}")
    segment = prefix.partition("/")[0]
    if prefix != f"{segment}/":
        raise ValueError(
            f"invalid quota prefix {prefix!r:.100}: use a namespace or the first segment of a name, with its "
            f"slash, such as {(segment.rstrip('*') or 'jobs') + '/'!r}"
        )
    return prefix
