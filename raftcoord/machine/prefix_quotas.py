"""Prefix quotas: the bytes under each top-level prefix, and the limits that operators have set on them.

A change in size only adds to `Context.charges`, by object name. `PrefixQuotas.settle` later sums the charges
by prefix, which keeps name parsing off the path of each command.

Invariants:
  1. Every prefix is counted at all times, so setting a quota scans nothing. The sums are derived from the
     objects, and snapshots do not store them. Quotas and their states are in the cluster metadata.
  2. While any quota exists, every batch ends with `settle`. A quota's state therefore depends only on the
     log, and not on when a replica loaded a snapshot or reported its usage.
  3. A prefix is charged for its objects, their deadlines, its held locks and the waits that carry data, such
     as blocked puts. Nothing that a read-only client can create is charged. The charges decide results, so
     changing them needs a new cluster version.
"""

import heapq
from collections import defaultdict
from itertools import islice
from typing import Any, Final

from raftcoord.machine.outcome import OK, Result
from raftcoord.machine.sharded_dict import ShardedDict
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import Operation, Stores
from raftcoord.protocol.prefixes import top_prefix_of
from raftcoord.protocol.quota import PREFIX_QUOTAS_MAX, PrefixUsage, QuotaState, SetPrefixQuota, fullness_of

UNSETTLED_NAMES_MAX: Final = 256  # after a batch, while no quota exists
# `usage` ranks this many prefixes of any size, and all large prefixes, whose number the store quota bounds.
RANKED_PREFIXES_MAX: Final = 1000
LARGE_PREFIX_BYTES: Final = 1024 * 1024
_LIMIT_KEY: Final = "prefix limit "  # followed by the prefix, in the cluster metadata
_STATE_KEY: Final = "prefix state "
_STATE_NAMES: Final = {QuotaState.HAS_ROOM: "ok", QuotaState.FULL: "full", QuotaState.OVERFULL: "overfull"}


class PrefixQuotas:
    """The usage of all prefixes, and their quotas. Prefixes are UTF-8, and b"" stands for no prefix.

    Args:
        charges: the size changes by object name that are not yet in the sums.

    Attributes:
        full: the state of each prefix that is over its quota.
        unsettled_max: a batch must end with `settle` if there are more charges than this.
    """

    def __init__(self, metadata: dict[str, int], charges: dict[bytes, int]) -> None:
        self._metadata = metadata
        self._charges = charges
        self._used: ShardedDict[int] = ShardedDict()
        self._large: set[bytes] = set()
        self._limits: dict[bytes, int] = {}
        self._new_limits: set[bytes] = set()  # the prefixes whose quota this batch has set
        self.full: dict[bytes, QuotaState] = {}
        self.unsettled_max = UNSETTLED_NAMES_MAX

    def __repr__(self) -> str:
        return f"<PrefixQuotas prefixes={len(self._used)} quotas={len(self._limits)} full={len(self.full)}>"

    def rejects(self, name: bytes, stores: Stores) -> bool:
        """Whether the quota of this object's prefix refuses an addition in the category `stores`."""
        return self.full.get(top_prefix_of(name), QuotaState.HAS_ROOM).rejects(stores)

    def rejection(self, operation: Operation[Any]) -> Result | None:
        """Return the error for an operation that would add to a full prefix, or None."""
        for name, stores in operation.additions():
            if self.rejects(name, stores):
                # Not `repr`, whose escaping depends on the Unicode version of each replica's Python.
                quoted = f"'{top_prefix_of(name).decode()}'"
                return int(Code.STORE_FULL), f"the prefix {quoted} is over its quota"
        return None

    def set_quota(self, operation: SetPrefixQuota) -> Result:
        """Set or remove a quota, and return whether the prefix had one."""
        text, prefix = operation.prefix, operation.prefix.encode()
        existed = prefix in self._limits
        if operation.bytes_max:
            if not existed and len(self._limits) >= PREFIX_QUOTAS_MAX:
                return int(Code.LIMIT), None
            self._limits[prefix] = self._metadata[_LIMIT_KEY + text] = operation.bytes_max
            self._metadata.setdefault(_STATE_KEY + text, 0)  # snapshots keep the keys in insertion order
            self._new_limits.add(prefix)
        elif existed:
            del self._limits[prefix], self._metadata[_LIMIT_KEY + text], self._metadata[_STATE_KEY + text]
            self._new_limits.discard(prefix)
            self.full.pop(prefix, None)
        self.unsettled_max = -1
        return OK, existed

    def settle(self) -> None:
        """Add the charges to the sums, and update the states of the quotas that this affects."""
        changes = defaultdict(int, dict.fromkeys(self._new_limits, 0))
        for name, by_bytes in self._charges.items():
            if by_bytes:
                changes[top_prefix_of(name)] += by_bytes
        self._charges.clear()
        for prefix, by_bytes in changes.items():
            used_bytes = self._add(prefix, by_bytes)
            if prefix in self._limits:
                self._update_state(prefix, used_bytes)
        self._new_limits.clear()
        self.unsettled_max = -1 if self._limits else UNSETTLED_NAMES_MAX

    def _add(self, prefix: bytes, by_bytes: int) -> int:
        used_bytes = self._used.get(prefix, 0) + by_bytes
        if used_bytes:
            self._used.put(prefix, used_bytes)
        elif by_bytes:
            self._used.pop(prefix)
        if used_bytes >= LARGE_PREFIX_BYTES:
            self._large.add(prefix)
        else:
            self._large.discard(prefix)
        return used_bytes

    def _update_state(self, prefix: bytes, used_bytes: int) -> None:
        previous = self.full.pop(prefix, QuotaState.HAS_ROOM)
        if prefix in self._new_limits:  # no hysteresis, so any quota above the usage unblocks the prefix
            previous = QuotaState.HAS_ROOM
        state = fullness_of(used_bytes, self._limits[prefix], previous)
        self._metadata[_STATE_KEY + prefix.decode()] = int(state)
        if state:
            self.full[prefix] = state

    def on_restored(self) -> None:
        """Load the quotas. This comes after the objects, because a partial sum would reset their states."""
        self.settle()
        for key, bytes_max in self._metadata.items():
            if key.startswith(_LIMIT_KEY):
                text = key.removeprefix(_LIMIT_KEY)
                self._limits[text.encode()] = bytes_max
                if state := self._metadata[_STATE_KEY + text]:
                    self.full[text.encode()] = QuotaState(state)
        self.unsettled_max = -1

    def usage(self, largest: int = 20) -> list[PrefixUsage]:
        """Return every prefix that has a quota, and the `largest` prefixes, in descending order of size."""
        self.settle()
        ranked = sorted(self._large.union(islice(self._used, RANKED_PREFIXES_MAX))) if largest else []
        rows = (
            PrefixUsage(
                prefix.decode(errors="backslashreplace"),
                self._used.get(prefix, 0),
                self._limits.get(prefix),
                _STATE_NAMES[self.full.get(prefix, QuotaState.HAS_ROOM)],
            )
            for prefix in {*self._limits, *heapq.nlargest(largest, ranked, self._used.__getitem__)}
        )
        return sorted(rows, key=lambda row: (-row.used_bytes, row.prefix))
