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
from raftcoord.storage.errors import DurableMark, IntactPrefix, JournalDamaged, JournalFailed, damaged, failed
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
    meta_record,
)
from raftcoord.storage.journal.recovery import RecoveredJournal, recover
from raftcoord.storage.journal.segment import (
    SALT_BYTES,
    SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN,
    create_segment,
)
from raftcoord.storage.journal.synced_mark import Synced
from raftcoord.storage.space_reserve import is_out_of_room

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

    def __init__(self, *, directory: str, files: JournalFiles, held: MemoryLog, commit: int) -> None:
        self._directory = directory
        self._files = files
        self._held = held
        self.commit_index = self.applied_index = commit
        self._meta = meta_record(held.term, held.vote)  # every file begins with the newest term and vote
        self._reached = held.reached  # with the last sync
        # Bounded by the input of one turn of the engine.
        self.pending: list[bytes] = []
        self._pending_first: int | None = None  # the lowest index whose entry is in `pending`
        self._compacted = False  # since files were last retired
        self._forgotten: list[list[Entry]] = []
        self._refusal: JournalFailed | None = None

    def __repr__(self) -> str:
        return f"<Journal {self._held!r} {self._files!r} pending={len(self.pending)} refusal={self._refusal}>"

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
        was_moved: bool = False,
        synced: Synced | None = None,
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
            if (snapshot is not None or must_exist) and not was_moved:
                raise damaged(directory, "the journal's files are missing, and with them term and vote")
            recovered = _begin(disk, directory, segment_bytes, salt)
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
        journal = cls(directory=directory, files=files, held=recovered.log, commit=commit)
        try:
            journal._align(snapshot)
        except BaseException:
            journal.close()
            raise
        journal._retire()
        logger.info("journal_opened directory=%s journal=%r", directory, journal)
        return journal

    def _align(self, snapshot: tuple[int, int] | None) -> None:
        held = self._held
        if snapshot is None:
            if held.entries and held.first_index != 1:
                raise _without_snapshot(
                    self._directory, f"the log begins at {held.first_index}, and there is no snapshot"
                )
            return
        index, term = snapshot
        if held.last_index < index:  # the power failed between a snapshot's installation and the reset
            self._reset_durably(index, term)
        elif held.first_index > index + 1:
            raise _without_snapshot(
                self._directory,
                f"the log begins at {held.first_index}, but the newest snapshot ends at {index}",
            )
        elif held.first_index == index + 1:
            held.entries.insert(0, (STUB_COMMAND, index, term))
            held.command_bytes += len(STUB_COMMAND)
        elif held.entries[index - held.first_index][2] != term:
            self._reset_durably(index, term)

    def _reset_durably(self, index: int, term: int) -> None:
        logger.warning("journal_reset index=%d term=%d held=%r", index, term, self._held)
        self.reset_to(index, term)
        self.sync()

    # Changes.

    def add(self, command: bytes, index: int, term: int) -> None:
        """Append one entry; durable after the next `sync`.

        Raises:
            ValueError: the entry does not follow the last one, or is too large.
            JournalFailed: see invariant 2.
        """
        if self._refusal is not None:
            raise self._refusal
        held = self._held
        entries = held.entries
        if entries and index != entries[-1][1] + 1:
            raise ValueError(f"entry {index} cannot follow entry {entries[-1][1]}")
        size = len(command)
        if size > COMMAND_BYTES_MAX:
            raise ValueError(f"an entry of {size} bytes; at most {COMMAND_BYTES_MAX} can be stored")
        self.pending += (RECORD.pack(ENTRY, size, index, term), command)
        entries.append((command, index, term))
        held.last_index = index
        held.command_bytes += size
        if size and command[0] == MEMBERS:
            held.members.append((index, term))
        if self._pending_first is None:
            self._pending_first = index

    def append(self, command: bytes) -> int:
        """Add an entry of the present term behind the last one, as `add`; return its index."""
        index = self._held.last_index + 1
        self.add(command, index, self._held.term)
        return index

    def clear(self) -> None:
        """Forget all entries; the next one may have any index."""
        self._check()
        self._forgotten.append(self._held.clear())
        self.pending += (RECORD.pack(CLEAR, 0, 0, 0), b"")
        self._pending_first = None
        self._compacted = True

    def truncate(self, position: int) -> None:
        """Forget the entries from list `position` on, because a leader has replaced them."""
        self._check()
        if position < 0:
            raise ValueError(f"cannot truncate at position {position}")
        if position >= len(self._held.entries):
            return
        index = self._held.first_index + position
        self._held.truncate(index)
        self.pending += (RECORD.pack(TRUNCATE, 0, index, 0), b"")
        if self._pending_first is not None and self._pending_first >= index:
            self._pending_first = None

    def forget_before(self, position: int) -> None:
        """Forget the entries before list `position`, which a durable snapshot must cover.

        Raises:
            ValueError: that would be all entries.
        """
        self._check()
        if position <= 0:
            return
        if position >= len(self._held.entries):
            raise ValueError(f"cannot forget {position} of {len(self._held.entries)} entries")
        self._forgotten.append(self._held.forget_before(position))
        self._compacted = True
        if not self.pending:
            self._retire()

    @overload
    def __getitem__(self, item: int) -> Entry: ...

    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...

    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._held.entries[item]

    def __len__(self) -> int:
        return len(self._held.entries)

    def set_term(self, term: int, vote: str | None) -> None:
        """Store term and vote; durable after the next `sync`."""
        self._check()
        self._meta = meta_record(term, vote)
        self.pending += (self._meta, b"")
        self._held.term, self._held.vote = term, vote

    # What there is.

    @property
    def term(self) -> int:
        """The newest term of which this replica knows."""
        return self._held.term

    @property
    def vote(self) -> str | None:
        """To whom it has given its vote in this term."""
        return self._held.vote

    @property
    def synced(self) -> Synced:
        """The last batch, which is synced."""
        return Synced(self._files.last_batch, self._reached)

    @property
    def is_at_rest(self) -> bool:
        """Whether all is synced, and nothing is kept of what was forgotten."""
        return not (self.pending or self._compacted or self._forgotten) and self._files.is_at_rest

    @property
    def log_bytes(self) -> int:
        """The size of all commands held, in bytes."""
        return self._held.command_bytes

    # Read often, so without a function in between. Once the replica has recovered, there is always an entry.
    entries: Sequence[Entry] = property(attrgetter("_held.entries"))  # type: ignore[assignment]
    first_index: int = property(attrgetter("_held.first_index"))  # type: ignore[assignment]
    last_index: int = property(attrgetter("_held.last_index"))  # type: ignore[assignment]

    @property
    def last_term(self) -> int:
        return self._held.entries[-1][2]

    def term_at(self, index: int) -> int:
        """Return the term of an entry that the log holds."""
        entries = self._held.entries
        return entries[index - entries[0][1]][2]

    @property
    def members_entries(self) -> list[tuple[int, int]]:
        """Index and term of each entry that says who the members are, in order."""
        return self._held.members

    def sync(self) -> bool:
        """Make all changes durable, with one write and one sync. Return whether there were any.

        Raises:
            JournalFailed: see invariant 2.
        """
        if self._refusal is not None:
            raise self._refusal
        if not self.pending:
            return False
        body, reached, marks = b"".join(self.pending), self._held.reached, self._held.marks
        batches = [(body, reached)] if len(body) <= BATCH_BYTES_MAX else self._batches(reached)
        try:
            for part, reached_so_far in batches:
                number = self._files.append(part, self._meta, reached_so_far)
                if self._pending_first is not None:
                    # Later bodies of this sync get the same mark: one that is too early is safe.
                    if not marks or marks[-1][1] != number:
                        marks.append((self._pending_first, number))
                    self._pending_first = None
        except OSError as error:
            raise self._fail("writing to", self._files.active_path, error) from error
        self.pending.clear()
        self._reached = reached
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
        self.forget_before(index - self._held.first_index)

    def follow_version(self, version: int) -> None:
        """The cluster has this version. Before it rises, older releases must be able to read new files."""
        if version >= STAMPED_SINCE:
            self._files.format = STAMPED

    def places(self) -> list[tuple[int, int | None]]:
        """Return the number of each file, and up to where the last one has been synced."""
        return self._files.places()

    def give_up_file(self) -> None:
        """Write to the present file no more once there is a next one: it is damaged."""
        self._files.give_up()

    def rewrite(self) -> bool:
        """Put all entries into the next batch again, so that no older file is needed once that is synced.

        Returns False if that would be more than one batch, which may be torn in between.
        """
        self._check()
        held = self._held
        if held.command_bytes + RECORD.size * len(held.entries) > REWRITTEN_BYTES_MAX:
            return False
        self.pending = [self._meta, b"", RECORD.pack(CLEAR, 0, 0, 0), b""]
        for command, index, term in held.entries:
            self.pending += (RECORD.pack(ENTRY, len(command), index, term), command)
        self._pending_first = held.first_index
        held.marks.clear()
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
        if self._refusal is not None:
            return
        try:
            self._files.prepare()
        except OSError as error:
            if is_out_of_room(error):
                raise
            raise self._fail("preparing a file in", self._directory, error) from error

    def collect_garbage(self) -> None:
        """Remove the files that are not needed any more, and free forgotten entries. May run in a thread.

        Raises:
            JournalFailed: the disk failed.
        """
        while self._forgotten:
            entries = self._forgotten.pop()
            while entries:  # freeing a million entries at once would block the interpreter for too long
                del entries[-_FREED_AT_ONCE:]
        try:
            self._files.remove_retired()
        except OSError as error:
            raise self._fail("removing a file from", self._directory, error) from error

    def close(self) -> None:
        """Close the files, without a sync. Every later change raises JournalFailed."""
        if self._refusal is None:
            self._refusal = JournalFailed(f"journal failed: {self._directory} is closed")
        self._files.close()

    # Inside.

    def _check(self) -> None:
        if self._refusal is not None:
            raise self._refusal

    def _fail(self, doing: str, path: str, error: OSError) -> JournalFailed:
        if self._refusal is None:
            self._refusal = failed(doing, path, error)
            logger.error("journal_failed path=%s error=%s", path, error)
        return self._refusal

    def _batches(self, reached: DurableMark) -> Iterator[tuple[bytes, DurableMark]]:
        """Yield the bodies of several batches, and what is reached with each: nothing new before the last."""
        group: list[bytes] = []
        group_bytes = 0
        for head, payload in zip(self.pending[::2], self.pending[1::2], strict=True):
            record_bytes = len(head) + len(payload)
            if group and group_bytes + record_bytes > BATCH_BYTES_MAX:
                yield b"".join(group), self._reached
                group, group_bytes = [], 0
            group += (head, payload)
            group_bytes += record_bytes
        yield b"".join(group), reached

    def _retire(self) -> None:
        """Retire the files before that of the first entry; only called with all changes synced."""
        self._files.retire_before(self._held.first_segment())
        self._compacted = False


def _without_snapshot(directory: str, what: str) -> JournalDamaged:
    """Return the error for a log that is whole, and of no use."""
    return damaged(directory, what, left=IntactPrefix(0, 0, None))


def _begin(disk: Disk, directory: str, segment_bytes: int, salt: bytes) -> RecoveredJournal:
    try:
        active = create_segment(disk=disk, directory=directory, number=1, size_bytes=segment_bytes, salt=salt)
    except OSError as error:
        raise failed("creating a file in", directory, error) from error
    return RecoveredJournal(log=MemoryLog(), active=active, spare=None, closed=(), next_batch=1)
