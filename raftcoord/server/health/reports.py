"""Health reports, which each replica sends to the leader.

To report something new, add a field with a default to `Report`. The previous release omits or ignores it.
"""

import asyncio
import logging
from functools import cached_property
from typing import Any, Final

import msgspec

from raftcoord.raft.interface import Engine, NotLeaderError

REPORT_POLLS: Final = 50
REPORT_POLL_EVERY_S: Final = 0.1
_encode: Final = msgspec.msgpack.Encoder().encode
logger = logging.getLogger(__name__)


class Report(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What a replica reports about itself. The field names are part of the wire format.

    Attributes:
        release: the release that it runs.
        version: the newest cluster version that this release supports.
        run: a random id that identifies its process in corruption checks.
        compared: the number of the last corruption check that it finished or skipped.
        digest: its state hash in that check; empty if it skipped the check.
        has_room: whether its disk has space for the next snapshot.
        store_bytes_max: its configured store limit; 0 if it is not set.
        store_bytes_fit: its detected store limits, smallest first (`server/host/store_limit.py`).
        behind: whether it is still applying its log, and so should not become leader.
        wall_ms: its wall clock, renewed periodically (`agreed_clock.py`).
        sync_ms: its p80 fsync latency; 0 if unknown (`fsync_latency.py`).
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
    wall_ms: int = 0
    sync_ms: int = 0


_decode: Final = msgspec.msgpack.Decoder(Report).decode


def has_applied(report: bytes) -> bool:
    """Whether an encoded report says that the replica has applied its log."""
    try:
        return bool(report) and not _decode(report).behind
    except msgspec.DecodeError:
        return True


class Reports:
    """Publishes this replica's report and, on the leader, decodes the other replicas' reports."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self.own = Report()

    def __repr__(self) -> str:
        return f"<Reports own={self.own!r}>"

    def update(self, **fields: Any) -> None:
        """Update fields of this replica's report and publish it. The engine must have started."""
        self.own = msgspec.structs.replace(self.own, **fields)
        self._engine.report(_encode(self.own))

    async def wait_for_all(self) -> None:
        """Wait until all members have reported, or for about five seconds.

        Members may have only just started, or only just discovered this leader.

        Raises:
            NotLeaderError: this replica is not the leader, so it receives no reports.
        """
        for polls_left in reversed(range(REPORT_POLLS)):
            if not self._engine.is_ready_leader:
                raise NotLeaderError("this replica is not the leader")
            reports, members = self.all(), self._engine.status().members()
            if not polls_left or all(
                member_id in reports and reports[member_id].release for member_id in members
            ):
                return
            await asyncio.sleep(REPORT_POLL_EVERY_S)

    def of_peers(self) -> dict[str, Report]:
        """Like `all`, but without this replica's report."""
        return {name: report for name, report in self.all().items() if name != self._own_id}

    @cached_property
    def _own_id(self) -> str:
        return self._engine.status().id

    def all(self) -> dict[str, Report]:
        """Return this replica's report and, on the leader, connected peers' reports, by member id."""
        reports = {}
        for name, data in self._engine.reports().items():
            if not data:
                continue  # that replica has only just started
            try:
                reports[name] = _decode(data)
            except msgspec.DecodeError as error:
                logger.warning("report_unreadable replica=%s error=%s", name, error)
        return reports
