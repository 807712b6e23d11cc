"""The corruption check: the leader compares the replicas' state hashes, like etcd's `CorruptionChecker`.

It runs periodically and on `raftcoord verify`. A log entry marks the point at which each replica hashes its
state and reports the digest. If a quorum of voters agrees, the leader commits that digest, and any replica
with a different one stops itself (`server/health/state_hash.py`). Operations, metrics and log events call a
check a "comparison".

Invariants:
  1. A check never stops a quorum: only processes that took part act on its result, and a quorum of them
     agreed.
  2. If no quorum agrees, no replica stops, and the leader logs the outcome.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any, Final

from raftcoord.protocol.cluster import BeginComparison, EndComparison
from raftcoord.protocol.operation import LeaderOperation
from raftcoord.raft.interface import Engine, NotLeaderError
from raftcoord.runtime import Clock
from raftcoord.runtime.tasks import restarts, start_background
from raftcoord.server.health.reports import Report, Reports
from raftcoord.server.metrics import Metrics
from raftcoord.server.proposals.internal_proposer import InternalProposer

DIGEST_TIMEOUT_S: Final = 60.0  # a replica that finishes later still checks its own digest
_HASH_BYTES_PER_S: Final = 10_000_000  # a hashing rate that even a busy replica achieves
_POLL_EVERY_S: Final = 0.05
logger = logging.getLogger(__name__)


class CorruptionChecker:
    """Runs corruption checks on the leader.

    Args:
        store_bytes: returns the size of the store, which extends the timeout.
        every_s: the interval between automatic checks; 0 disables them.
    """

    def __init__(
        self,
        *,
        engine: Engine,
        proposer: InternalProposer,
        reports: Reports,
        clock: Clock,
        metrics: Metrics,
        store_bytes: Callable[[], int],
        every_s: float,
    ) -> None:
        self._engine = engine
        self._proposer = proposer
        self._reports = reports
        self._clock = clock
        self._metrics = metrics
        self._every_s = every_s
        self._store_bytes = store_bytes
        self._lock = asyncio.Lock()
        self._compared_index = 0  # the applied index at the end of the last check
        self._verified_index = 0  # the same, but only if nothing was written since the check before
        self._task: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<CorruptionChecker every_s={self._every_s:g} comparing={self._lock.locked()}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether no check is running, and the periodic task exists only on a leader."""
        has_ended = self._task is None or self._task.done()
        return not self._lock.locked() and (has_ended or self._engine.is_ready_leader)

    def promote(self) -> None:
        """Start periodic checks, unless they are disabled."""
        if self._every_s:
            self._task = start_background(self._check_periodically())

    def demote(self) -> None:
        """Cancel periodic checks."""
        if self._task is not None:
            self._task.cancel()

    async def stop(self) -> None:
        """Cancel periodic checks and wait for the task to end."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    @restarts
    async def _check_periodically(self) -> None:
        with contextlib.suppress(NotLeaderError):
            while True:
                await asyncio.sleep(self._every_s)
                if len(self._engine.status().members()) == 1:
                    continue  # keep polling: a restored cluster starts with one replica and grows
                # Skip an unchanged state, or an idle cluster would fill its log with checks.
                if self._engine.status().applied_index != self._verified_index:
                    await self.verify()

    async def verify(self) -> dict[str, Any]:
        """Run a corruption check, and list the replicas whose state is the `same` or `different`.

        `absent` lists disconnected voters, and `skipped` the other replicas that returned no digest.
        `majority` says whether a quorum agreed.

        Raises:
            NotLeaderError: this replica is not the leader, or lost leadership during the check.
        """
        async with self._lock:
            await self._reports.wait_for_all()
            runs = {name: report.run for name, report in self._reports.all().items() if report.run}
            status = self._engine.status()
            members, voters = status.members(), status.members(voters=True)
            number, digests = 0, dict[str, bytes]()
            is_idle = status.applied_index == self._compared_index
            if 2 * len(runs.keys() & voters.keys()) > len(voters):
                number = await self._propose(BeginComparison(sorted(runs.values())))
                digests = await self._collect_digests(runs, number)
            votes = Counter(digests[member_id] for member_id in digests if member_id in voters)
            if not votes:  # learners alone have no reference digest
                digests = {}
            digest, count = next(iter(votes.most_common(1)), (b"", 0))
            has_quorum = 2 * count > len(voters)
            different = sorted(
                members[member_id] for member_id in members if digests.get(member_id, digest) != digest
            )
            if has_quorum:
                await self._propose(EndComparison(number, digest, len(different)))
                self._compared_index = self._engine.status().applied_index
                # The check adds two entries. Any others are writes that only the next check covers.
                is_idle = is_idle and self._compared_index == status.applied_index + 2
                self._verified_index = self._compared_index if is_idle else 0
        same = sorted(members[member_id] for member_id in members if digests.get(member_id) == digest)
        disconnected = {peer.id for peer in self._engine.status().peers if not peer.connected} & voters.keys()
        absent = sorted(members[member_id] for member_id in disconnected if member_id not in digests)
        skipped = sorted(
            members[member_id]
            for member_id in members
            if member_id not in digests and member_id not in disconnected
        )
        outcome = "different" if different else "same" if has_quorum else "too_few"
        if not has_quorum:
            self._metrics.comparisons[outcome] += 1
        groups = {"same": same, "different": different, "skipped": skipped, "absent": absent}
        logger.log(
            logging.WARNING if different else logging.INFO,
            "replicas_compared number=%d outcome=%s majority=%s %s",
            number,
            outcome,
            has_quorum,
            " ".join(f"{group}={','.join(names)}" for group, names in groups.items()),
        )
        return {"majority": has_quorum, **groups}

    async def _propose(self, operation: LeaderOperation[Any]) -> Any:
        return (await self._proposer.apply(operation))[1]

    async def _collect_digests(self, runs: Mapping[str, int], number: int) -> dict[str, bytes]:
        """Wait for all participants or the timeout, and return the reported digests by member id."""
        deadline = self._clock.now() + DIGEST_TIMEOUT_S + self._store_bytes() / _HASH_BYTES_PER_S
        while True:
            if not self._engine.is_ready_leader:
                raise NotLeaderError("this replica lost leadership")
            reports = self._reports.all()
            participants = {
                name: reports[name] for name in runs if name in reports and reports[name].run == runs[name]
            }
            if self._clock.now() >= deadline or all(
                report.compared >= number for report in participants.values()
            ):
                return {
                    name: report.digest
                    for name, report in participants.items()
                    if _has_digest(report, number)
                }
            await asyncio.sleep(_POLL_EVERY_S)


def _has_digest(report: Report, number: int) -> bool:
    return report.compared == number and report.digest != b""
