"""The storage quota: the leader decides whether the store is full, and records that in the log.

The store is full when it exceeds the effective limit (`server/host/store_limit.py`), or when no quorum has
disk space for its next snapshot. The state machine then refuses new data on every replica
(`protocol/quota.py`). Operations, metrics and the status call the quota state "fullness". It corresponds to
etcd's NOSPACE alarm, but clears automatically.

Invariants:
  1. This module refuses no request. A client that retries an applied command must get the original result,
     and only the state machine knows it.
  2. Hysteresis: the store stays full until it is well below the limit, so that the state does not flap. A new
     leader keeps it full until the other voters have reported their disk space and limits.
"""

import logging
import math
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from raftcoord.machine import Machine
from raftcoord.protocol.operation import SEQUENCE_MAX, LeaderOperation
from raftcoord.protocol.quota import QuotaState, SetFullness, SetStoreLimit, fullness_of
from raftcoord.protocol.requests import Command
from raftcoord.raft.interface import Engine
from raftcoord.runtime import Clock
from raftcoord.server.health.reports import Report, Reports
from raftcoord.server.host.store_limit import StoreLimit, effective_store_limit
from raftcoord.server.leader.bootstrap import Bootstrapper
from raftcoord.server.proposals.batcher import Batcher

WARNINGS_PERCENT: Final = (80, 90)
DISK_POLL_EVERY_S: Final = 1.0

logger = logging.getLogger(__name__)


class QuotaUsage(msgspec.Struct, frozen=True):
    """A replica's view of the store's size and quota.

    Attributes:
        store_bytes_max: the effective limit, or this replica's own if it knows no other; 0 for no limit.
        limiting_replicas: the names of the replicas that set the effective limit.
        undersized: the detected limits of replicas whose hosts are too small for the store, by name.
    """

    store_bytes: int
    store_bytes_max: int
    fullness: QuotaState
    disk_has_room: bool
    limiting_replicas: tuple[str, ...] = ()
    undersized: Mapping[str, int] = {}


class Quota:
    """Compares the size of the store with the voters' limits, and proposes changes of the quota state.

    Args:
        store_bytes_max: this replica's configured limit; 0 if it is not set.
        store_bytes_fit: the limits detected for this host.
    """

    def __init__(
        self,
        *,
        engine: Engine,
        machine: Machine,
        batcher: Batcher,
        bootstrapper: Bootstrapper,
        reports: Reports,
        clock: Clock,
        store_bytes_max: int,
        store_bytes_fit: tuple[int, ...] = (),
    ) -> None:
        self._engine = engine
        self._machine = machine
        self._batcher = batcher
        self._bootstrapper = bootstrapper
        self._reports, self._clock = reports, clock
        store_bytes_max = min(store_bytes_max, SEQUENCE_MAX)  # the most that `SetStoreLimit` can carry
        self._own_limits = Report(store_bytes_max=store_bytes_max, store_bytes_fit=store_bytes_fit)
        self._limit = effective_store_limit({"": self._own_limits}, enforce_detected=False)
        self._voter_reports: dict[str, Report] = {}  # each voter's latest report, by id
        self._undersized: set[str] = set()  # ids of voters whose hosts are too small
        self._awaits_reports = False
        self._is_leading = False
        self._is_in_flight = self._has_reported = self._is_new = False
        self._disks_have_room = True
        self._full_voters: set[str] = set()  # ids of voters whose disks are full
        self._next_disk_poll_at = 0.0
        self._last_store_bytes = 0  # the size of the store at the last poll
        self._warned_percent = 0
        self._poll_threshold_bytes: float = 0  # below this size, `poll_if_near_limit` does nothing

    def __repr__(self) -> str:
        return f"<Quota leading={self._is_leading} in_flight={self._is_in_flight} {self.usage()!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether the log has the current quota state and limit."""
        if not self._is_leading:
            return True
        is_current = self._find_full_voters() == self._full_voters
        is_committed = self._machine.quota_state is self._fullness() and self._limit_to_propose() is None
        return is_current and is_committed and not (self._is_in_flight or self._awaits_reports)

    def usage(self) -> QuotaUsage:
        """Return this replica's view of the store's size and quota."""
        machine, limit = self._machine, self._limit
        names = self._engine.status().members() if self._is_leading else {}
        bytes_max = limit.bytes_max if self._is_leading else machine.store_limit or limit.bytes_max
        return QuotaUsage(
            machine.quota_used_bytes,
            bytes_max,
            machine.quota_state,
            self._engine.has_room,
            tuple(names[member_id] for member_id in limit.owners if member_id in names),
            {
                names[member_id]: limit.detected_limits[member_id]
                for member_id in sorted(self._undersized)
                if member_id in names
            },
        )

    def promote(self) -> None:
        """Start enforcing the quota. The bootstrapper must have been promoted first."""
        self._is_leading = True
        self._is_new = self._bootstrapper.sets_version
        self._report()
        is_full = self._machine.quota_state is not QuotaState.HAS_ROOM
        self._full_voters = self._voters() if is_full else set()  # assume full until they report
        self._next_disk_poll_at = 0.0
        self.poll()

    def demote(self) -> None:
        """Stop enforcing the quota, and fall back to this replica's own limit."""
        self._is_leading = self._is_in_flight = self._awaits_reports = False
        # A voter may change its limit under another leader, and be down when this replica leads again.
        # Its old report would then override the newer limit in the log.
        self._voter_reports = {}
        self._limit = effective_store_limit({"": self._own_limits}, enforce_detected=False)

    def poll_if_near_limit(self) -> None:
        """Poll immediately if the store is close to a limit. Called after entries are applied."""
        if self._machine.quota_used_bytes >= self._poll_threshold_bytes:
            self.poll()

    def poll(self) -> None:
        """Report local disk space and, on the leader, propose quota changes. Called during housekeeping."""
        if self._engine.has_room != self._reports.own.has_room or not self._has_reported:
            self._report()
        if not self._is_leading or self._is_in_flight:
            return
        now, store_bytes = self._clock.now(), self._machine.quota_used_bytes
        if now >= self._next_disk_poll_at:
            self._next_disk_poll_at = now + DISK_POLL_EVERY_S
            self._check_disks()
            self._update_limit()
        elif store_bytes == self._last_store_bytes:
            return
        self._last_store_bytes = store_bytes
        self._warn()
        fullness = self._fullness()
        if (limit := self._limit_to_propose()) is not None:
            self._propose(limit)
        if fullness is not self._machine.quota_state:
            self._propose_fullness(fullness)
        is_below_thresholds = fullness is QuotaState.HAS_ROOM and not (
            self._is_in_flight or self._warned_percent
        )
        warns_at = self._limit.bytes_max * WARNINGS_PERCENT[0] // 100 if self._limit.bytes_max else math.inf
        self._poll_threshold_bytes = (
            min([warns_at, *self._limit.detected_limits.values()]) if is_below_thresholds else 0
        )

    def _check_disks(self) -> None:
        full = self._full_voters = self._find_full_voters()
        has_room = 2 * len(full) < len(self._voters())
        if has_room != self._disks_have_room:
            self._disks_have_room = has_room
            logger.warning("disks_have_room majority=%s full=%s", has_room, ",".join(sorted(full)) or "none")

    def _report(self) -> None:
        own, self._has_reported = self._own_limits, True
        self._reports.update(
            has_room=self._engine.has_room,
            store_bytes_max=own.store_bytes_max,
            store_bytes_fit=own.store_bytes_fit,
        )

    def _update_limit(self) -> None:
        status, reports = self._engine.status(), self._reports.all()
        voters = status.members(voters=True)
        # A replica that is down must hold the whole store when it returns, so keep its last report.
        last_reports = {**self._voter_reports, **reports, status.id or status.name: self._own_limits}
        self._voter_reports = {
            member_id: report for member_id, report in last_reports.items() if member_id in voters
        }
        connected = {peer.id for peer in status.peers if peer.connected and peer.standing == "voter"}
        self._awaits_reports = not connected <= reports.keys()
        previous = self._limit
        limit = effective_store_limit(self._voter_reports, enforce_detected=self._enforces_detected_limits)
        committed_limit = self._machine.store_limit
        if (
            committed_limit
            and voters.keys() != self._voter_reports.keys()
            and not 0 < limit.bytes_max <= committed_limit
        ):
            limit = StoreLimit(
                committed_limit, (), limit.detected_limits
            )  # it may come from a voter that is down
        self._limit = limit
        if self._limit.bytes_max != previous.bytes_max:
            owners = ",".join(voters[member_id] for member_id in self._limit.owners if member_id in voters)
            logger.info("store_limit store_bytes_max=%d replicas=%s", self._limit.bytes_max, owners or "none")

    @property
    def _enforces_detected_limits(self) -> bool:
        """Whether detected limits apply in addition to configured ones (`SetStoreLimit`)."""
        machine = self._machine
        return machine.version >= SetStoreLimit.since and (self._is_new or machine.counts_detected_limits)

    def _limit_to_propose(self) -> SetStoreLimit | None:
        """Return the operation that records the effective limit, or None if there is nothing to record
        yet.
        """
        machine, bytes_max = self._machine, self._limit.bytes_max
        if machine.version < SetStoreLimit.since or self._awaits_reports:
            return None
        if bytes_max == (machine.store_limit or 0):
            return None
        return SetStoreLimit(bytes_max, self._enforces_detected_limits)

    def _voters(self) -> set[str]:
        return set(self._engine.status().members(voters=True))

    def _find_full_voters(self) -> set[str]:
        voters, reports = self._voters(), self._reports.all()
        # A replica that stopped on a full disk no longer reports, so it still counts as full.
        unreported = self._full_voters & (voters - reports.keys())
        return unreported | {
            member_id for member_id in voters & reports.keys() if not reports[member_id].has_room
        }

    def _fullness(self) -> QuotaState:
        previous = self._machine.quota_state
        fullness = fullness_of(self._machine.quota_used_bytes, self._limit.bytes_max, previous)
        if self._awaits_reports:
            fullness = max(fullness, previous)
        return fullness if self._disks_have_room else max(fullness, QuotaState.FULL)

    def _propose_fullness(self, fullness: QuotaState) -> None:
        logger.warning(
            "store_fullness now=%s store_bytes=%d store_bytes_max=%d disks_have_room=%s",
            fullness.name.lower(),
            self._machine.quota_used_bytes,
            self._limit.bytes_max,
            self._disks_have_room,
        )
        self._propose(SetFullness(int(fullness)))

    def _propose(self, operation: LeaderOperation[None]) -> None:
        command: Command[Any] = Command(0, 0, 0, operation)
        self._is_in_flight = self._batcher.submit(self._on_applied, command, bounded=False)

    def _on_applied(self, sequence: int, code: int, payload: Any) -> None:
        self._is_in_flight = False

    def _warn(self) -> None:
        """Log one warning at each of `WARNINGS_PERCENT`, and one for each host that the store outgrows."""
        limit, store_bytes = self._limit, self._machine.quota_used_bytes
        undersized = {member_id for member_id, size in limit.detected_limits.items() if store_bytes >= size}
        if undersized - self._undersized:
            names = self._engine.status().members()
            for member_id in sorted(undersized - self._undersized):
                logger.warning(
                    "store_outgrew_machine replica=%s fits_bytes=%d store_bytes=%d",
                    names.get(member_id, member_id),
                    limit.detected_limits[member_id],
                    store_bytes,
                )
        self._undersized = undersized
        if not limit.bytes_max:
            return
        percent = 100 * store_bytes // limit.bytes_max
        reached = max((step for step in WARNINGS_PERCENT if step <= percent), default=0)
        if reached > self._warned_percent:
            logger.warning("store_filling percent=%d store_bytes=%d", percent, store_bytes)
        if reached > self._warned_percent or percent < self._warned_percent - 5:
            self._warned_percent = reached
