"""Segment management: presents the WAL's files as one unbounded sequence of batches.

This module does not interpret records, and the caller decides when a segment can be deleted.

Invariants:
  1. Batches and segments are both numbered consecutively.
  2. The first batch of each segment starts with the caller's `opening` record, the hard state.
  3. Segments are deleted oldest first, each durably before the next, so a power failure leaves no gap.
  4. New segments use `format`. If the active segment has another format or was abandoned, the WAL rolls over
     as soon as a spare is ready.

Threads: `prepare` and `remove_retired` may run in a worker thread, and everything else on the event loop. The
lock is held while a segment is created, so a concurrent rollover waits for that segment and uses it. If the
rollover comes first, `prepare` does nothing.
"""

import contextlib
import threading
from collections import deque
from collections.abc import Iterable

from raftcoord.runtime import Disk
from raftcoord.storage.errors import DurableMark
from raftcoord.storage.journal.segment import Segment, create_segment, segment_bytes_for, segment_name


class JournalFiles:
    """The active segment, a preallocated spare, and the full segments. Methods may raise OSError."""

    def __init__(
        self,
        *,
        disk: Disk,
        directory: str,
        segment_bytes: int,
        salt: bytes,
        active: Segment,
        spare: Segment | None,
        closed: Iterable[tuple[int, int]],
        next_batch: int,
    ) -> None:
        self._disk = disk
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._salt = salt
        self._active = active
        self._spare = spare
        self._full = deque(closed)  # (number, end offset)
        self._next_batch = next_batch
        self.format = active.format
        self._abandoned_number = -1  # a corrupt segment that must not stay active
        self._retired: deque[str] = deque()
        self._is_closed = False
        self._lock = threading.Lock()

    def __repr__(self) -> str:
        return (
            f"<JournalFiles active={self._active!r} spare={self._spare!r} full={len(self._full)} "
            f"retired={len(self._retired)} next_batch={self._next_batch}>"
        )

    @property
    def active_path(self) -> str:
        return self._active.path

    @property
    def last_batch(self) -> int:
        """The number of the last batch, or 0 if there is none."""
        return self._next_batch - 1

    @property
    def is_at_rest(self) -> bool:
        """Whether no segment is waiting to be preallocated or deleted."""
        return not (self.needs_spare or self._retired)

    def append(self, body: bytes, opening: bytes, durable_mark: DurableMark) -> int:
        """Write and fsync one batch, and return the number of its segment.

        If the batch is the first in its segment, `opening` is prepended to it.
        """
        active, spare = self._active, self._spare
        can_roll_over = spare is not None and spare.format == self.format and self._should_roll_over
        if active.is_empty or can_roll_over or len(body) > active.body_bytes_max:
            body = opening + body
            if not (active.is_empty and len(body) <= active.body_bytes_max):
                active = self._roll_over(len(body))
        active.append(body, self._next_batch, durable_mark)
        self._next_batch += 1
        return active.number

    def _roll_over(self, body_bytes: int) -> Segment:
        with self._lock:
            old, spare = self._active, self._spare
            if not old.is_empty and spare is not None and body_bytes <= spare.body_bytes_max:
                fresh, self._spare = spare, None
            # An empty segment that is too small is replaced, not skipped: recovery would take a blank segment
            # before a used one for lost batches.
            else:
                number = old.number if old.is_empty else old.number + 1
                if spare is not None and spare.number == number:  # too small, so replace it
                    self._drop_spare()
                size_bytes = max(self._segment_bytes, segment_bytes_for(body_bytes, self.format))
                fresh = self._create(number, size_bytes)
            if fresh.number != old.number:
                self._full.append((old.number, old.offset))
            self._active = fresh
            old.close()
        return fresh

    def _create(self, number: int, size_bytes: int) -> Segment:
        return create_segment(
            disk=self._disk,
            directory=self._directory,
            number=number,
            size_bytes=size_bytes,
            salt=self._salt,
            format_=self.format,
        )

    @property
    def needs_spare(self) -> bool:
        """Whether to preallocate a segment: the spare has an old format, or is missing and needed soon."""
        if self._spare is not None:
            return self._spare.format != self.format
        return self._active.is_half_full or self._should_roll_over

    @property
    def _should_roll_over(self) -> bool:
        return self._active.format != self.format or self._active.number == self._abandoned_number

    def abandon_active(self) -> None:
        """Roll over as soon as a new spare is ready. The present spare may be the corrupt file."""
        self._abandoned_number = self._active.number
        if self._spare is not None:  # otherwise `prepare` may hold the lock for a long time
            with self._lock:
                self._drop_spare()

    def _drop_spare(self) -> None:
        """Forget the spare, so that the next segment replaces its file. The caller holds the lock."""
        spare, self._spare = self._spare, None
        if spare is not None:
            spare.close()

    def segment_ends(self) -> list[tuple[int, int]]:
        """Return (number, end offset) for each segment, including the spare."""
        open_segments = filter(None, (self._active, self._spare))
        return [*self._full, *((segment.number, segment.offset) for segment in open_segments)]

    def prepare(self) -> None:
        """Preallocate the spare segment if one is needed. May run in a thread."""
        with self._lock:
            if self.needs_spare and not self._is_closed:
                self._drop_spare()
                self._spare = self._create(self._active.number + 1, self._segment_bytes)

    def retire_before(self, number: int | None) -> None:
        """Mark the full segments before segment `number` for deletion, or all of them if it is None."""
        while self._full and (number is None or self._full[0][0] < number):
            self._retired.append(f"{self._directory}/{segment_name(self._full.popleft()[0])}")

    def remove_retired(self) -> None:
        """Delete the segments that `retire_before` marked. May run in a thread."""
        # Sync after each deletion. Otherwise a power failure could bring back segment 3 but not 4, and
        # recovery would report the gap as corruption (invariant 3).
        while self._retired:
            with contextlib.suppress(FileNotFoundError):  # it may be retired because the disk lost it
                self._disk.remove(self._retired[0])
            self._disk.sync_directory(self._directory)
            self._retired.popleft()

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            self._active.close()
            if self._spare is not None:
                self._spare.close()
