"""Groups replica statuses by cluster, so that admin requests never mix two clusters.

A cluster is identified by its initial members, `founders` on the wire (`protocol/cluster_identity.py`).
Replicas of release 0.1.0 do not report them, and are grouped with the peers that they are connected to. Such
a replica without connections is assumed to belong with the others, unless that is impossible.

Invariants:
  1. Two replicas with different initial members are never grouped together.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, TypeAlias, TypeVar

import msgspec

from raftcoord.protocol.cluster_identity import describe_cluster
from raftcoord.protocol.errors import RequestImpossible

Status: TypeAlias = dict[str, Any]  # the response to a status request
_K = TypeVar("_K")


class Cluster(msgspec.Struct, frozen=True):
    """The statuses of one cluster's replicas, by address."""

    statuses: Mapping[str, Status]

    @property
    def founders(self) -> dict[str, str]:
        """The identities of the initial members by name; empty if no replica reports them."""
        return next((status["founders"] for status in self.statuses.values() if status.get("founders")), {})

    @property
    def identities(self) -> list[str]:
        """The identities of the replicas that responded."""
        return sorted({status["identity"] for status in self.statuses.values()})

    @property
    def statuses_with_founders(self) -> dict[str, Status]:
        """The statuses that report the initial members, and so still identify the cluster after a
        failover.
        """
        return {address: status for address, status in self.statuses.items() if status.get("founders")}

    def contains(self, address: str, status: Status) -> bool:
        """Whether the replica with this status belongs to the cluster."""
        is_known = status["identity"] in self.identities
        return is_known or len(group_by_cluster({**self.statuses, address: status})) <= 1

    def has_other_founders(self, founders: object) -> bool:
        """Whether `founders` prove another cluster. `contains` misses one at the only known address."""
        return bool(founders and self.founders and founders != self.founders)

    def __str__(self) -> str:
        return f"{', '.join(self.statuses)} to {describe_cluster(self.founders)}"


def is_serving_leader(status: Status) -> bool:
    """Whether a replica is the leader and is ready to serve clients."""
    return bool(status["role"] == "leader" and status["ready"])


def find_leader(statuses: Mapping[_K, Status]) -> _K | None:
    """Return the leader's key, or None. Only the highest term counts, which excludes deposed leaders."""
    newest_term = max((status["term"] for status in statuses.values()), default=0)
    return next(
        (
            key
            for key, candidate in statuses.items()
            if is_serving_leader(candidate) and candidate["term"] == newest_term
        ),
        None,
    )


def group_by_cluster(statuses: Mapping[str, Status]) -> list[Cluster]:
    """Group replicas by cluster. Replicas that have not joined a cluster are omitted."""
    groups: list[dict[str, Status]] = []
    for address, status in statuses.items():
        if status["formed"]:
            linked = [
                group for group in groups if any(_is_same_cluster(status, each) for each in group.values())
            ]
            groups = [group for group in groups if group not in linked]
            groups.append(
                {each: found for group in linked for each, found in group.items()} | {address: status}
            )
    confirmed = [group for group in groups if _reports_founders(group)]
    for group in sorted(
        (group for group in groups if group not in confirmed), key=_leader_addresses, reverse=True
    ):
        match = next((other for other in confirmed if _can_be_same_cluster(other, group)), None)
        if match is None:
            confirmed.append(group)
        else:
            match.update(group)
    return [Cluster(group) for group in confirmed]


def require_single_cluster(statuses: Mapping[str, Status]) -> Cluster | None:
    """Return these replicas' cluster, or None if there is none. Raises RequestImpossible for several."""
    clusters = group_by_cluster(statuses)
    if len(clusters) > 1:
        raise RequestImpossible(format_multiple_clusters(clusters))
    return clusters[0] if clusters else None


def format_multiple_clusters(clusters: Iterable[Cluster]) -> str:
    """Return the error message that lists the addresses of each cluster."""
    return (
        f"the addresses lead to different clusters: {'; '.join(map(str, clusters))}. Pass only the "
        "addresses of the intended cluster"
    )


def _reports_founders(group: Mapping[str, Status]) -> bool:
    return any(status.get("founders") for status in group.values())


def _is_same_cluster(first: Status, second: Status) -> bool:
    if first.get("founders") and second.get("founders"):
        return bool(first["founders"] == second["founders"])
    return first["identity"] == second["identity"] or (
        _is_connected(first, second) and _is_connected(second, first)
    )


def _is_connected(source: Status, target: Status) -> bool:
    """Whether `source` reports a connection to `target`. Ids alone can recur in other clusters."""
    wanted = (target["id"], target["peer_address"])
    return any(peer["connected"] and (peer["id"], peer["address"]) == wanted for peer in source["peers"])


def _leader_addresses(group: Mapping[str, Status]) -> list[str]:
    return [address for address, status in group.items() if is_serving_leader(status)]


def _can_be_same_cluster(group: Mapping[str, Status], other: Mapping[str, Status]) -> bool:
    """Whether two groups could be one cluster, which has at most one leader that knows every member."""
    leaders = [each[address] for each in (group, other) for address in _leader_addresses(each)]
    if _leader_addresses(group) and _leader_addresses(other):
        return False
    statuses = [*group.values(), *other.values()]
    return all(
        status["id"] in (leader["id"], *(peer["id"] for peer in leader["peers"]))
        for leader in leaders
        for status in statuses
    )
