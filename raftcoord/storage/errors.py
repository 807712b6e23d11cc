"""Fatal storage errors, with advice for the operator."""

import errno
from typing import ClassVar, NamedTuple

_ADVICE = {
    errno.ENOSPC: "free up space on this disk; a running replica then resumes automatically",
    errno.EDQUOT: "raise the disk quota; a running replica then resumes automatically",
    errno.EROFS: "the file system is read-only; check the disk, then restart the replica",
    errno.EACCES: "give the replica's user read and write permission on the data directory",
    errno.EPERM: "give the replica's user read and write permission on the data directory",
}
_ADVICE_DEFAULT = "check the disk, then restart the replica"
ADVICE_DAMAGED = "do not delete individual files, keep the data directory for analysis, and check the disk"


class ConsensusError(Exception):
    """Base class for errors of the Raft engine."""


class FatalError(ConsensusError):
    """The replica must stop: the disk failed, the log is corrupt, or the state machine raised.

    Attributes:
        is_final: restarting with the same data directory would fail in the same way.
    """

    is_final: ClassVar[bool] = False


class DurableMark(NamedTuple):
    """The current term and the last log entry as of a synced batch.

    It is an upper bound for what the replica may have acknowledged, or voted in, at that point. It is a
    value, unlike `SyncedMark`, the file that stores one.
    """

    term: int
    last_term: int
    last_index: int

    @property
    def last_entry(self) -> tuple[int, int]:
        """The (term, index) of the last entry. The larger value is the more up-to-date log (Raft, 5.4.1)."""
        return self.last_term, self.last_index


class DataDirectoryDamaged(FatalError):
    """Part of the data directory is corrupt or missing."""


class JournalDamaged(DataDirectoryDamaged):
    """Synced WAL data is corrupt or missing."""


class LogEndUnproven(JournalDamaged):
    """The WAL may have lost its tail: it contradicts the synced mark, or the mark is corrupt or missing."""


class JournalFailed(FatalError):
    """An I/O error occurred, or the journal is closed. Only previously synced data is durable."""


class NewerFormat(ValueError):
    """A file has valid checksums but an unknown format version. This is not corruption."""

    def __init__(self, found: int, known: int) -> None:
        super().__init__(
            f"format version {found} is not supported by this release, which writes version {known}"
        )


def newer_format(path: str, error: NewerFormat) -> FatalError:
    """Return the error for a replica that was downgraded and cannot read its own files."""
    return FatalError(f"{path}: {error}: run the release that last used this data directory, or a newer one")


def journal_damaged(
    path: str, what: str, *, offset: int | None = None, kind: type[JournalDamaged] = JournalDamaged
) -> JournalDamaged:
    """Return the error for corruption in a WAL file, at byte `offset` if that is known."""
    place = path if offset is None else f"{path} at byte {offset}"
    return kind(f"journal is corrupt: {place}: {what}; {ADVICE_DAMAGED}")


def journal_failed(operation: str, path: str, error: OSError) -> JournalFailed:
    """Return the error for a failed I/O operation on the WAL."""
    return JournalFailed(f"journal failed: {operation} {path}: {os_error_text(error)}")


def os_error_text(error: OSError) -> str:
    """Format an OSError as its message, its errno name and advice for the operator."""
    name = errno.errorcode.get(error.errno or 0, "unknown error")
    return f"{error.strerror or error} ({name}); {_ADVICE.get(error.errno or 0, _ADVICE_DEFAULT)}"
