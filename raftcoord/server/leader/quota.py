"""Decides how full the store is, and has the log say so; on the ready leader only.

The store is full when it holds more than the limit that counts (`server/host/store_limit.py`), or when no majority of the
replicas has room for its next snapshot. The state machine then refuses to store more, on all replicas
(`protocol/fullness.py`).

Invariants:
  1. Nothing is refused here. If a client repeats a command which has taken effect, it must get the first
     answer again, and only the log knows that.
  2. The store stays full until it is well below the limit, so that the answers to clients do not flap. A new
     leader keeps it full until the others have told it of their disks and limits.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from raftcoord.machine import Machine
from raftcoord.protocol.fullness import Fullness, SetFullness, SetStoreLimit
from raftcoord.protocol.operation import LeaderOperation
from raftcoord.protocol.requests import Command
from raftcoord.raft.interface import Engine
from raftcoord.runtime import Clock
from raftcoord.server.health.reports import Report, Reports
from raftcoord.server.host.store_limit import StoreLimit, limit_in_force
from raftcoord.server.leader.bootstrap import Bootstrapper
from raftcoord.server.proposals.batcher import Batcher

WARNINGS_PERCENT: Final = (80, 90)
LOOK_AT_DISKS_EVERY_S: Final = 1.0
# From which share of the limit on the store gets this full, and below which it is so no more.
_SHARES: Final = {Fullness.FULL: (1.0, 0.9), Fullness.OVERFULL: (1.25, 1.1)}

logger = logging.getLogger(__name__)


class Fill(msgspec.Struct, frozen=True):
    """What a replica knows of the room in the store.

    Attributes:
        store_bytes_max: the limit that counts, or that of this replica if it knows no other; 0 for none.
        limit_of: the names of the replicas whose limit it is.
        outgrown: what would fit the machines of replicas that are too small for the store, by name.
    """

    store_bytes: int
    store_bytes_max: int
    fullness: Fullness
    disk_has_room: bool
    limit_of: tuple[str, ...] = ()
    outgrown: Mapping[str, int] = {}


def fullness_of(store_bytes: int, store_bytes_max: int, before: Fullness) -> Fullness:
    """Return how full a store is, given how full it was before."""
    fullness = Fullness.HAS_ROOM
    if store_bytes_max:
        for candidate, (begins, ends) in _SHARES.items():
            if store_bytes >= store_bytes_max * (ends if before >= candidate else begins):
                fullness = candidate
    return fullness


class Quota:
    """Compares the store with its limits.

    Args:
        store_bytes_max: the limit in the settings; 0 for none.
        store_bytes_fit: what was detected to fit this machine.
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
        self._engine, self._machine, self._batcher = engine, machine, batcher
        self._bootstrapper = bootstrapper
        self._reports, self._clock = reports, clock
        self._own = Report(store_bytes_max=store_bytes_max, store_bytes_fit=store_bytes_fit)
        self._limit = limit_in_force({"": self._own}, is_detected_in_force=False)
        self._voters_heard: dict[str, Report] = {}  # what each voter said last, by id
        self._outgrown: set[str] = set()  # the ids of voters whose machines are too small
        self._awaits_reports = False
        self._is_leading = False
        self._is_under_way = self._has_reported = self._is_new = False
        self._disks_have_room = True
        self._without_room: set[str] = set()  # the ids of voters
        self._look_at_disks_at = 0.0
        self._seen_bytes = 0  # the size of the store in the last look
        self._warned_percent = 0
        self._calm_below_bytes: float = 0  # a smaller store changes nothing

    def __repr__(self) -> str:
        return f"<Capacity leading={self._is_leading} under_way={self._is_under_way} {self.fill()!r}>"

    @property
    def is_at_rest(self) -> bool:
        """Whether the log says how full the store is."""
        if not self._is_leading:
            return True
        has_looked = self._find_without_room() == self._without_room
        is_told = self._machine.fullness is self._fullness() and self._limit_to_tell() is None
        return has_looked and is_told and not (self._is_under_way or self._awaits_reports)

    def fill(self) -> Fill:
        """Return what this replica knows."""
        machine, limit = self._machine, self._limit
        names = self._engine.status().members() if self._is_leading else {}
        bytes_max = limit.bytes_max if self._is_leading else machine.store_limit or limit.bytes_max
        return Fill(
            machine.filled_bytes,
            bytes_max,
            machine.fullness,
            self._engine.has_room,
            tuple(names[one] for one in limit.owners if one in names),
            {names[one]: limit.fits[one] for one in sorted(self._outgrown) if one in names},
        )

    def promote(self) -> None:
        """Start enforcing the quota. The bootstrapper must have been promoted first."""
        self._is_leading = True
        self._is_new = self._bootstrapper.sets_version
        self._report()
        is_full = self._machine.fullness is not Fullness.HAS_ROOM
        self._without_room = self._voters() if is_full else set()  # those who are silent count as before
        self._look_at_disks_at = 0.0
        self.look()

    def demote(self) -> None:
        """Another replica leads, or none."""
        self._is_leading = self._is_under_way = self._awaits_reports = False
        self._limit = limit_in_force({"": self._own}, is_detected_in_force=False)

    def look_at_size(self) -> None:
        """Entries were applied: `look` at once if the store is anywhere near a limit."""
        if self._machine.store_bytes >= self._calm_below_bytes:
            self.look()

    def look(self) -> None:
        """Report the own disk, and have the log say what has changed; one of the chores."""
        if self._engine.has_room != self._reports.own.has_room or not self._has_reported:
            self._report()
        if not self._is_leading or self._is_under_way:
            return
        now, store_bytes = self._clock.now(), self._machine.filled_bytes
        if now >= self._look_at_disks_at:
            self._look_at_disks_at = now + LOOK_AT_DISKS_EVERY_S
            self._look_at_disks()
            self._look_at_limits()
        elif store_bytes == self._seen_bytes:
            return
        self._seen_bytes = store_bytes
        self._warn()
        fullness = self._fullness()
        if (limit := self._limit_to_tell()) is not None:
            self._log(limit)
        if fullness is not self._machine.fullness:
            self._tell(fullness)
        is_calm = fullness is Fullness.HAS_ROOM and not (self._is_under_way or self._warned_percent)
        warns_at = self._limit.bytes_max * WARNINGS_PERCENT[0] // 100 if self._limit.bytes_max else math.inf
        self._calm_below_bytes = min([warns_at, *self._limit.fits.values()]) if is_calm else 0

    def _look_at_disks(self) -> None:
        full = self._without_room = self._find_without_room()
        has_room = 2 * len(full) < len(self._voters())
        if has_room != self._disks_have_room:
            self._disks_have_room = has_room
            logger.warning("disks_have_room majority=%s full=%s", has_room, ",".join(sorted(full)) or "none")

    def _report(self) -> None:
        own, self._has_reported = self._own, True
        self._reports.update(
            has_room=self._engine.has_room,
            store_bytes_max=own.store_bytes_max,
            store_bytes_fit=own.store_bytes_fit,
        )

    def _look_at_limits(self) -> None:
        status, reports = self._engine.status(), self._reports.all()
        voters = status.members(voters=True)
        # A replica that is down holds the whole store when it returns: what it said last counts.
        heard = {**self._voters_heard, **reports, status.id or status.name: self._own}
        self._voters_heard = {one: report for one, report in heard.items() if one in voters}
        connected = {peer.id for peer in status.peers if peer.connected and peer.standing == "voter"}
        self._awaits_reports = not connected <= reports.keys()
        before = self._limit
        limit = limit_in_force(self._voters_heard, is_detected_in_force=self._counts_detected)
        told = self._machine.store_limit
        if told and voters.keys() != self._voters_heard.keys() and not 0 < limit.bytes_max <= told:
            limit = StoreLimit(told, (), limit.fits)  # it may be that of a voter which is down
        self._limit = limit
        if self._limit.bytes_max != before.bytes_max:
            owners = ",".join(voters[one] for one in self._limit.owners if one in voters)
            logger.info("store_limit store_bytes_max=%d replicas=%s", self._limit.bytes_max, owners or "none")

    @property
    def _counts_detected(self) -> bool:
        """Whether limits count that were only detected (`SetStoreLimit`)."""
        machine = self._machine
        return machine.version >= SetStoreLimit.since and (self._is_new or machine.counts_detected_limits)

    def _limit_to_tell(self) -> SetStoreLimit | None:
        """Return what the log must say of the limit, if it does not yet."""
        machine, bytes_max = self._machine, self._limit.bytes_max
        if machine.version < SetStoreLimit.since or self._awaits_reports:
            return None
        if bytes_max == (machine.store_limit or 0):
            return None
        return SetStoreLimit(bytes_max, self._counts_detected)

    def _voters(self) -> set[str]:
        return set(self._engine.status().members(voters=True))

    def _find_without_room(self) -> set[str]:
        voters, reports = self._voters(), self._reports.all()
        # A replica that has stopped for want of room reports no more: what it said last counts.
        silent = self._without_room & (voters - reports.keys())
        return silent | {one for one in voters & reports.keys() if not reports[one].has_room}

    def _fullness(self) -> Fullness:
        before = self._machine.fullness
        fullness = fullness_of(self._machine.filled_bytes, self._limit.bytes_max, before)
        if self._awaits_reports:
            fullness = max(fullness, before)
        return fullness if self._disks_have_room else max(fullness, Fullness.FULL)

    def _tell(self, fullness: Fullness) -> None:
        logger.warning(
            "store_fullness now=%s store_bytes=%d store_bytes_max=%d disks_have_room=%s",
            fullness.name.lower(),
            self._machine.filled_bytes,
            self._limit.bytes_max,
            self._disks_have_room,
        )
        self._log(SetFullness(int(fullness)))

    def _log(self, operation: LeaderOperation[None]) -> None:
        command: Command[Any] = Command(0, 0, 0, operation)
        self._is_under_way = self._batcher.submit(self._told, command, bounded=False)

    def _told(self, sequence: int, code: int, payload: Any) -> None:
        self._is_under_way = False

    def _warn(self) -> None:
        """Warn once at each of `WARNINGS_PERCENT`, and of each machine that is too small."""
        limit, store_bytes = self._limit, self._machine.filled_bytes
        outgrown = {one for one, size in limit.fits.items() if store_bytes >= size}
        if outgrown - self._outgrown:
            names = self._engine.status().members()
            for one in sorted(outgrown - self._outgrown):
                logger.warning(
                    "store_outgrew_machine replica=%s fits_bytes=%d store_bytes=%d",
                    names.get(one, one),
                    limit.fits[one],
                    store_bytes,
                )
        self._outgrown = outgrown
        if not limit.bytes_max:
            return
        percent = 100 * store_bytes // limit.bytes_max
        reached = max((step for step in WARNINGS_PERCENT if step <= percent), default=0)
        if reached > self._warned_percent:
            logger.warning("store_filling percent=%d store_bytes=%d", percent, store_bytes)
        if reached > self._warned_percent or percent < self._warned_percent - 5:
            self._warned_percent = reached
