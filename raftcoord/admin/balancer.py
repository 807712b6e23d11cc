"""Reaches individual replicas behind a TCP load balancer, by connecting until the wanted one responds.

Results are keyed by address, so a replica behind a load balancer gets the *label* "name@host:port".

Invariants:
  1. The number of connections is bounded, whatever the load balancer does.
  2. If every member has responded, no further connection is made.
"""

import time
from collections.abc import Collection, Iterable, Mapping
from typing import Any, Final

from raftcoord.admin.clusters import Cluster, Status, group_by_cluster
from raftcoord.admin.observer import ObserveError, ReplicaConnection, fetch_status
from raftcoord.protocol.authentication import Credential
from raftcoord.runtime.threads import map_in_threads

CONNECTIONS_MAX: Final = 50  # a random choice among five replicas misses one less than once in 50,000 times
_ROUNDS_MAX: Final = 5
_SAMPLES_PER_MEMBER: Final = 2  # in each round


def label_of(name: str, address: str) -> str:
    """Return the label of a replica behind the load balancer at `address`."""
    return f"{name}@{address}"


def address_of(label: str) -> str:
    """Return the "host:port" of a label. A plain address is returned unchanged."""
    return label.rpartition("@")[2]


def connect_to_replica(
    label: str, name: str | None, timeout_s: float, credential: Credential | None
) -> ReplicaConnection:
    """Connect to the replica `name` at an address or label, or to any replica there if `name` is None.

    Raises:
        ObserveError: a connection failed, or only other replicas responded.
    """
    deadline = time.monotonic() + timeout_s
    for _ in range(CONNECTIONS_MAX):
        connection = ReplicaConnection(address_of(label), timeout_s, credential)
        if name is None or connection.server == name:
            return connection
        connection.close()
        if time.monotonic() >= deadline:
            break
    raise _not_reached(name, address_of(label))


def add_balanced_replicas(
    results: Mapping[str, Status | ObserveError],
    seeds: Collection[str],
    timeout_s: float,
    credential: Credential | None,
) -> dict[str, Status | ObserveError]:
    """Return `results`, completed with the members that are behind a load balancer.

    An address that several members advertise is a load balancer. A seed address that no member advertises
    may be one, and is tried again if a member is missing although its peers are connected to it.
    """
    found = dict(results)
    clusters = group_by_cluster({key: each for key, each in found.items() if isinstance(each, dict)})
    if len(clusters) != 1 or not missing_peers(found.values()):
        return found
    (cluster,) = clusters
    names: dict[str, set[str]] = {}  # by advertised address
    for status in cluster.statuses.values():
        for peer in status["peers"]:
            names.setdefault(peer["client_address"], set()).add(peer["name"])
    shared = [address for address in names if address and len(names[address]) > 1]
    for address in [*shared, *(seed for seed in seeds if seed in cluster.statuses and seed not in names)]:
        if not isinstance(found.get(address), ObserveError):
            _sample(found, address, cluster, timeout_s, credential, is_shared=address in shared)
    missing = missing_peers(found.values())
    for address in names:
        is_wanted = address not in shared and any(peer["client_address"] == address for peer in missing)
        if isinstance(found.get(address), ObserveError) and not is_wanted:
            error = found.pop(address)
            found |= {
                label_of(peer["name"], address): error
                for peer in missing
                if peer["client_address"] == address
            }
    for peer in missing:
        if (address := peer["client_address"]) in shared:
            found.setdefault(label_of(peer["name"], address), _not_reached(peer["name"], address))
    return found


def _sample(
    found: dict[str, Status | ObserveError],
    address: str,
    cluster: Cluster,
    timeout_s: float,
    credential: Credential | None,
    *,
    is_shared: bool,
) -> None:
    """Query `address` repeatedly. If it is a load balancer, add its replicas to `found`, by label."""

    def fetch(_: int) -> Status | None:
        try:
            status = fetch_status(address, timeout_s, credential=credential)
        except ObserveError:
            return None
        return status if cluster.contains(status) else None

    first = found.get(address)
    sampled = {first["identity"]: first} if isinstance(first, dict) else {}
    count = _SAMPLES_PER_MEMBER * max(len(status["peers"]) + 1 for status in cluster.statuses.values())
    for number in range(_ROUNDS_MAX):
        missing = missing_peers([*found.values(), *sampled.values()])
        if not any(peer["connected"] or (is_shared and number == 0) for peer in missing):
            break
        samples = map_in_threads(fetch, range(count), count)  # an unresponsive replica delays no other
        sampled |= {status["identity"]: status for status in samples if status}
        if not is_shared and len(sampled) < 2:
            break
    if is_shared or len(sampled) > 1:
        found.pop(address, None)
        known = {each["identity"] for each in found.values() if isinstance(each, dict)}
        for status in sorted(sampled.values(), key=lambda each: str(each["id"])):
            if status["identity"] not in known:
                label = label_of(status["name"], address)  # during a replacement, two members share a name
                found[label_of(status["id"], address) if label in found else label] = status


def missing_peers(results: Iterable[Status | ObserveError]) -> list[dict[str, Any]]:
    """Return what the replicas that responded report about the members that did not."""
    statuses = [result for result in results if isinstance(result, dict)]
    answered = {status["id"] for status in statuses}
    return [peer for status in statuses for peer in status["peers"] if peer["id"] not in answered]


def _not_reached(name: str | None, address: str) -> ObserveError:
    return ObserveError(f"{address}: only other replicas responded at this address, not {name}")
