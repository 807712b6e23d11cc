"""Admin requests for prefix quotas. See `dispatch.py`."""

from collections.abc import Callable, Coroutine, Mapping
from typing import Any

from raftcoord.machine import Machine
from raftcoord.protocol.errors import Code, RequestImpossible
from raftcoord.protocol.operation import Counter
from raftcoord.protocol.quota import PREFIX_QUOTAS_MAX, SetPrefixQuota, check_prefix
from raftcoord.raft.interface import Engine, NotLeaderError
from raftcoord.server.proposals.internal_proposer import InternalProposer


class QuotaRequests:
    """The quota requests by wire name."""

    def __init__(self, engine: Engine, machine: Machine, proposer: InternalProposer) -> None:
        self._engine = engine
        self._machine = machine
        self._proposer = proposer
        self.requests: Mapping[str, Callable[..., Coroutine[Any, Any, Any]]] = {
            "quota_set": self._set,
            "quota_list": self._list,
        }

    def __repr__(self) -> str:
        return f"<QuotaRequests {sorted(self.requests)}>"

    async def _set(self, prefix: str, bytes_max: Counter) -> bool:
        """Set a prefix's quota, or remove it if `bytes_max` is 0. Return whether the prefix had a quota."""
        self._require_leader()
        if self._machine.version < SetPrefixQuota.since:
            raise RequestImpossible(
                f"prefix quotas need cluster version {SetPrefixQuota.since}: run `raftcoord upgrade`"
            )
        code, existed = await self._proposer.apply(SetPrefixQuota(check_prefix(prefix), bytes_max))
        if code != Code.OK:
            raise RequestImpossible(
                f"the cluster has reached its limit of {PREFIX_QUOTAS_MAX:,} quotas: remove one with "
                "`raftcoord quota remove PREFIX`"
            )
        return bool(existed)

    async def _list(self) -> list[list[Any]]:
        """List the prefixes with a quota, and the largest prefixes: [prefix, bytes used, quota, state]."""
        self._require_leader()
        return [list(row) for row in self._machine.prefixes.usage()]

    def _require_leader(self) -> None:
        if not self._engine.is_ready_leader:
            raise NotLeaderError("this replica is not the leader")
