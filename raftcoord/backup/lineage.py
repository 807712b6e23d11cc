"""Whether a backup continues an older one: it is from the same cluster, and goes further.

A restored copy of a cluster may be at an address of the original, or a cluster may have been set back with
the disks of its machines. Nothing older may give way to the backup of such a cluster.

Invariants:
  1. A backup whose origin cannot be read, or is not certain, continues nothing, and nothing continues it.
  2. A rotation removes only backups that the newest one continues, and only after that one is whole.
  3. It removes only files with exactly such a name, and none that seems to be from the future: the clock was
     wrong once.
"""

from __future__ import annotations

import datetime
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftcoord.backup.backup_file import PART_SUFFIX, Backup, BackupError, BackupInfo, open_backup
from raftcoord.backup.restore import format_utc_time
from raftcoord.protocol.cluster_identity import describe_cluster


@dataclass(frozen=True, slots=True)
class Origin:
    """Where a backup comes from.

    Attributes:
        identities: of replicas of its cluster, as far as the file tells them. Each belongs to one cluster.
    """

    path: str
    info: BackupInfo
    identities: frozenset[str]

    def __str__(self) -> str:
        info = self.info
        cluster = f"cluster {describe_cluster(info.founders)}" if info.founders else f"replica {info.replica}"
        return (
            f"{self.path} of {cluster}, up to entry {info.index}, taken {format_utc_time(info.taken_at_ms)}"
        )


def read_origin(path: str) -> Origin | None:
    """Return the origin of a backup; None if there is no such file, or it is no whole backup."""
    try:
        with open_backup(path) as backup:
            return Origin(path, backup.info, _identities(backup))
    except (BackupError, OSError):
        return None


def _identities(backup: Backup) -> frozenset[str]:
    info, membership = backup.info, backup.membership()
    members = [member.identity for member in membership.members]
    removed = [member.identity for member in membership.removed if member.id]  # else of an older cluster
    return frozenset([info.identity, *info.founders.values(), *info.seen, *members, *removed])


def is_same_cluster(first: Origin, other: Origin) -> bool:
    """Whether two backups are certainly of the same cluster."""
    if first.info.founders and other.info.founders:
        return first.info.founders == other.info.founders
    return not first.identities.isdisjoint(other.identities)


def lineage_error(newer: Origin, older: Origin) -> str | None:
    """Return why a backup does not continue an older one, or None if it does."""
    if not is_same_cluster(newer, older):
        return f"it is from another cluster than {older}"
    if newer.info.term < older.info.term or newer.info.index < older.info.index:
        return f"its cluster was set back: it ends before {older}"
    return None


def check_replacement(path: str, newer: str) -> None:
    """Raise BackupError if a backup must not replace the older one that has its name."""
    before, after = read_origin(path), read_origin(newer)
    reason = None if before is None or after is None else lineage_error(after, before)
    if reason is not None:
        raise BackupError(
            f"{path} was not replaced, because the new backup does not continue it: {reason}. Check the "
            "addresses. If the cluster was restored, move that file away, then repeat this"
        )


_TIME_FORMAT: Final = "%Y%m%dT%H%M%SZ"
_TIME: Final = r"[0-9]{8}T[0-9]{6}Z"
_PARTIAL_FILE_AGE_S: Final = 86_400.0


class Rotation:
    """The files for "store.backup" are store-20261231T235959Z.backup and so on, in the same folder.

    Args:
        keep: how many.
    """

    def __init__(self, path: str, keep: int) -> None:
        self._path, self._keep = Path(path), keep
        if not self._path.name:
            raise ValueError(f"{path!r} does not name a file")

    def path_at(self, at_ms: int) -> Path:
        """Return the file for a backup that begins at this time, in milliseconds since 1970."""
        timestamp = datetime.datetime.fromtimestamp(at_ms / 1000, datetime.UTC).strftime(_TIME_FORMAT)
        return self._path.with_name(f"{self._path.stem}-{timestamp}{self._path.suffix}")

    def lineage_error(self, newest: Path) -> str | None:
        """Return why the newest backup does not continue the one before it, or None if it does."""
        after = read_origin(str(newest))
        if after is None:
            return "it cannot be read"
        before = next(filter(None, map(read_origin, map(str, reversed(self._list_older(newest))))), None)
        return None if before is None else lineage_error(after, before)

    def remove_oldest(self, newest: Path) -> list[Path]:
        """Remove what is too much before the newest one, the oldest first; return the removed files."""
        after = read_origin(str(newest))
        older = [file for file in self._list_older(newest) if _continues(after, read_origin(str(file)))]
        surplus = older[: max(0, len(older) + 1 - self._keep)]
        for file in surplus:
            file.unlink()
        return surplus

    def find_newest(self, own: BackupInfo, now_ms: int) -> BackupInfo | None:
        """Return the newest backup of a cluster, which `own` describes. None from the future counts."""
        cluster = Origin("", own, frozenset([own.identity, *own.founders.values()]))
        origins = map(read_origin, map(str, reversed(self._list_older(self.path_at(now_ms + 1000)))))
        return next((origin.info for origin in origins if origin and is_same_cluster(origin, cluster)), None)

    def remove_partial_files(self, newest: Path) -> None:
        """Remove what processes have left that were killed a day before the newest backup, or earlier."""
        before_s = newest.stat().st_mtime - _PARTIAL_FILE_AGE_S
        name = re.compile(rf"\.{self._name_pattern}\.[0-9a-f]+\{PART_SUFFIX}")
        for file in newest.parent.iterdir():
            if name.fullmatch(file.name) and file.stat().st_mtime < before_s:
                file.unlink(missing_ok=True)

    @property
    def _name_pattern(self) -> str:
        """The pattern of the names."""
        return f"{re.escape(self._path.stem)}-{_TIME}{re.escape(self._path.suffix)}"

    def _list_older(self, newest: Path) -> list[Path]:
        """Return the files with such a name before the newest one, in the order of time."""
        name = re.compile(self._name_pattern)
        return sorted(
            file for file in newest.parent.iterdir() if name.fullmatch(file.name) and file.name < newest.name
        )


def _continues(newer: Origin | None, older: Origin | None) -> bool:
    return newer is not None and older is not None and lineage_error(newer, older) is None
