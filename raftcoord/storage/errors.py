"""The errors that stop a replica, with advice for the operator."""

from __future__ import annotations

import errno
from typing import ClassVar, NamedTuple

_ADVICE = {
    errno.ENOSPC: "free space on this disk; a replica that runs goes on by itself then",
    errno.EDQUOT: "raise the quota of this disk; a replica that runs goes on by itself then",
    errno.EROFS: "the file system is read-only; check the disk, then start the replica again",
    errno.EACCES: "give the replica's user the right to read and write the data folder",
    errno.EPERM: "give the replica's user the right to read and write the data folder",
}
_ADVICE_DEFAULT = "check the disk, then start the replica again"
ADVICE_DAMAGED = "remove no single file, keep this folder for analysis, and check the disk"


class ConsensusError(Exception):
    """Base class of all errors of the engine."""


class FatalError(ConsensusError):
    """The replica must stop: a disk failed, the log is damaged, or the state machine raised.

    Attributes:
        is_final: another start with this data folder would end in the same way.
    """

    is_final: ClassVar[bool] = False


class DurableMark(NamedTuple):
    """What a replica has promised to others once a batch is synced: its term, and how long its log is."""

    term: int
    last_term: int
    last_index: int


class IntactPrefix(NamedTuple):
    """What is left of the log in a damaged folder.

    Attributes:
        number, offset: the file of the journal, and the place in it, where the part that is whole ends.
        reached: what the replica had reached with that part, or what a mark says that it had.
        is_end_lost: all that is there is whole, and the mark says that there was more.
        has_snapshots: whether they are whole.
    """

    number: int
    offset: int
    durable_mark: DurableMark | None
    is_tail_lost: bool = False
    has_intact_snapshots: bool = True


class DataDirectoryDamaged(FatalError):
    """A part of the data folder is damaged or missing.

    Attributes:
        left: what could be used if the rest was set aside; None if nothing.
    """

    intact_prefix: IntactPrefix | None = None


class JournalDamaged(DataDirectoryDamaged):
    """Durable data is damaged or missing."""


class JournalFailed(FatalError):
    """The disk failed, or the journal is closed. Only data that was synced before is durable."""


class NewerFormat(ValueError):
    """A file verifies, and has a format that this release does not know. That is no damage."""

    def __init__(self, found: int, known: int) -> None:
        super().__init__(f"format version {found} is not known to this release, which writes {known}")


def newer_format(path: str, error: NewerFormat) -> FatalError:
    """Return the error of a replica that was started with an older release than before."""
    return FatalError(f"{path}: {error}: use the release that used this folder last, or a newer one")


def journal_damaged(
    path: str, what: str, *, offset: int | None = None, intact_prefix: IntactPrefix | None = None
) -> JournalDamaged:
    """Return the error for damage in a file, at `offset` in bytes if that is known."""
    place = path if offset is None else f"{path} at byte {offset}"
    error = JournalDamaged(f"journal damaged: {place}: {what}; {ADVICE_DAMAGED}")
    error.intact_prefix = intact_prefix
    return error


def journal_failed(operation: str, path: str, error: OSError) -> JournalFailed:
    """Return the error for a failed disk."""
    return JournalFailed(f"journal failed: {operation} {path}: {os_error_text(error)}")


def os_error_text(error: OSError) -> str:
    """Return the name of an OSError, the text of the system, and advice."""
    name = errno.errorcode.get(error.errno or 0, "unknown error")
    return f"{error.strerror or error} ({name}); {_ADVICE.get(error.errno or 0, _ADVICE_DEFAULT)}"
