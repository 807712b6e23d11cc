"""Compares the data folders that are left of a cluster, and begins a new one with the log that goes furthest.

This is for a cluster that has lost the majority of its folders. If a majority is left, it is better to start
those replicas: that loses nothing.

Invariants:
  1. The folders are never changed, and their replicas cannot start meanwhile.
  2. The result says what may be missing. Every acknowledged write is in the log that goes furthest only if a
     majority of the folders was compared, and none of these has a flaw.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import combinations

from raftcoord.backup.backup_file import BackupError
from raftcoord.backup.offline_reader import OfflineReplica, surviving_folder
from raftcoord.backup.restore import NewCluster, begin_cluster, give_to_owner_of
from raftcoord.machine import Machine, MachineError
from raftcoord.members.membership import name_of
from raftcoord.objects.kinds import KINDS
from raftcoord.runtime import ReadOnlyDisk
from raftcoord.runtime.clock import wall_clock_ms
from raftcoord.storage.errors import FatalError


@dataclass(frozen=True, slots=True)
class Comparison:
    """The folders that are left, and which of them goes furthest."""

    survivors: tuple[OfflineReplica, ...]
    furthest: OfflineReplica

    @property
    def voters(self) -> list[str]:
        """The ids of the members of the old cluster, by the newest log that knows them."""
        by_age = sorted(self.survivors, key=lambda survivor: survivor.last)
        return next((survivor.voters for survivor in reversed(by_age) if survivor.voters), [])

    @property
    def absent(self) -> list[str]:
        """The ids of the members whose folder was not compared."""
        return sorted(set(self.voters) - {survivor.id for survivor in self.survivors})

    @property
    def has_all(self) -> bool:
        """Whether every acknowledged write is in the log that goes furthest."""
        whole = {survivor.id for survivor in self.survivors if not survivor.flaws}
        return 2 * len(whole.intersection(self.voters)) > len(self.voters) and not self.furthest.flaws

    @property
    def verdict(self) -> str:
        """What may be missing, in words for an operator."""
        found = {survivor.id for survivor in self.survivors}.intersection(self.voters)
        compared = f"the folders of {len(found)} of {len(self.voters)} members were compared"
        if self.has_all:
            return (
                f"Every acknowledged write is there: {compared}, and they are whole. This holds for folders "
                "as their replicas left them, not for earlier copies."
            )
        absent = " or ".join(name_of(identifier) for identifier in self.absent)
        advice = f" If you have the folder of {absent}, add it." if absent else ""
        last = self.furthest.last[1]
        lost = f"Those behind entry {last} are lost, if there were any."
        return f"Writes may be missing: {compared}. {lost}{advice}"


@contextmanager
def compared(paths: Sequence[str]) -> Iterator[Comparison]:
    """Compare data folders, and keep their replicas from starting while the block runs.

    Raises:
        BackupError: one cannot be read, is in use, or belongs to another cluster.
    """
    if len({os.path.realpath(path) for path in paths}) < len(paths):
        raise BackupError("a data folder was given twice: name each one once")
    with ExitStack() as held:
        try:
            survivors = tuple(held.enter_context(surviving_folder(ReadOnlyDisk(), path)) for path in paths)
        except FatalError as error:
            raise BackupError(str(error)) from None
        _refuse_strangers(survivors)
        # A state that is known to be wrong is the last resort, however far it goes.
        furthest = max(survivors, key=lambda survivor: (not survivor.differs, survivor.last))
        if not furthest.last[0]:  # also the journal of a replica that has never taken part
            raise BackupError(f"there is no data in {', '.join(paths)}")
        yield Comparison(survivors, furthest)


def _refuse_strangers(survivors: tuple[OfflineReplica, ...]) -> None:
    """Refuse folders that have no member in common, or know one by different identities."""
    known = {
        survivor.path: survivor.owner.members or {survivor.owner.name: survivor.owner.identity}
        for survivor in survivors
        if survivor.owner is not None
    }
    for (path, members), (other_path, others) in combinations(known.items(), 2):
        common = members.keys() & others.keys()
        if not common or any(members[name] != others[name] for name in common):
            raise BackupError(
                f"{path} and {other_path} belong to different clusters: compare folders of one cluster only"
            )


def recover(
    survivor: OfflineReplica,
    data_dir: str,
    name: str,
    *,
    without_tokens: bool = False,
    without_schedules: bool = False,
    now_ms: int | None = None,
) -> NewCluster:
    """Begin a new cluster with the state of an old replica: its snapshot, and all entries behind it.

    The last entries may not have been acknowledged; they take effect now.

    Args:
        data_dir: a folder that is new, or has no data of a replica. It gets the owner of the old one.
        now_ms: the wall clock, for tests.

    Raises:
        BackupError: another release wrote the data, the clock is wrong, or the new folder cannot be used.
        ValueError: the name is empty or too long.
    """
    machine = Machine(KINDS)
    try:
        if survivor.snapshots.latest is not None:
            machine.restore(survivor.snapshots.read())
        for _, payload in survivor.payloads():
            machine.apply_entry(payload)
    except (ValueError, MachineError, FatalError) as error:
        raise BackupError(
            f"{survivor.path} cannot be read: {error}; use the release that the old replicas ran"
        ) from None
    term, index = survivor.last
    now_ms = wall_clock_ms() if now_ms is None else now_ms
    made = begin_cluster(
        machine,
        (index, term),
        data_dir,
        name,
        now_ms,
        older=survivor.cluster,
        without_tokens=without_tokens,
        without_schedules=without_schedules,
    )
    give_to_owner_of(survivor.path, data_dir)
    return made
