"""What a replica promised to others before its disk was damaged (`repair.py`).

This is a file of its data folder for as long as the log does not reach as far again.
"""

from __future__ import annotations

import logging
from typing import Any, Final

from raftcoord.runtime import Disk
from raftcoord.storage.data_directory import MetadataFileDamaged
from raftcoord.storage.errors import DurableMark, FatalError, os_error_text
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.metadata_file import read_fields, write_fields

_UNKNOWN_VOTE: Final = ""  # whom a replica may have voted for, if that is not known

logger = logging.getLogger(__name__)


class VoteFloor:
    """How far this replica had reached when it was damaged; nothing if it was not, or has caught up.

    Raises:
        FatalError: the file is damaged, or the disk failed.

    Attributes:
        is_moving: files are being set aside; cut short, that is repeated at the next start.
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
        return f"<VoteFloor {self.durable_mark} is_moving={self.is_repairing}>"

    @property
    def last_entry(self) -> tuple[int, int]:
        """(term, index) that the log of a candidate must reach to get this replica's vote."""
        return (
            (0, 0)
            if self.durable_mark is None
            else (self.durable_mark.last_term, self.durable_mark.last_index)
        )

    def rewrite(self) -> None:
        """See `MetadataFile`. A promise that was kept meanwhile stays away."""
        if self.durable_mark is not None:
            self._store(is_repairing=self.is_repairing)

    def raise_to(self, durable_mark: DurableMark) -> None:
        """Store a promise, before files are set aside. An earlier one stays in force. Raises OSError."""
        term = max(durable_mark.term, 0 if self.durable_mark is None else self.durable_mark.term)
        self.durable_mark = DurableMark(
            term, *max(self.last_entry, (durable_mark.last_term, durable_mark.last_index))
        )
        self._store(is_repairing=True)

    def finish_repair(self, journal: Journal) -> None:
        """The folder is whole again: its replica gives no second vote in a term in which it may have voted.

        Raises:
            FatalError: the disk failed.
        """
        if self.durable_mark is None or not self.is_repairing:
            return
        if journal.term <= self.durable_mark.term:
            journal.set_hard_state(self.durable_mark.term, _UNKNOWN_VOTE)
            journal.sync()
        try:
            self._store(is_repairing=False)
        except OSError as error:
            raise FatalError(f"{self.file_path}: {os_error_text(error)}") from error

    def clear_if_caught_up(self, last: tuple[int, int]) -> None:
        """The log is durable up to (term, index): the promise is kept once that is as far. Raises OSError."""
        if self.durable_mark is not None and last >= self.last_entry:
            self._disk.remove(self.file_path)  # if that is not durable, the promise is kept once more
            self.durable_mark = None
            logger.warning("caught_up_after_damage last_index=%d", last[1])

    def _store(self, *, is_repairing: bool) -> None:
        self.is_repairing = is_repairing
        write_fields(self._disk, self.file_path, {"reached": self.durable_mark, "is_moving": is_repairing})
