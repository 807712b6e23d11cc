"""One folder, one life: notices an older copy of a data folder, and a replica that runs twice.

A replica whose folder goes back in time has forgotten votes and entries that it acknowledged. So each start
has a random number, and the folder lists the numbers of all starts. Other replicas store the newest one that
they met. If the list lacks what another replica remembers, the folder is an older copy. No leader is needed
for that.

A counter would not do: an older copy that is started again and again overtakes it.

Invariants:
  1. The number of a start is durable in the folder before any other replica learns it.
  2. A replica stores the number of another one, durably, before it says so; and only if the other one holds
     the number that was stored before.
  3. A replica votes, acknowledges and campaigns only once a majority, itself included, has stored its number.
     Only a new folder needs nobody: at its first start, or while it knows no voters. Those that it does not
     reach learn the number from others (`peers/boot_id_relay.py`).

The leader notices one more case: a log that is shorter than what this replica acknowledged to it
(`replication.py`). What cannot be noticed: a copy that meets only replicas which never met a later start;
a copy of a running folder that is started while its original cannot be reached; and one that was made while
its replica was the only member, until a later member reaches it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any, Final

from raftcoord.runtime import Disk, Rng
from raftcoord.storage.data_directory import DataDirectory, DataDirectoryError, MetadataFileDamaged
from raftcoord.storage.errors import os_error_text
from raftcoord.storage.metadata_file import read_fields, write_fields

BOOT_IDS_MAX: Final = (
    2000  # the newest; older ones are kept only if another replica is known to remember them
)
REPLICAS_MAX: Final = 256
_BOOT_ID_BYTES: Final = 8


class BootHistory:
    """The starts of one replica, and the newest one of each other replica that it met.

    Raises:
        DataFolderError: the file cannot be read or written, or is damaged.

    Attributes:
        start: the number of this start.
        confirmed: the ids of those who have stored it.
        identity: that of the folder.
    """

    def __init__(self, disk: Disk, directory: DataDirectory, rng: Rng) -> None:
        self._disk, self._directory, self.identity = disk, directory, directory.identity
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
        return f"<BootHistory start={self.boot_id} of={len(self._boot_ids)} confirmed={sorted(self.confirmed_by)}>"

    # This replica.

    def contains_boot(self, remembered: Collection[str]) -> bool:
        """Whether this folder has lived through what another replica remembers of it."""
        if not remembered:
            return True
        identity, boot_id = remembered
        return identity != self.identity or boot_id in self._boot_ids or boot_id in self._known_by.values()

    @property
    def boot_ids(self) -> list[str]:
        """All that this folder has lived through and is known to hold; the last one is the present one."""
        return [*self._known_by.values(), *self._boot_ids]

    def record_confirmation(self, peer: str) -> None:
        """Another replica has stored the number of this start."""
        if self._confirm(peer):
            self.rewrite()

    def _confirm(self, peer: str) -> bool:
        """Return whether that is to be stored here."""
        self.confirmed_by.add(peer)
        if self._known_by.get(peer) == self.boot_id:
            return False
        self._known_by = _with_newest(self._known_by, peer, self.boot_id)
        return True

    @property
    def was_bootstrapped(self) -> bool:
        """Whether this folder knew its cluster before this start."""
        return self._was_bootstrapped

    def can_activate(self, own_id: str, voters: Collection[str]) -> bool:
        """Whether a majority knows of this start (invariant 3)."""
        known = self.confirmed_by.union([own_id]).intersection(voters)
        # A folder that has only started so far may be a copy from before its replica first took part.
        may_be_old = self._was_bootstrapped or (self._has_booted_before and bool(voters))
        return not may_be_old or 2 * len(known) > len(voters)

    # Others.

    def last_boot_of(self, peer: str) -> list[str]:
        """Return identity and newest start of a replica; nothing if it was never met."""
        return self._peer_boots.get(peer, [])

    def record_peer_boot(self, peer: str, identity: str, boot_id: str, *, has_stored: bool = False) -> None:
        """Store the newest start of a replica that holds the one before.

        Args:
            has_stored: it has stored the number of this start already. Both go into one write.
        """
        has_changed = has_stored and self._confirm(peer)
        if self._peer_boots.get(peer) != [identity, boot_id]:
            self._peer_boots = _with_newest(self._peer_boots, peer, [identity, boot_id])
            has_changed = True
        if has_changed:
            self.rewrite()

    # The file.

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
        """See `MetadataFile`."""
        fields = {"known_by": self._known_by, "met": self._peer_boots, "starts": self._boot_ids}
        try:
            write_fields(self._disk, self.file_path, fields)
        except OSError as error:
            raise self._unusable(os_error_text(error)) from error

    def _unusable(self, reason: str) -> DataDirectoryError:
        return DataDirectoryError(f"data folder {self._directory.path}: {self.file_path}: {reason}")


def _with_newest(table: dict[str, Any], key: str, value: Any) -> dict[str, Any]:
    """Return the table with a value at its end, and without the oldest ones if there are too many."""
    rest = {other: kept for other, kept in table.items() if other != key}
    rest[key] = value
    return dict(list(rest.items())[-REPLICAS_MAX:])
