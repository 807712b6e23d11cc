"""Has the replicas compare their states, every few minutes and on an operator's command; on the leader only.

The log names the point. Each replica hashes its state there, and reports the hash. If a majority of all
voters have the same one, the log states it, and a replica with another one stops itself (`server/health/state_hash.py`).

Invariants:
  1. A comparison never stops a majority: only processes that took part in it judge themselves, and a majority
     agreed.
  2. Without such a majority nothing stops; the log of this replica warns.
"""

from __future__ import annotations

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
from raftcoord.server.health.reports import Report, Reports
from raftcoord.server.metrics import Metrics
from raftcoord.server.proposals.internal_proposer import InternalProposer

ANSWER_WAIT_S: Final = 60.0  # a replica that is later still judges itself
_BYTES_PER_S: Final = 10_000_000  # of the store, which even a busy replica hashes
_LOOK_EVERY_S: Final = 0.05
logger = logging.getLogger(__name__)


class CorruptionChecker:
    """Compares the replicas.

    Args:
        store_bytes: returns how much the store holds.
        every_s: how often it does so by itself; 0: never.
    """

    def __init__(
        self,
        *,
        engine: Engine,
        leader_log: InternalProposer,
        reports: Reports,
        clock: Clock,
        metrics: Metrics,
        store_bytes: Callable[[], int],
        every_s: float,
    ) -> None:
        self._engine, self._leader_log, self._reports = engine, leader_log, reports
        self._clock, self._metrics, self._every_s = clock, metrics, every_s
        self._store_bytes = store_bytes
        self._one_at_a_time = asyncio.Lock()
        self._compared_index = 0  # the last entry when the last comparison ended
        self._verified_index = 0  # the same, if nothing had been written since the one before
        self._repeating: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<Verifier every_s={self._every_s:g} comparing={self._one_at_a_time.locked()}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether nothing is compared, and only a leader would begin to."""
        has_ended = self._repeating is None or self._repeating.done()
        return not self._one_at_a_time.locked() and (has_ended or self._engine.is_ready_leader)

    def promote(self) -> None:
        """Begin to compare the replicas again and again."""
        if self._every_s:
            self._repeating = asyncio.get_running_loop().create_task(self._repeat())

    def demote(self) -> None:
        """Leave it to the next leader."""
        if self._repeating is not None:
            self._repeating.cancel()

    async def stop(self) -> None:
        """Return when nothing runs any more."""
        if self._repeating is not None:
            self._repeating.cancel()
            await asyncio.wait([self._repeating])

    async def _repeat(self) -> None:
        with contextlib.suppress(NotLeaderError):
            while True:
                await asyncio.sleep(self._every_s)
                if len(self._engine.status().members()) == 1:
                    continue  # others may join later: a restored cluster begins with one replica
                # An idle cluster writes nothing: it would fill its log with comparisons of the same state.
                if self._engine.status().applied_index != self._verified_index:
                    await self.verify()

    async def verify(self) -> dict[str, Any]:
        """Compare the replicas; return which have the `same` state, are `different`, or were `skipped`.

        `absent` are the voters that were not compared because they are not connected.

        Raises:
            NotLeaderError: this replica does not lead, or has lost the leadership meanwhile.
        """
        async with self._one_at_a_time:
            await self._reports.arrive()
            runs = {name: report.run for name, report in self._reports.all().items() if report.run}
            status = self._engine.status()
            members, voters = status.members(), status.members(voters=True)
            number, digests = 0, dict[str, bytes]()
            is_idle = status.applied_index == self._compared_index
            if 2 * len(runs.keys() & voters.keys()) > len(voters):
                number = await self._log(BeginComparison(sorted(runs.values())))
                digests = await self._digests(runs, number)
            votes = Counter(digests[one] for one in digests if one in voters)
            if not votes:  # learners alone have nothing to compare with
                digests = {}
            digest, count = next(iter(votes.most_common(1)), (b"", 0))
            is_agreed = 2 * count > len(voters)
            different = sorted(members[one] for one in members if digests.get(one, digest) != digest)
            if is_agreed:
                await self._log(EndComparison(number, digest, len(different)))
                self._compared_index = self._engine.status().applied_index
                # What was written while the replicas compared is seen by the next comparison only.
                is_idle = is_idle and self._compared_index == status.applied_index + 2
                self._verified_index = self._compared_index if is_idle else 0
        same = sorted(members[one] for one in members if digests.get(one) == digest)
        away = {peer.id for peer in self._engine.status().peers if not peer.connected} & voters.keys()
        absent = sorted(members[one] for one in away if one not in digests)
        skipped = sorted(members[one] for one in members if one not in digests and one not in away)
        outcome = "different" if different else "same" if is_agreed else "too_few"
        if not is_agreed:
            self._metrics.comparisons[outcome] += 1
        level = logging.WARNING if different else logging.INFO
        logger.log(
            level,
            "replicas_compared number=%d outcome=%s majority=%s same=%s different=%s skipped=%s absent=%s",
            number,
            outcome,
            is_agreed,
            ",".join(same),
            ",".join(different),
            ",".join(skipped),
            ",".join(absent),
        )
        return {
            "majority": is_agreed,
            "same": same,
            "different": different,
            "skipped": skipped,
            "absent": absent,
        }

    async def _log(self, operation: LeaderOperation[Any]) -> Any:
        return (await self._leader_log.apply(operation))[1]

    async def _digests(self, runs: Mapping[str, int], number: int) -> dict[str, bytes]:
        """Wait until all that take part have finished; return the hashes of those that did not skip it."""
        give_up_at = self._clock.now() + ANSWER_WAIT_S + self._store_bytes() / _BYTES_PER_S
        while True:
            if not self._engine.is_ready_leader:
                raise NotLeaderError("this replica has lost the leadership")
            reports = self._reports.all()
            there = {
                name: reports[name] for name in runs if name in reports and reports[name].run == runs[name]
            }
            if self._clock.now() >= give_up_at or all(one.compared >= number for one in there.values()):
                return {name: one.digest for name, one in there.items() if _took_part(one, number)}
            await asyncio.sleep(_LOOK_EVERY_S)


def _took_part(report: Report, number: int) -> bool:
    return report.compared == number and report.digest != b""
