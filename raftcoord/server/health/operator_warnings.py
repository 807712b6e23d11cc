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

from raftcoord.runtime.tls import FileEnd

DAY_S: Final = 86_400
CERTIFICATE_S: Final = 30 * DAY_S  # before its end
BACKUP_S: Final = 2 * DAY_S
SLOW_SYNC_MS: Final = 100  # so half of the last writes took over 50 ms; see `FsyncLatency`
SET_ASIDE: Final = ("damaged", "given_up")  # folders with what a replica could not use at a start
LOOK_EVERY_S: Final = 60.0
_FIRST_LOOK_S: Final = 5.0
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
        set_aside: those of `SET_ASIDE` that nobody has deleted yet.
    """

    now_s: float = 0.0
    certificates: tuple[FileEnd, ...] = ()
    tls_problem: str = ""
    sync_ms: int = 0
    unsaved_s: float | None = None
    has_backup: bool = False
    set_aside: tuple[str, ...] = ()

    def warnings(self) -> dict[str, str]:
        """Return the sentences, each with what it is about."""
        return dict(self._find())

    def _find(self) -> Iterator[tuple[str, str]]:
        for file in self.certificates:
            left_s, (name, advice) = file.at_s - self.now_s, _NAMES[file.setting]
            where = f"({file.setting} = {file.path}). {advice}"
            if left_s <= 0:
                yield f"{file.setting} ended", f"the {name} ended {_duration(-left_s)} ago {where}"
            elif left_s < CERTIFICATE_S:
                yield f"{file.setting} ends", f"the {name} ends in {_duration(left_s)} {where}"
        if self.tls_problem:
            yield "tls_files", f"{self.tls_problem}. The ones before stay in force until a restart"
        if self.sync_ms >= SLOW_SYNC_MS:
            text = f"the disk is slow: it takes up to {self.sync_ms} ms to store a write"
            yield "disk", f"{text}. Give this replica an SSD with nothing else on it"
        if self.set_aside:
            folders = " and ".join(f"`{name}`" for name in self.set_aside)
            text = f"its data folder has {folders}. Check the disk, and delete what was set aside there"
            yield "set_aside", text
        if self.unsaved_s is not None and self.unsaved_s >= BACKUP_S:
            age = _duration(self.unsaved_s)
            text = f"the newest backup is {age} old" if self.has_backup else f"no backup was taken in {age}"
            yield "backup", f"{text}. Set `backup_dir`, or run `raftcoord backup` every night"


def _duration(seconds: float) -> str:
    """Return a duration in a unit of which it has at least two."""
    for unit_s, name in _UNITS:
        if seconds >= 2 * unit_s:
            return f"{int(seconds // unit_s)} {name}"
    return "a second"


async def log_warnings(upkeep: Callable[[], OperatorWarnings | None]) -> None:
    """Log what there is to warn of, until there is no replica any more."""
    loop, logged = asyncio.get_running_loop(), dict[str, float]()
    await asyncio.sleep(_FIRST_LOOK_S)
    while (now := upkeep()) is not None:
        for about, text in now.warnings().items():
            if loop.time() - logged.get(about, float("-inf")) >= DAY_S:
                logged[about] = loop.time()
                logger.warning("needs_care text=%r", text)
        await asyncio.sleep(LOOK_EVERY_S)
