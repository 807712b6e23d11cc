"""The vote floor: keeps elections safe while a replica catches up after log repair (`repair.py`).

The election restriction (Raft, 5.4.1) assumes that a voter still has every entry that it acknowledged.
Suppose r1 and r2 commit entry 9, and r2 loses it to corruption. Going by its truncated log, r2 would elect
r3, whose log ends at 8, and entry 9 would be lost. So r2 compares candidates with the old end of its log.

The floor is stored in the file `promise` until the log has reached it again.
"""

import contextlib
import logging
from typing import Any

from raftcoord.runtime import Disk
from raftcoord.storage.data_directory import MetadataFileDamaged
from raftcoord.storage.errors import DurableMark, FatalError, os_error_text
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.metadata_file import read_fields, write_fields

logger = logging.getLogger(__name__)


class VoteFloor:
    """The durable mark that this replica had before its log was repaired.

    Raises:
        FatalError: the file is corrupt, or the disk failed.

    Attributes:
        durable_mark: the floor (`reached` on disk), or None if there was no repair or the log has caught up.
        is_repairing: a release before 0.5.0 began a repair and did not finish it (`is_moving` on disk).
    """

    def __init__(self, disk: Disk, data_dir: str) -> None:
        self._disk, self.file_path = disk, f"{data_dir}/promise"
        self.durable_mark: DurableMark | None = None
        self.is_repairing = False
        try:
            if disk.exists(self.file_path):
                fields: Any = read_fields(disk, self.file_path)
                self.durable_mark, self.is_repairing = DurableMark(*fields["reached"]), fields["is_moving"]
        except OSError as error:
            raise FatalError(f"{self.file_path}: {os_error_text(error)}") from error
        except ValueError as error:
            raise MetadataFileDamaged(data_dir, self.file_path, error) from error

    def __repr__(self) -> str:
        return f"<VoteFloor {self.durable_mark} is_repairing={self.is_repairing}>"

    @property
    def last_entry(self) -> tuple[int, int]:
        """The (term, index) that a candidate's log must reach to get this replica's vote."""
        return (0, 0) if self.durable_mark is None else self.durable_mark.last_entry

    def rewrite(self) -> None:
        """Write the file from memory, unless there is no floor. Raises OSError."""
        if self.durable_mark is not None:
            fields = {"reached": self.durable_mark, "is_moving": self.is_repairing}
            write_fields(self._disk, self.file_path, fields)

    def raise_to(self, durable_mark: DurableMark) -> DurableMark:
        """Durably raise the floor, and return it. Raises OSError.

        The floor never drops: a log that is corrupted again while it catches up is still bound by the earlier
        floor.
        """
        term = max(durable_mark.term, 0 if self.durable_mark is None else self.durable_mark.term)
        self.durable_mark = DurableMark(term, *max(self.last_entry, durable_mark.last_entry))
        self.rewrite()
        return self.durable_mark

    def clear_if_caught_up(self, journal: Journal) -> None:
        """Remove the floor if the journal, which must be synced, has reached it. Raises OSError."""
        if self.durable_mark is not None and (journal.last_term, journal.last_index) >= self.last_entry:
            with contextlib.suppress(FileNotFoundError):
                self._disk.remove(self.file_path)  # no fsync: a file that reappears is cleared again
            self.durable_mark, journal.floor = None, (0, 0)
            logger.warning("caught_up_after_damage last_index=%d", journal.last_index)
