"""What will stop this replica or lose data unless an operator acts: certificates, a slow disk, no backups.

`cluster/alerts.yml` tells the same from the metrics.

Invariants:
  1. Each warning is one plain sentence, which names the setting or the command that ends it.
  2. The log has each kind of warning at once, and then once a day.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from raftcoord.runtime.tls import CertificateExpiry

DAY_S: Final = 86_400
CERTIFICATE_WARNING_S: Final = 30 * DAY_S  # before its end
BACKUP_WARNING_S: Final = 2 * DAY_S
SLOW_SYNC_MS: Final = 100  # so half of the last writes took over 50 ms; see `FsyncLatency`
QUARANTINE_DIRECTORIES: Final = (
    "damaged",
    "given_up",
)  # folders with what a replica could not use at a start
POLL_EVERY_S: Final = 60.0
_FIRST_POLL_S: Final = 5.0
_NAMES: Final = {
    "tls_cert": ("certificate", "Put a new one there; no restart is needed"),
    "tls_ca": ("authority", "Add the next one there, then have it sign the certificates of all replicas"),
}
_UNITS: Final = ((DAY_S, "days"), (3600, "hours"), (60, "minutes"), (1, "seconds"))

logger = logging.getLogger(__name__)


class OperatorWarnings(msgspec.Struct, frozen=True, kw_only=True):
    """The facts that warnings are about.

    Attributes:
        now_s: the time of day, in seconds since 1970.
        certificates: when the files end that are in force.
        tls_problem: why newer files are not used.
        sync_ms: see `FsyncLatency`.
        unsaved_s: for how long nobody has taken a backup; None if another replica leads, or if a program runs
            the cluster, which ends with it.
        has_backup: whether there is a backup.
        set_aside: those of `QUARANTINE_DIRECTORIES` that nobody has deleted yet.
    """

    now_s: float = 0.0
    certificates: tuple[CertificateExpiry, ...] = ()
    tls_problem: str = ""
    sync_ms: int = 0
    since_backup_s: float | None = None
    has_backup: bool = False
    quarantined: tuple[str, ...] = ()

    def warnings(self) -> dict[str, str]:
        """Return the sentences, each with what it is about."""
        return dict(self._iter_warnings())

    def _iter_warnings(self) -> Iterator[tuple[str, str]]:
        for file in self.certificates:
            left_s, (name, advice) = file.at_s - self.now_s, _NAMES[file.setting]
            where = f"({file.setting} = {file.path}). {advice}"
            if left_s <= 0:
                yield f"{file.setting} ended", f"the {name} ended {_format_duration(-left_s)} ago {where}"
            elif left_s < CERTIFICATE_WARNING_S:
                yield f"{file.setting} ends", f"the {name} ends in {_format_duration(left_s)} {where}"
        if self.tls_problem:
            yield "tls_files", f"{self.tls_problem}. The ones before stay in force until a restart"
        if self.sync_ms >= SLOW_SYNC_MS:
            text = f"the disk is slow: it takes up to {self.sync_ms} ms to store a write"
            yield "disk", f"{text}. Give this replica an SSD with nothing else on it"
        if self.quarantined:
            directories = " and ".join(f"`{name}`" for name in self.quarantined)
            text = f"its data folder has {directories}. Check the disk, and delete what was set aside there"
            yield "set_aside", text
        if self.since_backup_s is not None and self.since_backup_s >= BACKUP_WARNING_S:
            age = _format_duration(self.since_backup_s)
            text = f"the newest backup is {age} old" if self.has_backup else f"no backup was taken in {age}"
            yield "backup", f"{text}. Set `backup_dir`, or run `raftcoord backup` every night"


def _format_duration(seconds: float) -> str:
    """Return a duration in a unit of which it has at least two."""
    for unit_s, name in _UNITS:
        if seconds >= 2 * unit_s:
            return f"{int(seconds // unit_s)} {name}"
    return "a second"


async def log_warnings(get_warnings: Callable[[], OperatorWarnings | None]) -> None:
    """Log what there is to warn of, until there is no replica any more."""
    loop, logged_at = asyncio.get_running_loop(), dict[str, float]()
    await asyncio.sleep(_FIRST_POLL_S)
    while (current := get_warnings()) is not None:
        for kind, text in current.warnings().items():
            if loop.time() - logged_at.get(kind, float("-inf")) >= DAY_S:
                logged_at[kind] = loop.time()
                logger.warning("needs_care text=%r", text)
        await asyncio.sleep(POLL_EVERY_S)
