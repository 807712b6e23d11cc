"""Aggregates replica statuses into the cluster summary that `raftcoord status --json` prints."""

from collections.abc import Collection
from typing import Any

from raftcoord.admin.balancer import label_of
from raftcoord.admin.clusters import find_leader, format_multiple_clusters, group_by_cluster
from raftcoord.admin.observer import ObserveError, RequestRefused
from raftcoord.protocol.errors import Code


def summarize_all(results: dict[str, dict[str, Any] | ObserveError]) -> dict[str, Any]:
    """Summarize statuses that may come from several clusters.

    If they do, `clusters` has one summary for each, and the top level describes the replicas that belong to
    none.
    """
    clusters = group_by_cluster(
        {address: each for address, each in results.items() if isinstance(each, dict)}
    )
    if len(clusters) < 2:
        return summarize(results)
    members = {address for cluster in clusters for address in cluster.statuses}
    others = {address: result for address, result in results.items() if address not in members}
    return {
        **summarize(others),
        "reachable": sum(isinstance(result, dict) for result in results.values()),
        "clusters": [summarize(dict(cluster.statuses)) for cluster in clusters],
        "problem": format_multiple_clusters(clusters),
    }


def summarize(results: dict[str, dict[str, Any] | ObserveError]) -> dict[str, Any]:
    """Summarize the statuses and errors of one cluster's replicas, given by address."""
    statuses = {address: result for address, result in results.items() if isinstance(result, dict)}
    term = max((status["term"] for status in statuses.values()), default=0)
    leader_address = find_leader(statuses)
    leader = None if leader_address is None else statuses[leader_address]
    leader_name = leader["name"] if leader else None
    if leader is None:
        leader_name, leader_address = _leader_seen_by_peers(statuses.values(), term)
    most_advanced = leader or _most_advanced(statuses.values())
    is_applied = bool(most_advanced)
    is_formed = any(status["formed"] for status in statuses.values())
    commit = max((status["commit_index"] for status in statuses.values()), default=0)
    versions = [status["cluster_version"] for status in statuses.values() if is_applied]
    return {
        "leader": leader_name,
        "leader_address": leader_address,
        "term": term,
        "commit_index": commit,
        "reachable": len(statuses),
        "clusters": [],
        "problem": None,
        "is_applied": is_applied,
        "sessions": most_advanced.get("sessions", 0),
        "waiters": most_advanced.get("waiters", 0),
        "objects": most_advanced.get("objects", {}),
        "founders": next((replica["founders"] for replica in statuses.values() if replica["founders"]), {}),
        "cluster_version": max(versions, default=None),
        "upgrade": upgrade_hint(results) if is_applied and is_formed else None,
        "access": most_advanced.get("access"),
        "observed_for_s": most_advanced.get("observed_for_s"),
        "store_bytes": most_advanced.get("store_bytes", 0),
        "store_bytes_max": most_advanced.get("store_bytes_max", 0),
        "store_limit_of": most_advanced.get("store_limit_of", []),
        "store_outgrown": most_advanced.get("store_outgrown", {}),
        "fullness": most_advanced.get("fullness", "has_room"),
        "prefixes_full": most_advanced.get("prefixes_full", 0),
        "replicas": [
            _unreachable_row(address, result, statuses.values())
            if isinstance(result, ObserveError)
            else {
                "address": address,
                "reachable": True,
                "lag": _lag(result, leader, commit),
                **result,
            }
            for address, result in results.items()
        ],
    }


def _lag(status: dict[str, Any], leader: dict[str, Any] | None, commit_index: int) -> int:
    """Return the number of committed entries that a replica has yet to apply.

    Statuses are taken at different moments, so under load the difference between two of them also counts the
    entries that were committed in between. The leader's view of a follower is from a single moment, but it is
    too low until that follower has acknowledged an append of this term. Each gives an upper bound.
    """
    unapplied: int = status["commit_index"] - status["applied_index"]
    if status is leader:
        return unapplied
    bounds: list[int] = [commit_index - status["applied_index"]]
    if leader is not None:
        bounds += (
            max(0, leader["commit_index"] - peer["match_index"]) + unapplied
            for peer in leader["peers"]
            if peer["id"] == status["id"] and peer["match_index"] is not None
        )
    return max(0, min(bounds))


def _most_advanced(statuses: Collection[dict[str, Any]]) -> dict[str, Any]:
    """Return the status that best describes a leaderless store, or {} if no replica has applied its log.

    A replica that has lost its data has only the placeholder entry 1. After a restart or a log repair, a
    replica has only its snapshot, which is outdated if any log goes further.
    """
    with_data = [status for status in statuses if status["applied_index"] > 1]
    if not with_data:
        return {}
    best = max(with_data, key=lambda status: status["applied_index"])
    applied, last = best["applied_index"], max(status["last_index"] for status in statuses)
    return best if applied > best["snapshot_index"] or applied == last else {}


def _leader_seen_by_peers(statuses: Collection[dict[str, Any]], term: int) -> tuple[str | None, str | None]:
    """Return the name and address of an unreachable leader as its followers report it, or (None, None)."""
    answered = {status["name"] for status in statuses}
    for status in statuses:
        if status["term"] == term and status["leader_address"] and status["leader"] not in answered:
            return status["leader"], status["leader_address"]
    return None, None


def upgrade_hint(results: dict[str, dict[str, Any] | ObserveError]) -> str | None:
    """Return the next step towards the highest supported cluster version, or None if there is none."""
    statuses = [result for result in results.values() if isinstance(result, dict)]
    if not statuses:
        return None
    newest = max(status["cluster_version_max"] for status in statuses)
    if any(status["cluster_version"] >= newest for status in statuses):
        return None
    old = [
        f"{replica['name']} ({replica['version']})"
        for replica in statuses
        if replica["cluster_version_max"] < newest
    ]
    if old:
        return f"version {newest} needs a newer release on {', '.join(old)}"
    unreachable = [address for address, result in results.items() if not isinstance(result, dict)]
    if unreachable:
        return f"version {newest} needs an answer from {', '.join(unreachable)}"
    return f"`raftcoord upgrade` raises it to {newest}"


def _unreachable_row(
    address: str, error: ObserveError, statuses: Collection[dict[str, Any]]
) -> dict[str, Any]:
    """Describe a replica that returned no status, using what its peers report about it.

    `runs` is None if it is unknown whether the replica is running.
    """
    peers = [
        (status["name"], peer)
        for status in statuses
        for peer in status["peers"]
        if address in (peer["client_address"], label_of(peer["name"], peer["client_address"]))
    ]
    reached_by = [name for name, peer in peers if peer["connected"]]
    runs = True if reached_by or isinstance(error, RequestRefused) else False if error.is_closed else None
    has_bad_certificate = isinstance(error, RequestRefused) and error.code == Code.BAD_CERTIFICATE
    return {
        "address": address,
        "reachable": False,
        "error": str(error),
        "refused": isinstance(error, RequestRefused)
        and (error.is_unauthenticated or error.code == Code.DENIED),
        **({"bad_certificate": True} if has_bad_certificate else {}),
        "name": peers[0][1]["name"] if peers else None,
        "peer_address": peers[0][1]["address"] if peers else None,
        "runs": runs,
        "reached_by": reached_by,
    }
