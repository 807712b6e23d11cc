"""Tracks the latest and the committed configuration in this replica's log (thesis, 4.1).

Invariants:
  1. The last membership entry takes effect as soon as it is in the log, committed or not. If a later leader
     truncates it, the previous one applies again.
  2. With no membership entry after the latest snapshot, the snapshot's configuration applies. With no
     snapshot, the initial members apply.
  3. A replica is told of its removal only once the removal is committed. Until then it may still be needed.
"""

from contextlib import suppress
from functools import lru_cache

from raftcoord.members.membership import Membership, initial_membership
from raftcoord.runtime import Disk
from raftcoord.storage.data_directory import read_owner
from raftcoord.storage.errors import FatalError
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.memory_log import MEMBERS
from raftcoord.storage.journal.salvage import JournalRuns
from raftcoord.storage.repair import DAMAGED_DIRECTORY
from raftcoord.storage.snapshot.store import SnapshotStore


def encode_membership_entry(membership: Membership) -> bytes:
    """Return the command of the log entry for a configuration."""
    return bytes([MEMBERS]) + membership.encode()


class MembershipLog:
    """The configuration at each log index from the latest snapshot on.

    Args:
        snapshot: the latest snapshot's index and encoded configuration, which may be empty; None if there is
            no snapshot.

    Attributes:
        newest: the last configuration in the log, as of the last `refresh`.
        index: the log index of `newest`; 0 if it comes from the snapshot or from bootstrap.
        latest: the configuration that the replica acts on: `newest` as of the last `publish_latest`.
        removed: the identities whose removal was committed at the last `publish_removed` (invariant 3).
    """

    def __init__(
        self, journal: Journal, initial_members: Membership, snapshot: tuple[int, bytes] | None
    ) -> None:
        self._journal = journal
        index, stored = snapshot or (0, b"")
        self._base_index, self._base = index, decode_membership(stored) if stored else initial_members
        self._is_initial = not stored
        self._last_seen_entry: tuple[int, int] | None = None
        self.index = 0
        self.newest = self._base
        self.latest = initial_members
        self.removed: frozenset[str] = frozenset()
        self.refresh()

    def __repr__(self) -> str:
        return f"<MembershipLog index={self.index} voters={self.newest.voters}>"

    @property
    def committed(self) -> Membership:
        """The configuration at the commit index. Only an approval in it lets an empty replica join."""
        return self.at(self._journal.commit_index)

    def publish_latest(self) -> None:
        """Update `latest`. The caller must reconfigure elections and replication in the same step."""
        self.latest = self.newest

    def publish_removed(self) -> None:
        """Update `removed`. The caller must notify connected replicas that were removed."""
        self.removed = frozenset(former.identity for former in self.committed.removed)

    def at(self, index: int) -> Membership:
        """Return the configuration as of `index`, which must not be below the latest snapshot's index."""
        entry = self._entry_at(index)
        return self._base if entry is None else self._decode_entry(entry)

    def encoded_at(self, index: int) -> bytes:
        """Return the encoded configuration for a snapshot at `index`; empty while the initial members apply.

        A snapshot can predate bootstrap, when the initial members are not known yet.
        """
        return b"" if self._is_initial and self._entry_at(index) is None else self.at(index).encode()

    def _entry_at(self, index: int) -> int | None:
        for entry, _ in reversed(self._journal.membership_entries):
            if entry <= self._base_index:
                break
            if entry <= index:
                return entry
        return None

    def _decode_entry(self, index: int) -> Membership:
        command: bytes = self._journal[index - self._journal.first_index][0]
        return decode_membership(command[1:])

    def refresh(self) -> bool:
        """Update `newest` after an append or a truncation, and return whether it changed."""
        entries = self._journal.membership_entries
        seen = entries[-1] if entries else None
        # Compare index and term: a new leader may have put a different configuration at the same index.
        if seen == self._last_seen_entry:
            return False
        self._last_seen_entry = seen
        return self._recompute()

    def _recompute(self) -> bool:
        before = self.newest
        self.index = self._entry_at(self._journal.last_index) or 0
        self.newest = self._decode_entry(self.index) if self.index else self._base
        return self.newest != before

    def set_initial_members(self, initial_members: Membership) -> None:
        """Set the initial members once bootstrap has determined them."""
        if self._is_initial:
            self._base = initial_members
            self._recompute()

    def on_snapshot_written(self, index: int) -> None:
        """Keep the configuration as of `index`, whose entry may now be compacted away."""
        self._is_initial = self._is_initial and self._entry_at(index) is None
        self._base_index, self._base = index, self.at(index)

    def on_snapshot_installed(self, index: int, stored: bytes) -> None:
        """Adopt the configuration of a snapshot from the leader that has replaced the log."""
        if stored:
            self._base, self._is_initial = decode_membership(stored), False
        self._base_index = index
        self._recompute()


@lru_cache(maxsize=16)
def decode_membership(data: bytes) -> Membership:
    """Parse an encoded configuration. Raises FatalError if it is unreadable, as when a newer release wrote
    it.
    """
    try:
        return Membership.decode(data)
    except ValueError as error:
        raise FatalError(
            f"the log has a membership entry that this release cannot read ({error}); install the "
            "release that the other replicas run"
        ) from None


def salvage_membership(disk: Disk, path: str) -> Membership | None:
    """Return the latest readable configuration in a corrupt data directory, even from beyond the corruption.

    The damage may hide a later configuration. Returns None if there is none, not even the initial members.

    Raises:
        OSError: the disk failed.
    """
    found = [_salvage_entry(disk, f"{path}/journal", f"{path}/snapshots")]
    # After a log repair, only the archive has the configuration until the replica has caught up.
    if disk.exists(archive := f"{path}/{DAMAGED_DIRECTORY}"):
        found.append(_salvage_entry(disk, archive, archive))
    _, _, members = max(found)
    if members:
        return decode_membership(members)
    with suppress(FileNotFoundError, ValueError):
        return initial_membership(read_owner(disk, path).members or {})
    return None


def _salvage_entry(disk: Disk, journal: str, snapshots: str) -> tuple[int, int, bytes]:
    """Return the term, index and encoding of the latest readable configuration; empty if there is none."""
    runs = JournalRuns(disk, journal)
    runs.read()
    term, index, command = runs.last_membership
    header = SnapshotStore.newest_header(disk=disk, directory=snapshots)
    if header is not None and header.index > index:
        return header.term, header.index, header.members
    return term, index, command[1:]
