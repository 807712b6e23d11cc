"""What a replica promised to others before its disk was damaged (`repair.py`).

This is a file of its data folder for as long as the log does not reach as far again.
"""

from __future__ import annotations

import logging
from typing import Any, Final

from raftcoord.runtime import Disk
from raftcoord.storage.data_directory import SmallFileDamaged
from raftcoord.storage.errors import DurableMark, FatalError, os_error_text
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.metadata_file import read_fields, write_fields

_NOBODY: Final = ""  # whom a replica may have voted for, if that is not known

logger = logging.getLogger(__name__)


class VoteFloor:
    """How far this replica had reached when it was damaged; nothing if it was not, or has caught up.

    Raises:
        FatalError: the file is damaged, or the disk failed.

    Attributes:
        is_moving: files are being set aside; cut short, that is repeated at the next start.
    """

    def __init__(self, disk: Disk, folder: str) -> None:
        self._disk, self.file_path = disk, f"{folder}/promise"
        self.reached: DurableMark | None = None
        self.is_moving = False
        try:
            if disk.exists(self.file_path):
                fields: Any = read_fields(disk, self.file_path)
                self.reached, self.is_moving = DurableMark(*fields["reached"]), fields["is_moving"]
        except OSError as error:
            raise FatalError(f"{self.file_path}: {os_error_text(error)}") from error
        except ValueError as error:
            raise SmallFileDamaged(folder, self.file_path, error) from error

    def __repr__(self) -> str:
        return f"<Promise {self.reached} is_moving={self.is_moving}>"

    @property
    def last(self) -> tuple[int, int]:
        """(term, index) that the log of a candidate must reach to get this replica's vote."""
        return (0, 0) if self.reached is None else (self.reached.last_term, self.reached.last_index)

    def write_anew(self) -> None:
        """See `SmallFile`. A promise that was kept meanwhile stays away."""
        if self.reached is not None:
            self._store(is_moving=self.is_moving)

    def make(self, reached: DurableMark) -> None:
        """Store a promise, before files are set aside. An earlier one stays in force. Raises OSError."""
        term = max(reached.term, 0 if self.reached is None else self.reached.term)
        self.reached = DurableMark(term, *max(self.last, (reached.last_term, reached.last_index)))
        self._store(is_moving=True)

    def resume(self, journal: Journal) -> None:
        """The folder is whole again: its replica gives no second vote in a term in which it may have voted.

        Raises:
            FatalError: the disk failed.
        """
        if self.reached is None or not self.is_moving:
            return
        if journal.term <= self.reached.term:
            journal.set_term(self.reached.term, _NOBODY)
            journal.sync()
        try:
            self._store(is_moving=False)
        except OSError as error:
            raise FatalError(f"{self.file_path}: {os_error_text(error)}") from error

    def note_synced(self, last: tuple[int, int]) -> None:
        """The log is durable up to (term, index): the promise is kept once that is as far. Raises OSError."""
        if self.reached is not None and last >= self.last:
            self._disk.remove(self.file_path)  # if that is not durable, the promise is kept once more
            self.reached = None
            logger.warning("caught_up_after_damage last_index=%d", last[1])

    def _store(self, *, is_moving: bool) -> None:
        self.is_moving = is_moving
        write_fields(self._disk, self.file_path, {"reached": self.reached, "is_moving": is_moving})
