"""Disaster recovery after quorum loss: bootstraps a new cluster from the most up-to-date surviving log.

Use this only if a majority of the data directories is lost. If a majority survives, restarting those replicas
loses nothing. The counterpart in etcd is `--force-new-cluster`.

Invariants:
  1. The surviving directories are never modified, and their replicas cannot start meanwhile.
  2. The result says what may be missing. The most up-to-date log is certain to hold every acknowledged write
     only if a majority of the directories was compared, and these are free of defects.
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
    """The surviving data directories, and the one with the most up-to-date log."""

    replicas: tuple[OfflineReplica, ...]
    most_up_to_date: OfflineReplica

    @property
    def voters(self) -> list[str]:
        """The ids of the old cluster's voters, from the most recent log that has them."""
        by_age = sorted(self.replicas, key=lambda replica: replica.last)
        return next((replica.voters for replica in reversed(by_age) if replica.voters), [])

    @property
    def absent(self) -> list[str]:
        """The ids of the voters whose data directory was not given."""
        return sorted(set(self.voters) - {replica.id for replica in self.replicas})

    @property
    def has_all_acknowledged_writes(self) -> bool:
        """Whether the most up-to-date log is certain to hold every acknowledged write.

        An intact majority intersects every commit quorum, so its most up-to-date log has all committed
        entries (Raft, 5.4.1).
        """
        intact = {replica.id for replica in self.replicas if not replica.defects}
        return (
            2 * len(intact.intersection(self.voters)) > len(self.voters) and not self.most_up_to_date.defects
        )

    @property
    def verdict(self) -> str:
        """A statement for the operator about which writes may be lost."""
        found = {replica.id for replica in self.replicas}.intersection(self.voters)
        compared = f"the data directories of {len(found)} of {len(self.voters)} members were compared"
        if self.has_all_acknowledged_writes:
            return (
                f"No acknowledged write was lost: {compared}, and they are intact. This holds only "
                "for directories as their replicas left them, not for earlier copies."
            )
        absent = " or ".join(name_of(identifier) for identifier in self.absent)
        advice = f" If you have the data directory of {absent}, add it." if absent else ""
        last = self.most_up_to_date.last[1]
        lost = f"Any writes after entry {last} are lost."
        return f"Writes may be missing: {compared}. {lost}{advice}"


@contextmanager
def compare_data_directories(paths: Sequence[str]) -> Iterator[LogComparison]:
    """Compare the logs in these data directories, and keep them locked for the duration of the block.

    Raises:
        BackupError: a directory is unreadable or in use, or belongs to another cluster.
    """
    if len({os.path.realpath(path) for path in paths}) < len(paths):
        raise BackupError("the same data directory was given twice: list each one once")
    with ExitStack() as stack:
        try:
            replicas = tuple(
                stack.enter_context(open_offline_replica(ReadOnlyDisk(), path)) for path in paths
            )
        except FatalError as error:
            raise BackupError(str(error)) from None
        _check_same_cluster(replicas)
        # A diverged replica is the last resort, however long its log is.
        most_up_to_date = max(replicas, key=lambda replica: (not replica.has_diverged, replica.last))
        if not most_up_to_date.has_data:
            raise BackupError(f"there is no data in {', '.join(paths)}")
        yield LogComparison(replicas, most_up_to_date)


def _check_same_cluster(replicas: tuple[OfflineReplica, ...]) -> None:
    """Raise BackupError if two directories share no initial member, or disagree about an identity."""
    known = {
        replica.path: replica.owner.members or {replica.owner.name: replica.owner.identity}
        for replica in replicas
        if replica.owner is not None
    }
    for (path, members), (other_path, others) in combinations(known.items(), 2):
        common = members.keys() & others.keys()
        if not common or any(members[name] != others[name] for name in common):
            raise BackupError(
                f"{path} and {other_path} belong to different clusters: pass only data directories "
                "of one cluster"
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
    """Bootstrap a new cluster from an old replica's snapshot and all log entries after it.

    The last entries may never have been committed. They take effect too.

    Args:
        data_dir: a new directory, or one without replica data. It gets the old directory's file owner.
        now_ms: overrides the wall clock, for tests.

    Raises:
        BackupError: another release wrote the data, the clock is wrong, or `data_dir` cannot be used.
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
            f"cannot read {replica.path}: {error}; use the release that the old replicas ran"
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
