"""Compares two stopped replicas' logs, to tell a forked history from a deposed leader's tail. No I/O.

Invariants:
  1. A conflict is reported only if the files prove it. The commit index is volatile, so only a lower bound is
     known, and entries that either log has compacted cannot be compared.
"""

from collections.abc import Sequence

from raftcoord.backup.offline_reader import OfflineReplica
from raftcoord.storage.journal.memory_log import COMMAND, NO_OP, Entry, proven_commit_index


def find_conflicts(chosen: OfflineReplica, replicas: Sequence[OfflineReplica]) -> list[OfflineReplica]:
    """Return the replicas whose history has forked from the chosen log."""
    others, ours = [each for each in replicas if each is not chosen], _entries_by_index(chosen)
    # A log whose last entry is in the chosen log is a prefix of it, and may have what that has compacted.
    prefixes = [each for each in others if _ends_in(ours, each) and not _has_conflict(chosen, each)]
    longest = min((chosen, *prefixes), key=lambda each: min(_entries_by_index(each)))
    logs = [chosen] if longest is chosen else [chosen, longest]
    return [each for each in others if any(_has_conflict(log, each) for log in logs)]


def is_comparable(chosen: OfflineReplica, other: OfflineReplica) -> bool:
    """Whether the chosen log has the last entry of `other`, or reaches back to its committed entries."""
    ours = _entries_by_index(chosen)
    return _ends_in(ours, other) or min(ours) <= _proven_commit_index(other)


def _ends_in(entries: dict[int, Entry], replica: OfflineReplica) -> bool:
    term, index = replica.last
    return index in entries and entries[index][2] == term


def _has_conflict(chosen: OfflineReplica, other: OfflineReplica) -> bool:
    """Whether `other` has a committed entry that `chosen` lacks, or a different entry of the same term."""
    ours, theirs, commit = _entries_by_index(chosen), _entries_by_index(other), _proven_commit_index(other)
    if not (chosen.has_data and other.has_data):
        return False
    # A replica whose state has diverged is passed over even if its log merely continues the chosen log.
    if commit > chosen.last[1] and chosen.last > other.last:
        return True
    for index in ours.keys() & theirs.keys() - {1}:  # each replica writes its own entry 1
        (our_command, _, our_term), (command, _, term) = ours[index], theirs[index]
        if term != our_term and index <= commit:
            return True
        # Releases before 0.12.0 reuse terms after a rollback. A no-op may be a snapshot's stub.
        if term == our_term and command != our_command and NO_OP not in (command, our_command):
            return True
    first = min(ours)
    return 1 < commit < first and ours[first][2] < theirs[commit][2]  # terms never decrease within a log


def count_dropped_commands(chosen: OfflineReplica, other: OfflineReplica) -> int:
    """Return how many of the commands in `other` are known to be absent from `chosen`."""
    ours, last = _entries_by_index(chosen), chosen.last[1]
    return sum(
        index > last or (index in ours and ours[index][2] != term)
        for command, index, term in other.entries
        if command[:1] == COMMAND
    )


def _proven_commit_index(replica: OfflineReplica) -> int:
    """Return the last readable entry that the directory proves to be committed, or 0."""
    recorded = 0 if replica.owner is None else replica.owner.commit_index
    return min(max(replica.snapshot_index, recorded, proven_commit_index(replica.entries)), replica.last[1])


def _entries_by_index(replica: OfflineReplica) -> dict[int, Entry]:
    """Return the log, including the entries that provably lead up to its snapshot."""
    term, index = replica.snapshot_position
    entries = {index: (NO_OP, index, term)}
    for run in replica.runs:
        position = index - run[0][1]
        if 0 <= position < len(run) and run[position][2] == term:
            entries.update((entry[1], entry) for entry in run[: position + 1])
    entries.update((entry[1], entry) for entry in replica.entries)
    return entries
