"""Sums the load of tokens and clients over the replicas, since followers serve reads and subscriptions too.

Invariants:
  1. A replica that does not respond is left out without an error.
"""

import time
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from raftcoord.admin.balancer import connect_to_replica
from raftcoord.admin.clusters import Status, find_leader
from raftcoord.admin.observer import HELLO_TIMEOUT_S, ObserveError
from raftcoord.protocol.authentication import Credential
from raftcoord.protocol.usage import Usage, UsageReport
from raftcoord.runtime.threads import map_in_threads

_FIGURES = ("requests", "busy_s", "requests_per_s", "busy_share")


def fetch_usage(
    statuses: Mapping[str, Status], credential: Credential | None, deadline: float
) -> UsageReport | None:
    """Return the combined usage of the replicas with these statuses, or None if none of them reports it.

    Args:
        deadline: when to stop waiting for a replica, as a value of `time.monotonic`.
    """

    def left_s() -> float:
        if (remaining_s := deadline - time.monotonic()) <= 0:
            raise ObserveError("timed out")
        return min(HELLO_TIMEOUT_S, remaining_s)

    def ask(address: str) -> UsageReport | None:
        name = statuses[address]["name"]
        try:
            with connect_to_replica(address, name, left_s(), credential) as connection:
                return msgspec.convert(connection.ask("usage", timeout_s=left_s()), UsageReport)
        except ObserveError, msgspec.ValidationError:
            return None

    # Prefix sizes are replicated, so they come from the most up-to-date replica.
    leader = find_leader(statuses)
    addresses = sorted(statuses, key=lambda each: (each != leader, -statuses[each]["applied_index"]))
    responses = map_in_threads(ask, addresses, len(addresses)) if addresses else []
    reports = [report for report in responses if report is not None]
    if not reports:
        return None
    return UsageReport(
        _sum_rows(row for report in reports for row in report.tokens),
        _sum_rows(row for report in reports for row in report.clients),
        reports[0].prefixes,
    )


def _sum_rows(rows: Iterable[Usage]) -> tuple[Usage, ...]:
    totals: dict[tuple[str, str], Usage] = {}
    for row in rows:
        total = totals.setdefault((row.token, row.client), Usage(row.token, row.client))
        for figure in (*_FIGURES, "denied_per_s"):
            setattr(total, figure, getattr(total, figure) + getattr(row, figure))
    return tuple(sorted(totals.values(), key=lambda row: (-row.busy_share, row.token, row.client)))


def with_usage(tokens: Iterable[dict[str, Any]], report: UsageReport | None) -> list[dict[str, Any]]:
    """Add each token's figures to its row. Without a report, they are None."""
    usages = {row.token: row for row in report.tokens} if report else {}
    rows = []
    for token in tokens:
        usage = usages.get(token["name"]) or Usage(token["name"])
        rows.append(token | {figure: getattr(usage, figure) if report else None for figure in _FIGURES})
    return rows
