"""The durable log: entries, term and vote in one stream of batches, each synced before it counts.

This module does not know replication or snapshots.

Invariants:
  1. Changes are durable only after `sync` has returned: either all of them, or the replica stops.
  2. After any failure of the disk, every change is refused. A failed sync is never repeated, because
     the system may have dropped the pages and would report success.
  3. Nothing is rewritten in place. Truncation is a record; compaction removes whole files, and only once
     all that replaces them is synced. Files are removed oldest first, each durably, so no gap can appear.
  4. The log holds the entry at the snapshot's index (or begins right behind it) whenever there is a snapshot.

Threads: `prepare_segment` and `collect_garbage` may run in another thread, all else on the event loop.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from operator import attrgetter
from typing import Final, overload

from raftcoord.protocol.versions import STAMPED_SINCE
from raftcoord.runtime import Disk
from raftcoord.storage.errors import (
    DurableMark,
    IntactPrefix,
    JournalDamaged,
    JournalFailed,
    journal_damaged,
    journal_failed,
)
from raftcoord.storage.journal.batch_format import STAMPED
from raftcoord.storage.journal.files import JournalFiles
from raftcoord.storage.journal.memory_log import (
    CLEAR,
    ENTRY,
    MEMBERS,
    RECORD,
    TRUNCATE,
    Entry,
    MemoryLog,
    hard_state_record,
)
from raftcoord.storage.journal.recovery import RecoveredJournal, recover
from raftcoord.storage.journal.segment import (
    SALT_BYTES,
    SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN,
    create_segment,
)
from raftcoord.storage.journal.synced_mark import SyncedBatch
from raftcoord.storage.space_reserve import is_out_of_space

__all__ = ["BATCH_BYTES_MAX", "COMMAND_BYTES_MAX", "Journal", "JournalDamaged", "JournalFailed"]

BATCH_BYTES_MAX: Final = 128 * 1024 * 1024  # larger buffers are split into several batches
COMMAND_BYTES_MAX: Final = BATCH_BYTES_MAX - 4096
REWRITTEN_BYTES_MAX: Final = BATCH_BYTES_MAX // 2
STUB_COMMAND: Final = b"\x01"  # the library's no-op, in place of the last entry that a snapshot covers
_FREED_AT_ONCE: Final = 1000

logger = logging.getLogger(__name__)


class Journal:
    """The durable log of one replica; made by `open`.

    Attributes:
        pending: changes that wait for `sync`: heads and payloads of records in turn.
        commit_index, applied_index: up to where the entries are known to be committed, and are applied. Both
            are at the snapshot after a start, and then rise: nothing of them is stored.
    """

    def __init__(self, *, directory: str, files: JournalFiles, log: MemoryLog, commit: int) -> None:
        self._directory = directory
        self._files = files
        self._log = log
        self.commit_index = self.applied_index = commit
        self._hard_state_record = hard_state_record(
            log.term, log.vote
        )  # every file begins with the newest term and vote
        self._durable_mark = log.durable_mark  # with the last sync
        # Bounded by the input of one turn of the engine.
        self.pending: list[bytes] = []
        self._pending_first: int | None = None  # the lowest index whose entry is in `pending`
        self._compacted = False  # since files were last retired
        self._discarded: list[list[Entry]] = []
        self._failure: JournalFailed | None = None

    def __repr__(self) -> str:
        return f"<Journal {self._log!r} {self._files!r} pending={len(self.pending)} refusal={self._failure}>"

    @classmethod
    def open(
        cls,
        *,
        disk: Disk,
        directory: str,
        segment_bytes: int,
        snapshot: tuple[int, int] | None,
        salt: bytes = b"",
        must_exist: bool = False,
        was_repaired: bool = False,
        synced: SyncedBatch | None = None,
    ) -> Journal:
        """Recover the log from `directory`, or begin a new one, and align it to the snapshot.

        Args:
            snapshot: (index, term) of the newest durable snapshot.
            salt: random bytes (16) for new files, so that no value of a user can look like a batch.
            must_exist: this replica already had a journal; an empty folder means that it was lost.
            was_moved: its files were set aside on purpose; an empty folder is right.
            synced: how far it was synced at least.

        Raises:
            JournalDamaged: durable entries, term or vote are damaged or missing.
            JournalFailed: the disk failed.
            ValueError: `segment_bytes` is out of bounds, or the salt is too long.
        """
        if not SEGMENT_BYTES_MIN <= segment_bytes <= SEGMENT_BYTES_MAX:
            raise ValueError(f"segment_bytes={segment_bytes} not in {SEGMENT_BYTES_MIN}..{SEGMENT_BYTES_MAX}")
        if len(salt) > SALT_BYTES:
            raise ValueError(f"a salt of {len(salt)} bytes; at most {SALT_BYTES} are stored")
        recovered = recover(disk, directory, synced)
        if recovered is None:
            if (snapshot is not None or must_exist) and not was_repaired:
                raise journal_damaged(
                    directory, "the journal's files are missing, and with them term and vote"
                )
            recovered = _create_journal(disk, directory, segment_bytes, salt)
        files = JournalFiles(
            disk=disk,
            directory=directory,
            segment_bytes=segment_bytes,
            salt=salt,
            active=recovered.active,
            spare=recovered.spare,
            closed=recovered.closed,
            next_batch=recovered.next_batch,
        )
        commit = 1 if snapshot is None else snapshot[0]
        journal = cls(directory=directory, files=files, log=recovered.log, commit=commit)
        try:
            journal._align_to_snapshot(snapshot)
        except BaseException:
            journal.close()
            raise
        journal._retire()
        logger.info("journal_opened directory=%s journal=%r", directory, journal)
        return journal

    def _align_to_snapshot(self, snapshot: tuple[int, int] | None) -> None:
        log = self._log
        if snapshot is None:
            if log.entries and log.first_index != 1:
                raise _missing_snapshot_error(
                    self._directory, f"the log begins at {log.first_index}, and there is no snapshot"
                )
            return
        index, term = snapshot
        if log.last_index < index:  # the power failed between a snapshot's installation and the reset
            self._reset_durably(index, term)
        elif log.first_index > index + 1:
            raise _missing_snapshot_error(
                self._directory,
                f"the log begins at {log.first_index}, but the newest snapshot ends at {index}",
            )
        elif log.first_index == index + 1:
            log.entries.insert(0, (STUB_COMMAND, index, term))
            log.command_bytes += len(STUB_COMMAND)
        elif log.entries[index - log.first_index][2] != term:
            self._reset_durably(index, term)

    def _reset_durably(self, index: int, term: int) -> None:
        logger.warning("journal_reset index=%d term=%d held=%r", index, term, self._log)
        self.reset_to(index, term)
        self.sync()

    # Changes.

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append one entry; durable after the next `sync`.

        Raises:
            ValueError: the entry does not follow the last one, or is too large.
            JournalFailed: see invariant 2.
        """
        if self._failure is not None:
            raise self._failure
        log = self._log
        entries = log.entries
        if entries and index != entries[-1][1] + 1:
            raise ValueError(f"entry {index} cannot follow entry {entries[-1][1]}")
        size = len(command)
        if size > COMMAND_BYTES_MAX:
            raise ValueError(f"an entry of {size} bytes; at most {COMMAND_BYTES_MAX} can be stored")
        self.pending += (RECORD.pack(ENTRY, size, index, term), command)
        entries.append((command, index, term))
        log.last_index = index
        log.command_bytes += size
        if size and command[0] == MEMBERS:
            log.members.append((index, term))
        if self._pending_first is None:
            self._pending_first = index

    def append(self, command: bytes) -> int:
        """Add an entry of the present term behind the last one, as `add`; return its index."""
        index = self._log.last_index + 1
        self.add(command, index, self._log.term)
        return index

    def clear(self) -> None:
        """Forget all entries; the next one may have any index."""
        self._raise_if_failed()
        self._discarded.append(self._log.clear())
        self.pending += (RECORD.pack(CLEAR, 0, 0, 0), b"")
        self._pending_first = None
        self._compacted = True

    def truncate(self, position: int) -> None:
        """Forget the entries from list `position` on, because a leader has replaced them."""
        self._raise_if_failed()
        if position < 0:
            raise ValueError(f"cannot truncate at position {position}")
        if position >= len(self._log.entries):
            return
        index = self._log.first_index + position
        self._log.truncate(index)
        self.pending += (RECORD.pack(TRUNCATE, 0, index, 0), b"")
        if self._pending_first is not None and self._pending_first >= index:
            self._pending_first = None

    def discard_before(self, position: int) -> None:
        """Forget the entries before list `position`, which a durable snapshot must cover.

        Raises:
            ValueError: that would be all entries.
        """
        self._raise_if_failed()
        if position <= 0:
            return
        if position >= len(self._log.entries):
            raise ValueError(f"cannot forget {position} of {len(self._log.entries)} entries")
        self._discarded.append(self._log.discard_before(position))
        self._compacted = True
        if not self.pending:
            self._retire()

    @overload
    def __getitem__(self, item: int) -> Entry: ...

    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...

    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._log.entries[item]

    def __len__(self) -> int:
        return len(self._log.entries)

    def set_hard_state(self, term: int, vote: str | None) -> None:
        """Store term and vote; durable after the next `sync`."""
        self._raise_if_failed()
        self._hard_state_record = hard_state_record(term, vote)
        self.pending += (self._hard_state_record, b"")
        self._log.term, self._log.vote = term, vote

    # What there is.

    @property
    def term(self) -> int:
        """The newest term of which this replica knows."""
        return self._log.term

    @property
    def vote(self) -> str | None:
        """To whom it has given its vote in this term."""
        return self._log.vote

    @property
    def synced(self) -> SyncedBatch:
        """The last batch, which is synced."""
        return SyncedBatch(self._files.last_batch, self._durable_mark)

    @property
    def is_at_rest(self) -> bool:
        """Whether all is synced, and nothing is kept of what was forgotten."""
        return not (self.pending or self._compacted or self._discarded) and self._files.is_at_rest

    @property
    def log_bytes(self) -> int:
        """The size of all commands held, in bytes."""
        return self._log.command_bytes

    # Read often, so without a function in between. Once the replica has recovered, there is always an entry.
    entries: Sequence[Entry] = property(attrgetter("_log.entries"))  # type: ignore[assignment]
    first_index: int = property(attrgetter("_log.first_index"))  # type: ignore[assignment]
    last_index: int = property(attrgetter("_log.last_index"))  # type: ignore[assignment]

    @property
    def last_term(self) -> int:
        return self._log.entries[-1][2]

    def term_at(self, index: int) -> int:
        """Return the term of an entry that the log holds."""
        entries = self._log.entries
        return entries[index - entries[0][1]][2]

    @property
    def membership_entries(self) -> list[tuple[int, int]]:
        """Index and term of each entry that says who the members are, in order."""
        return self._log.members

    def sync(self) -> bool:
        """Make all changes durable, with one write and one sync. Return whether there were any.

        Raises:
            JournalFailed: see invariant 2.
        """
        if self._failure is not None:
            raise self._failure
        if not self.pending:
            return False
        body, durable_mark, marks = b"".join(self.pending), self._log.durable_mark, self._log.marks
        batches = [(body, durable_mark)] if len(body) <= BATCH_BYTES_MAX else self._batches(durable_mark)
        try:
            for part, batch_mark in batches:
                number = self._files.append(part, self._hard_state_record, batch_mark)
                if self._pending_first is not None:
                    # Later bodies of this sync get the same mark: one that is too early is safe.
                    if not marks or marks[-1][1] != number:
                        marks.append((self._pending_first, number))
                    self._pending_first = None
        except OSError as error:
            raise self._fail("writing to", self._files.active_path, error) from error
        self.pending.clear()
        self._durable_mark = durable_mark
        if self._compacted:
            self._retire()
        return True

    def reset_to(self, index: int, term: int) -> None:
        """Replace the log by one stub for the last entry that a durable snapshot covers."""
        self.clear()
        self.add(STUB_COMMAND, index, term)
        self.commit_index = self.applied_index = index

    def compact_to(self, index: int) -> None:
        """Forget the entries before `index`, which a durable snapshot must cover.

        Raises:
            ValueError: the log does not reach to `index`.
        """
        self.discard_before(index - self._log.first_index)

    def set_cluster_version(self, version: int) -> None:
        """The cluster has this version. Before it rises, older releases must be able to read new files."""
        if version >= STAMPED_SINCE:
            self._files.format = STAMPED

    def segment_ends(self) -> list[tuple[int, int | None]]:
        """Return the number of each file, and up to where the last one has been synced."""
        return self._files.segment_ends()

    def abandon_active_segment(self) -> None:
        """Write to the present file no more once there is a next one: it is damaged."""
        self._files.abandon_active()

    def rewrite(self) -> bool:
        """Put all entries into the next batch again, so that no older file is needed once that is synced.

        Returns False if that would be more than one batch, which may be torn in between.
        """
        self._raise_if_failed()
        log = self._log
        if log.command_bytes + RECORD.size * len(log.entries) > REWRITTEN_BYTES_MAX:
            return False
        self.pending = [self._hard_state_record, b"", RECORD.pack(CLEAR, 0, 0, 0), b""]
        for command, index, term in log.entries:
            self.pending += (RECORD.pack(ENTRY, len(command), index, term), command)
        self._pending_first = log.first_index
        log.marks.clear()
        self._compacted = True
        return True

    @property
    def needs_segment(self) -> bool:
        """Whether to run `prepare_segment`: the active file is more than half full, or has an old format."""
        return self._files.needs_spare

    def prepare_segment(self) -> None:
        """Make the next file, so that the roll-over to it takes no time. May run in a thread.

        A roll-over meanwhile waits for the file. After a roll-over that came first, this returns at once.

        Raises:
            OSError: the disk has no room. Nothing has changed: the active file may be good for a while.
            JournalFailed: the disk failed otherwise.
        """
        if self._failure is not None:
            return
        try:
            self._files.prepare()
        except OSError as error:
            if is_out_of_space(error):
                raise
            raise self._fail("preparing a file in", self._directory, error) from error

    def collect_garbage(self) -> None:
        """Remove the files that are not needed any more, and free forgotten entries. May run in a thread.

        Raises:
            JournalFailed: the disk failed.
        """
        while self._discarded:
            entries = self._discarded.pop()
            while entries:  # freeing a million entries at once would block the interpreter for too long
                del entries[-_FREED_AT_ONCE:]
        try:
            self._files.remove_retired()
        except OSError as error:
            raise self._fail("removing a file from", self._directory, error) from error

    def close(self) -> None:
        """Close the files, without a sync. Every later change raises JournalFailed."""
        if self._failure is None:
            self._failure = JournalFailed(f"journal failed: {self._directory} is closed")
        self._files.close()

    # Inside.

    def _raise_if_failed(self) -> None:
        if self._failure is not None:
            raise self._failure

    def _fail(self, operation: str, path: str, error: OSError) -> JournalFailed:
        if self._failure is None:
            self._failure = journal_failed(operation, path, error)
            logger.error("journal_failed path=%s error=%s", path, error)
        return self._failure

    def _batches(self, durable_mark: DurableMark) -> Iterator[tuple[bytes, DurableMark]]:
        """Yield the bodies of several batches, and what is reached with each: nothing new before the last."""
        group: list[bytes] = []
        group_bytes = 0
        for head, payload in zip(self.pending[::2], self.pending[1::2], strict=True):
            record_bytes = len(head) + len(payload)
            if group and group_bytes + record_bytes > BATCH_BYTES_MAX:
                yield b"".join(group), self._durable_mark
                group, group_bytes = [], 0
            group += (head, payload)
            group_bytes += record_bytes
        yield b"".join(group), durable_mark

    def _retire(self) -> None:
        """Retire the files before that of the first entry; only called with all changes synced."""
        self._files.retire_before(self._log.first_segment())
        self._compacted = False


def _missing_snapshot_error(directory: str, what: str) -> JournalDamaged:
    """Return the error for a log that is whole, and of no use."""
    return journal_damaged(directory, what, intact_prefix=IntactPrefix(0, 0, None))


def _create_journal(disk: Disk, directory: str, segment_bytes: int, salt: bytes) -> RecoveredJournal:
    try:
        active = create_segment(disk=disk, directory=directory, number=1, size_bytes=segment_bytes, salt=salt)
    except OSError as error:
        raise journal_failed("creating a file in", directory, error) from error
    return RecoveredJournal(log=MemoryLog(), active=active, spare=None, closed=(), next_batch=1)
