"""Reference model of prefix quotas. The model does not track sizes, so it gets them from a recount."""

from collections.abc import Mapping
from typing import Any

from raftcoord.objects.queue.operations import Move
from raftcoord.objects.store.operations import Commit, UseReserve
from raftcoord.protocol.operation import Operation, Stores
from raftcoord.protocol.quota import QuotaState, SetPrefixQuota, fullness_of
from simulator.checks.prefix_recount import prefix_of
from simulator.model.limits import names_in


class QuotaModel:
    """The limit of each prefix that has a quota, and its state as of the end of the last batch."""

    def __init__(self) -> None:
        self.limits: dict[str, int] = {}
        self._states: dict[str, QuotaState] = {}
        self._new: set[str] = set()

    def __repr__(self) -> str:
        return f"<QuotaModel {self.limits} {self._states}>"

    def apply(self, operation: SetPrefixQuota) -> bool:
        """Set or remove a quota, and return whether it existed."""
        existed = self.limits.pop(operation.prefix, None) is not None
        if operation.bytes_max:
            self.limits[operation.prefix] = operation.bytes_max
            self._new.add(operation.prefix)
        else:
            self._states.pop(operation.prefix, None)
        return existed

    def end_batch(self, used_bytes: Mapping[str, int]) -> None:
        """Update all states."""
        for prefix, limit in self.limits.items():
            previous = QuotaState.HAS_ROOM if prefix in self._new else self._states[prefix]
            self._states[prefix] = fullness_of(used_bytes.get(prefix, 0), limit, previous)
        self._new.clear()

    def state_of(self, name: bytes) -> QuotaState:
        """Return the state of an object's prefix."""
        return self._states.get(prefix_of(name), QuotaState.HAS_ROOM)

    def refusing(self, operation: Operation[Any], stores_max: Stores = Stores.DATA) -> list[str]:
        """Return the prefixes that refuse an operation, in the order in which it names them."""
        if not (self._states and operation.stores):
            return []
        if isinstance(operation, UseReserve):
            return self.refusing(operation.write, Stores.LITTLE)
        if isinstance(operation, Commit):
            return [prefix for change in operation.changes for prefix in self.refusing(change, stores_max)]
        names = [operation.target] if isinstance(operation, Move) else names_in(operation)
        stores = min(operation.stores, stores_max)
        return [prefix_of(name) for name in names if self.state_of(name).rejects(stores)]
