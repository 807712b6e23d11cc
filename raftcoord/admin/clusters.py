"""Groups replica statuses by cluster, so that admin requests never mix two clusters.

A cluster is identified by its initial members, `founders` on the wire (`protocol/cluster_identity.py`).

Invariants:
  1. Two replicas with different initial members are never grouped together.
"""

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
        """The identities of the initial members by name."""
        return next((status["founders"] for status in self.statuses.values()), {})

    @property
    def identities(self) -> list[str]:
        """The identities of the replicas that responded."""
        return sorted({status["identity"] for status in self.statuses.values()})

    def contains(self, status: Status) -> bool:
        """Whether the replica with this status belongs to the cluster, or to none yet."""
        return not status["formed"] or status["founders"] == self.founders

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
    groups: dict[frozenset[tuple[str, str]], dict[str, Status]] = {}
    for address, status in statuses.items():
        if status["formed"]:
            groups.setdefault(frozenset(status["founders"].items()), {})[address] = status
    return [Cluster(group) for group in groups.values()]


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
