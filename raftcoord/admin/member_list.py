"""Builds the member list from the replicas' statuses."""

from collections.abc import Mapping, Sequence
from typing import Any

from raftcoord.admin.balancer import address_of
from raftcoord.admin.clusters import is_serving_leader as is_leader
from raftcoord.admin.observer import ObserveError, RequestRefused
from raftcoord.protocol.errors import CertificateError, Code, NotConnected, RequestImpossible


def list_members(results: Mapping[str, dict[str, Any] | ObserveError]) -> list[dict[str, Any]]:
    """Return the members as seen by the leader or, without one, by the most up-to-date replica.

    Each member has `name`, `id`, `standing` ("voter", "joining", "learner" or "expected"), `peer_address`,
    `client_address`, `is_leader`, `connected`, `behind` (lag in log entries, or None if unknown) and
    `problem`.

    Raises:
        NotConnected: no replica responded.
    """
    statuses = [(result, address) for address, result in results.items() if isinstance(result, dict)]
    if not statuses:
        raise _no_status_error(list(results.values()))
    status, address = max(statuses, key=lambda each: _freshness_key(each[0]))
    is_leading = is_leader(status)
    own = {
        "name": status["name"],
        "id": status["id"],
        "standing": status["standing"],
        "peer_address": status["peer_address"],
        "client_address": status["leader_address"] if is_leading else address_of(address),
        "is_leader": is_leading,
        "connected": status["problem"] is None,
        "behind": 0 if is_leading else None,
        "problem": status["problem"],
    }
    peers = [
        {
            "name": peer["name"],
            "id": peer["id"],
            "standing": peer["standing"],
            "peer_address": peer["address"],
            "client_address": peer["client_address"],
            # Compare the address too: during a replacement, two members share a name.
            "is_leader": not is_leading
            and (peer["name"], peer["client_address"]) == (status["leader"], status["leader_address"]),
            "connected": peer["connected"],
            "behind": None if peer["match_index"] is None else status["last_index"] - peer["match_index"],
            "problem": peer["problem"],
        }
        for peer in status["peers"]
    ]
    expected = [
        {
            "name": name,
            "id": "",
            "standing": "expected",
            "peer_address": address,
            "client_address": "",
            "is_leader": False,
            "connected": False,
            "behind": None,
            "problem": "has not joined yet",
        }
        for name, address in status["expected"]
    ]
    members = sorted([own, *peers] if status["standing"] else peers, key=lambda member: str(member["id"]))
    return [*members, *expected]


def find_member(members: Sequence[dict[str, Any]], name: str) -> dict[str, Any]:
    """Find a member by name, or by id if the name is not unique.

    Raises:
        RequestImpossible: there is no such member, or the name is ambiguous.
    """
    matches = [member for member in members if member["name"] == name]
    if len(matches) != 1:
        matches = [member for member in members if member["id"] == name] or matches
    if len(matches) != 1:
        names = ", ".join(member["id"] or member["name"] for member in matches or members)
        problem = "matches several members" if matches else "is not a member"
        raise RequestImpossible(f"{name!r} {problem}: use one of {names}")
    return matches[0]


def _no_status_error(errors: Sequence[object]) -> CertificateError | NotConnected:
    reason = "; ".join(map(str, errors))
    if any(isinstance(each, RequestRefused) and each.code == Code.BAD_CERTIFICATE for each in errors):
        return CertificateError(reason)
    return NotConnected(f"{reason}. Run `raftcoord status` for advice")


def _freshness_key(status: dict[str, Any]) -> tuple[bool, bool, int, int]:
    """Sort key for how current a replica's view is. A stopped replica has no peer connections to report."""
    return is_leader(status), status["problem"] is None, status["term"], status["last_index"]
