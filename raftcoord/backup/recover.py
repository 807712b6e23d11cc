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
from raftcoord.backup.offline_reader import OfflineReplica, open_offline_replica
from raftcoord.backup.restore import NewCluster, bootstrap_from_state, copy_ownership
from raftcoord.machine import Machine, MachineError
from raftcoord.members.membership import name_of
from raftcoord.objects.kinds import KINDS
from raftcoord.runtime import ReadOnlyDisk
from raftcoord.runtime.clock import wall_clock_ms
from raftcoord.storage.errors import FatalError


@dataclass(frozen=True, slots=True)
class LogComparison:
    """The folders that are left, and which of them goes furthest."""

    replicas: tuple[OfflineReplica, ...]
    most_up_to_date: OfflineReplica

    @property
    def voters(self) -> list[str]:
        """The ids of the members of the old cluster, by the newest log that knows them."""
        by_age = sorted(self.replicas, key=lambda replica: replica.last)
        return next((replica.voters for replica in reversed(by_age) if replica.voters), [])

    @property
    def absent(self) -> list[str]:
        """The ids of the members whose folder was not compared."""
        return sorted(set(self.voters) - {replica.id for replica in self.replicas})

    @property
    def has_all_acknowledged_writes(self) -> bool:
        """Whether every acknowledged write is in the log that goes furthest."""
        intact = {replica.id for replica in self.replicas if not replica.defects}
        return (
            2 * len(intact.intersection(self.voters)) > len(self.voters) and not self.most_up_to_date.defects
        )

    @property
    def verdict(self) -> str:
        """What may be missing, in words for an operator."""
        found = {replica.id for replica in self.replicas}.intersection(self.voters)
        compared = f"the folders of {len(found)} of {len(self.voters)} members were compared"
        if self.has_all_acknowledged_writes:
            return (
                f"Every acknowledged write is there: {compared}, and they are whole. This holds for folders "
                "as their replicas left them, not for earlier copies."
            )
        absent = " or ".join(name_of(identifier) for identifier in self.absent)
        advice = f" If you have the folder of {absent}, add it." if absent else ""
        last = self.most_up_to_date.last[1]
        lost = f"Those behind entry {last} are lost, if there were any."
        return f"Writes may be missing: {compared}. {lost}{advice}"


@contextmanager
def compare_data_directories(paths: Sequence[str]) -> Iterator[LogComparison]:
    """Compare data folders, and keep their replicas from starting while the block runs.

    Raises:
        BackupError: one cannot be read, is in use, or belongs to another cluster.
    """
    if len({os.path.realpath(path) for path in paths}) < len(paths):
        raise BackupError("a data folder was given twice: name each one once")
    with ExitStack() as stack:
        try:
            replicas = tuple(
                stack.enter_context(open_offline_replica(ReadOnlyDisk(), path)) for path in paths
            )
        except FatalError as error:
            raise BackupError(str(error)) from None
        _check_same_cluster(replicas)
        # A state that is known to be wrong is the last resort, however far it goes.
        most_up_to_date = max(replicas, key=lambda replica: (not replica.has_diverged, replica.last))
        if not most_up_to_date.last[0]:  # also the journal of a replica that has never taken part
            raise BackupError(f"there is no data in {', '.join(paths)}")
        yield LogComparison(replicas, most_up_to_date)


def _check_same_cluster(replicas: tuple[OfflineReplica, ...]) -> None:
    """Refuse folders that have no member in common, or know one by different identities."""
    known = {
        replica.path: replica.owner.members or {replica.owner.name: replica.owner.identity}
        for replica in replicas
        if replica.owner is not None
    }
    for (path, members), (other_path, others) in combinations(known.items(), 2):
        common = members.keys() & others.keys()
        if not common or any(members[name] != others[name] for name in common):
            raise BackupError(
                f"{path} and {other_path} belong to different clusters: compare folders of one cluster only"
            )


def recover(
    replica: OfflineReplica,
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
        if replica.snapshots.latest is not None:
            machine.restore(replica.snapshots.read())
        for _, payload in replica.payloads():
            machine.apply_entry(payload)
    except (ValueError, MachineError, FatalError) as error:
        raise BackupError(
            f"{replica.path} cannot be read: {error}; use the release that the old replicas ran"
        ) from None
    term, index = replica.last
    now_ms = wall_clock_ms() if now_ms is None else now_ms
    new_cluster = bootstrap_from_state(
        machine,
        (index, term),
        data_dir,
        name,
        now_ms,
        predecessor=replica.cluster,
        without_tokens=without_tokens,
        without_schedules=without_schedules,
    )
    copy_ownership(replica.path, data_dir)
    return new_cluster
