"""What a live run observes: outages, leader changes, and replicas that are unreachable or restart.

Times are in seconds on the monotonic clock. Nothing here does I/O.

Invariants:
  1. An outage is a whole gap between successful calls. It ends when the cluster serves again, even if the
     workload has ended by then.
  2. A replica is unreachable if the leader is not connected to it or, without a leader, if nothing is. A slow
     response to the observer, or a load balancer that hides the replica, does not count.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import replace
from itertools import pairwise
from typing import Final

from jepsen_tests.verdict import Fault
from raftcoord.admin.clusters import Cluster, Status, find_leader, group_by_cluster
from raftcoord.admin.discovery import StatusResult, successful_statuses
from raftcoord.admin.observer import RequestRefused
from raftcoord.protocol.errors import Code

OUTAGE: Final = "outage"
LEADER_CHANGE: Final = "leader change"
DISCONNECTION: Final = "disconnection"
RESTART: Final = "restart"
TOKEN_REFUSED: Final = "refused token"
OUTAGE_MIN_S: Final = 1.0
_RECONNECT_MAX_S: Final = 10.0  # after a restart; a replica that takes longer has another problem


class Timeline:
    """Collects successful calls and replica statuses.

    Attributes:
        leader: the current leader and its term, or "" if there is none.
        stable_since_s: since when every poll has found that leader; infinite without a leader.
        split: the clusters that had leaders at the same time, if that ever happened.
        last_success_s: when a call last succeeded.
    """

    def __init__(self) -> None:
        self.leader = ""
        self.stable_since_s = math.inf
        self.split: list[Cluster] = []
        self.last_success_s = -math.inf
        self._successes_s: list[float] = []
        self._last_leader = "", 0.0  # and when it was last seen
        self._replicas: dict[str, tuple[float, Status]] = {}  # by name, when each was last seen
        self._ended: list[Fault] = []
        self._ongoing: dict[tuple[str, str], float] = {}  # the start of each (name, text)

    @property
    def is_token_refused(self) -> bool:
        """Whether the replicas that respond all refuse the token."""
        return any(name == TOKEN_REFUSED for name, _ in self._ongoing)

    def add_success(self, at_s: float) -> None:
        """Record a successful call, in any order."""
        self._successes_s.append(at_s)
        self.last_success_s = max(self.last_success_s, at_s)

    def add_statuses(self, results: Mapping[str, StatusResult], asked_s: float, now_s: float) -> list[Fault]:
        """Record one poll of the replicas, and return what has just begun."""
        statuses = successful_statuses(results)
        serving = [one for one in group_by_cluster(statuses) if find_leader(one.statuses) is not None]
        if len(serving) > 1:
            self.split = serving
        leader = statuses.get(find_leader(statuses) or "")
        news = [
            *self._restarts(statuses.values(), asked_s, now_s),
            *self._leader_change(leader, asked_s, now_s),
        ]
        self._ended += news
        if not statuses and any(map(_is_refusal, results.values())):
            current = {(TOKEN_REFUSED, "the replicas refused the run's token")}
        else:
            current = {(DISCONNECTION, name) for name in self._unreachable(statuses, leader)}
        for name, text in sorted(self._ongoing.keys() - current):
            start_s = self._ongoing.pop((name, text))
            self._ended.append(Fault(name=name, start_s=start_s, end_s=now_s, text=text))
        for name, text in sorted(current - self._ongoing.keys()):
            self._ongoing[name, text] = asked_s
            news.append(Fault(name=name, start_s=asked_s, end_s=now_s, text=text))
        return news

    def faults(self, *, start_s: float, recovered_s: float, end_s: float) -> list[Fault]:
        """Return everything that was observed, in order, with times relative to `start_s`.

        Args:
            recovered_s: when the final read began, or infinity. No outage starts after that.
        """
        times = [start_s, *sorted(at for at in self._successes_s if start_s < at < end_s), end_s]
        gaps = [gap for gap in pairwise(times) if gap[0] < recovered_s]
        faults = _merge_restarts(self._ended)
        for (name, text), since_s in self._ongoing.items():
            faults.append(Fault(name=name, start_s=since_s, end_s=end_s, text=f"{text}, until the end"))
        for before, after in gaps:
            if after - before >= OUTAGE_MIN_S:
                text = "no call succeeded" + ", until the end" * (after == end_s)
                faults.append(Fault(name=OUTAGE, start_s=before, end_s=after, text=text))
        return [
            replace(
                fault,
                start_s=max(0.0, fault.start_s - start_s),
                end_s=fault.end_s - start_s,
                outage_s=_longest_overlapping(gaps, fault),
            )
            for fault in sorted(faults, key=lambda fault: fault.start_s)
            if fault.end_s > start_s
        ]

    def _leader_change(self, status: Status | None, asked_s: float, now_s: float) -> Iterable[Fault]:
        leader = "" if status is None else f"{status['name']} (term {status['term']})"
        if leader != self.leader:
            self.leader, self.stable_since_s = leader, now_s if leader else math.inf
        if leader:
            previous, seen_s = self._last_leader
            self._last_leader = leader, asked_s
            if previous and previous != leader:
                yield Fault(name=LEADER_CHANGE, start_s=seen_s, end_s=now_s, text=f"{previous} to {leader}")

    def _restarts(self, statuses: Iterable[Status], asked_s: float, now_s: float) -> Iterable[Fault]:
        for status in statuses:
            name = status["name"]
            seen_s, before = self._replicas.get(name, (now_s, status))
            self._replicas[name] = asked_s, status
            old, new = before["version"], status["version"]
            is_restarted = status["uptime_s"] < before["uptime_s"] or old != new
            if is_restarted and not self.split:  # two clusters may share names
                text = name if old == new else f"{name}, from release {old} to {new}"
                yield Fault(name=RESTART, start_s=seen_s, end_s=now_s, text=text)

    def _unreachable(self, statuses: Mapping[str, Status], leader: Status | None) -> set[str]:
        """Return the names of the unreachable replicas (invariant 2)."""
        if leader is not None:
            return {peer["name"] for peer in leader["peers"] if not peer["connected"]}
        if not statuses:
            return {text for name, text in self._ongoing if name == DISCONNECTION} | {"all replicas"}
        peers = [peer for status in statuses.values() for peer in status["peers"]]
        reached = {one["name"] for one in (*statuses.values(), *(one for one in peers if one["connected"]))}
        return {peer["name"] for peer in peers} - reached


def _merge_restarts(faults: list[Fault]) -> list[Fault]:
    """Make the disconnection of a restarting replica a part of its restart.

    A disconnection is a separate fault if the old process responded to a later poll, as in a partition, or
    if it outlasted the restart.
    """
    merged = [fault for fault in faults if fault.name != DISCONNECTION]
    for fault in (fault for fault in faults if fault.name == DISCONNECTION):
        for index, restart in enumerate(merged):
            if (
                restart.name == RESTART
                and restart.text.partition(",")[0] == fault.text
                and restart.start_s <= fault.start_s < restart.end_s
                and fault.end_s <= restart.end_s + _RECONNECT_MAX_S
            ):
                merged[index] = replace(restart, end_s=max(restart.end_s, fault.end_s))
                break
        else:
            merged.append(fault)
    return merged


def _is_refusal(result: StatusResult) -> bool:
    return isinstance(result, RequestRefused) and result.code in (Code.UNAUTHENTICATED, Code.BAD_CERTIFICATE)


def _longest_overlapping(gaps: list[tuple[float, float]], fault: Fault) -> float:
    first = bisect_right(gaps, fault.start_s, key=lambda gap: gap[1])
    last = bisect_left(gaps, fault.end_s, key=lambda gap: gap[0])
    return max((end - start for start, end in gaps[first:last]), default=0.0)
