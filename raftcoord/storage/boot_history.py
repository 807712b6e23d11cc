"""Rollback detection: finds a data directory that was restored from an old copy, or that runs twice.

Raft assumes that a replica never forgets a vote or an acknowledged entry. A restored VM image breaks that
assumption, and all its checksums are valid. So each boot appends a random boot id to the file `starts`, and
each peer stores the latest boot id that it saw. If a peer remembers a boot id that the file lacks, the
directory was rolled back. The check needs no leader.

A boot counter would not work: an old copy that is restarted often enough overtakes it.

Invariants:
  1. A boot id is durable in the data directory before any peer learns it.
  2. A replica stores a peer's boot id durably before confirming it, and only if the peer's history contains
     the boot id that was stored before.
  3. A replica votes, acknowledges and campaigns only after a quorum, including itself, has stored its boot
     id. A new data directory is exempt on its first boot, and while it knows no voters. Peers that the
     replica cannot reach learn the boot id from other peers (`peers/boot_id_relay.py`).

The leader detects one more case: a log that is shorter than what the follower acknowledged to it
(`raft/replication.py`).

These cases cannot be detected:
  - a copy that meets only peers that never saw a later boot;
  - a copy of a running replica's directory that is started while the original is unreachable;
  - a copy made while the replica was the only member, until a later member reaches it.
"""

from collections.abc import Collection
from typing import Any, Final

from raftcoord.runtime import Disk, Rng
from raftcoord.storage.data_directory import DataDirectory, DataDirectoryError, MetadataFileDamaged
from raftcoord.storage.errors import os_error_text
from raftcoord.storage.metadata_file import read_fields, write_fields

BOOT_IDS_MAX: Final = 2000  # older ids are kept only while a peer is known to remember them
REPLICAS_MAX: Final = 256
_BOOT_ID_BYTES: Final = 8


class BootHistory:
    """This replica's boot ids, and the latest boot id seen from each peer.

    Creating the object draws a new boot id and stores it durably (invariant 1).

    Raises:
        DataDirectoryError: the file is corrupt, or cannot be read or written.

    Attributes:
        boot_id: the random id of the current boot.
        confirmed_by: the ids of the peers that have stored `boot_id`.
        identity: the data directory's identity.
    """

    def __init__(self, disk: Disk, directory: DataDirectory, rng: Rng) -> None:
        self._disk = disk
        self._directory = directory
        self.identity = directory.identity
        self.file_path = f"{directory.path}/starts"
        self._was_bootstrapped = directory.members is not None
        self.boot_id = rng.token(_BOOT_ID_BYTES).hex()
        self.confirmed_by: set[str] = set()
        stored = self._read()
        self._known_by: dict[str, str] = stored.get("known_by", {})
        self._peer_boots: dict[str, list[str]] = stored.get("met", {})
        self._has_booted_before = bool(stored.get("starts"))
        self._boot_ids: list[str] = [*stored.get("starts", []), self.boot_id][-BOOT_IDS_MAX:]
        self.rewrite()

    def __repr__(self) -> str:
        return (
            f"<BootHistory boot_id={self.boot_id} boots={len(self._boot_ids)} "
            f"confirmed_by={sorted(self.confirmed_by)}>"
        )

    # Own boots.

    def contains_boot(self, remembered: Collection[str]) -> bool:
        """Whether the (identity, boot id) that a peer remembers is consistent with this history.

        False means that the directory was rolled back. No record, or a record of another identity, is
        consistent.
        """
        if not remembered:
            return True
        identity, boot_id = remembered
        return identity != self.identity or boot_id in self._boot_ids or boot_id in self._known_by.values()

    @property
    def boot_ids(self) -> list[str]:
        """All boot ids that this directory remembers. The current boot is last."""
        return [*self._known_by.values(), *self._boot_ids]

    def record_confirmation(self, peer: str) -> None:
        """Record that `peer` has stored the current boot id."""
        if self._confirm(peer):
            self.rewrite()

    def _confirm(self, peer: str) -> bool:
        """Record a confirmation in memory, and return whether the file needs rewriting."""
        self.confirmed_by.add(peer)
        if self._known_by.get(peer) == self.boot_id:
            return False
        self._known_by = _with_newest(self._known_by, peer, self.boot_id)
        return True

    @property
    def was_bootstrapped(self) -> bool:
        """Whether this directory already belonged to a cluster before the current boot."""
        return self._was_bootstrapped

    def can_activate(self, own_id: str, voters: Collection[str]) -> bool:
        """Whether the replica may vote, acknowledge and campaign (invariant 3).

        Any two quorums intersect. So a copy from before this boot cannot gather its own quorum without
        meeting a voter that remembers this boot.
        """
        known = self.confirmed_by.union([own_id]).intersection(voters)
        # A directory that has booted but never bootstrapped may be a copy from just before the replica first
        # voted, so it needs a quorum too.
        may_be_old = self._was_bootstrapped or (self._has_booted_before and bool(voters))
        return not may_be_old or 2 * len(known) > len(voters)

    # Boots of peers.

    def last_boot_of(self, peer: str) -> list[str]:
        """Return a peer's [identity, latest boot id], or an empty list if it was never seen."""
        return self._peer_boots.get(peer, [])

    def record_peer_boot(self, peer: str, identity: str, boot_id: str, *, has_stored: bool = False) -> None:
        """Durably store a peer's boot id. The caller has checked the peer's history (invariant 2).

        Args:
            has_stored: the peer has also confirmed this replica's boot id. Both facts go into one write.
        """
        has_changed = has_stored and self._confirm(peer)
        if self._peer_boots.get(peer) != [identity, boot_id]:
            self._peer_boots = _with_newest(self._peer_boots, peer, [identity, boot_id])
            has_changed = True
        if has_changed:
            self.rewrite()

    # Persistence.

    def _read(self) -> dict[str, Any]:
        try:
            if not self._disk.exists(self.file_path):
                return {}
            stored: dict[str, Any] = read_fields(self._disk, self.file_path)
        except OSError as error:
            raise self._unusable(os_error_text(error)) from error
        except ValueError as error:
            raise MetadataFileDamaged(self._directory.path, self.file_path, error) from error
        return stored

    def rewrite(self) -> None:
        """Durably write the history to its file."""
        fields = {"known_by": self._known_by, "met": self._peer_boots, "starts": self._boot_ids}
        try:
            write_fields(self._disk, self.file_path, fields)
        except OSError as error:
            raise self._unusable(os_error_text(error)) from error
        if self._peer_boots:
            self._directory.record_peers_met()

    def _unusable(self, reason: str) -> DataDirectoryError:
        return DataDirectoryError(f"data directory {self._directory.path}: {self.file_path}: {reason}")


def read_peers_met(disk: Disk, data_dir: str) -> frozenset[str] | None:
    """Return the ids of the replicas whose boot ids a directory has stored, or None if that is unreadable."""
    try:
        return frozenset(read_fields(disk, f"{data_dir}/starts").get("met", ()))
    except OSError, ValueError:
        return None


def _with_newest(table: dict[str, Any], key: str, value: Any) -> dict[str, Any]:
    """Return a copy of `table` with `key` as its newest item, evicting the oldest beyond `REPLICAS_MAX`."""
    rest = {other: kept for other, kept in table.items() if other != key}
    rest[key] = value
    return dict(list(rest.items())[-REPLICAS_MAX:])
