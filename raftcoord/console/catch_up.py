"""The conditions of `raftcoord status --wait-caught-up`, on which a rolling restart relies.

The ordinary verdict tolerates a replica that is catching up or joining, so that it does not flap. Stopping
another voter at that moment could cost the cluster its quorum. `--wait-healthy` requires these conditions
and a healthy verdict.

Invariants:
  1. The leader's member list decides who must have caught up, whichever addresses were queried.
  2. A voter has caught up only if it says so itself and the leader agrees. The leader's record may predate
     the voter's restart, and a voter cannot tell whether its acknowledgments arrive.
"""

from collections.abc import Iterator
from typing import Any

from raftcoord.console.health import Problem


def catch_up_problems(summary: dict[str, Any], commit_index: int) -> list[Problem]:
    """Return a problem for each current or future voter that cannot take part in a quorum yet.

    Args:
        commit_index: the log entry that every voter must have applied.
    """
    return [Problem(text, False) for text in _reasons(summary, commit_index)]


def _reasons(summary: dict[str, Any], commit_index: int) -> Iterator[str]:
    ready = {
        row["id"]: row
        for row in summary["replicas"]
        if row["reachable"] and row["ready"] and not row["problem"] and row["term"] == summary["term"]
    }
    denials = {
        row["name"]: f"Cannot check {row['name']} ({row['error']})"
        for row in summary["replicas"]
        if not row["reachable"] and row["refused"] and row["name"]
    }
    leader = next((row for row in ready.values() if row["role"] == "leader"), None)
    if leader is None:
        yield denials.get(summary["leader"], "No leader is serving clients yet")
        return
    for name, _ in leader["expected"]:
        yield f"{name} has not joined yet"
    for peer in leader["peers"]:
        if peer["standing"] == "joining":
            yield f"{peer['name']} is not a voter yet"
        elif peer["standing"] == "voter" and not (
            peer["connected"]
            and peer["id"] in ready
            and min(peer["match_index"] or 0, ready[peer["id"]]["applied_index"]) >= commit_index
        ):
            yield denials.get(peer["name"], f"{peer['name']} has not caught up with the leader yet")
