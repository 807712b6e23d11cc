"""What the replicas report to their leader about themselves.

A new fact is a field with a default in `Report`: releases that do not know it leave it out, or ignore it.
"""

from __future__ import annotations

import asyncio
import logging
from typing import Any, Final

import msgspec

from raftcoord.raft.interface import Engine, NotLeaderError

REPORT_POLLS: Final = 50
REPORT_POLL_EVERY_S: Final = 0.1
_encode: Final = msgspec.msgpack.Encoder().encode
logger = logging.getLogger(__name__)


class Report(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The facts of one replica.

    Attributes:
        release: the release that it runs.
        version: the newest version of a cluster that this release knows.
        run: the number of its process in comparisons.
        compared: the last comparison that it has finished or skipped.
        digest: the hash of its state there; empty if it has skipped that comparison.
        has_room: whether its disk has room for its next snapshot.
        store_bytes_max: the limit of the store in its settings; 0 for none.
        store_bytes_fit: what was detected to fit it, the smallest size first; see `server/host/store_limit.py`.
        behind: whether it still applies its log, and should not lead.
        began_ms: the time of day there when the time of the cluster was 0; it tells clocks that differ.
        sync_ms: how long its disk takes to store a write; 0 if it does not know (`fsync_latency.py`).
    """

    release: str = ""
    version: int = 1
    run: int = 0
    compared: int = 0
    digest: bytes = b""
    has_room: bool = True
    store_bytes_max: int = 0
    store_bytes_fit: tuple[int, ...] = ()
    behind: bool = False
    began_ms: int = 0
    sync_ms: int = 0


_decode: Final = msgspec.msgpack.Decoder(Report).decode


def has_applied(report: bytes) -> bool:
    """Whether a replica with this report has applied its log. Release 0.1.0 does not tell."""
    try:
        return bool(report) and not _decode(report).behind
    except msgspec.DecodeError:
        return True


class Reports:
    """The report of this replica, and on the leader those of the others."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.own = Report()

    def __repr__(self) -> str:
        return f"<Reports own={self.own!r}>"

    def update(self, **fields: Any) -> None:
        """Change facts of this replica; the engine must have started."""
        self.own = msgspec.structs.replace(self.own, **fields)
        self._engine.report(_encode(self.own))

    async def wait_for_all(self) -> None:
        """Return once all members have reported, or have had a moment for it.

        They may just have started, or just have found this leader.

        Raises:
            NotLeaderError: this replica does not lead, or has lost the leadership: it gets no reports.
        """
        for polls_left in reversed(range(REPORT_POLLS)):
            if not self._engine.is_ready_leader:
                raise NotLeaderError("this replica does not lead")
            reports, members = self.all(), self._engine.status().members()
            if not polls_left or all(
                member_id in reports and reports[member_id].release for member_id in members
            ):
                return
            await asyncio.sleep(REPORT_POLL_EVERY_S)

    def all(self) -> dict[str, Report]:
        """Return the report of this replica and, on the leader, of each connected one, by name."""
        reports = {}
        for name, data in self._engine.reports().items():
            if not data:
                continue  # this replica has just started
            try:
                reports[name] = _decode(data)
            except msgspec.DecodeError as error:
                logger.warning("report_unreadable replica=%s error=%s", name, error)
        return reports
