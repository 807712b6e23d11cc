"""Planted bugs in durability and crash recovery."""

import itertools
from collections.abc import Iterator
from typing import Any

from raftcoord.raft.engine import RaftEngine
from raftcoord.raft.interface import Role, TurnEvents
from raftcoord.raft.mark_writer import MarkWriter
from raftcoord.raft.pysyncobj_adapter import RaftCore
from raftcoord.storage.journal import batch_format, files, journal
from raftcoord.storage.journal.memory_log import hard_state_record
from raftcoord.storage.journal.segment import Segment, StoredSegment, create_segment
from tests.simulation.broken.registry import Unsynced, patched, variant


@variant
def acknowledge_before_fsync() -> Iterator[None]:
    """Acknowledgements and votes are sent before the state they report is synced."""
    begin_turn = RaftEngine.begin_turn

    def broken(engine: Any) -> TurnEvents:
        if engine._running:
            engine._flush_outbox()
        return begin_turn(engine)

    with patched(RaftEngine, begin_turn=broken):
        yield


@variant
def idle_follower_responds_before_fsync() -> Iterator[None]:
    """A follower with nothing to apply responds without a turn, even if it has entries to sync."""

    def broken(engine: Any) -> bool:
        return bool(engine._journal.applied_index == engine._journal.commit_index)

    with patched(RaftEngine, _can_respond_without_turn=broken):
        yield


@variant
def count_own_copy_before_fsync() -> Iterator[None]:
    """The leader counts its own copy of an entry at once, but syncs only on every 16th turn."""
    begin_turn, sync, turns = RaftEngine.begin_turn, RaftEngine._sync, itertools.count()

    def broken(engine: Any) -> TurnEvents:
        engine.is_lazy = engine._running and engine._core.role is Role.LEADER and next(turns) % 16
        return begin_turn(engine)

    def lazy_sync(engine: Any) -> None:
        if not engine.is_lazy:
            sync(engine)

    with patched(RaftEngine, begin_turn=broken, _sync=lazy_sync):
        yield


@variant
def fsync_skipped() -> Iterator[None]:
    """Journal batches are written but never synced."""
    make = Segment.__init__

    def broken(self: Any, *, file: Any, **rest: Any) -> None:
        make(self, file=Unsynced(file), **rest)

    with patched(Segment, __init__=broken):
        yield


@variant
def failed_fsync_retried() -> Iterator[None]:
    """A failed fsync is retried, and a successful retry is trusted."""

    class Retrying:
        def __init__(self, inner: Any) -> None:
            self._inner = inner

        def __getattr__(self, name: str) -> Any:
            return getattr(self._inner, name)

        def sync(self) -> None:
            try:
                self._inner.sync()
            except OSError:
                self._inner.sync()

    make = Segment.__init__

    def broken(self: Any, *, file: Any, **rest: Any) -> None:
        make(self, file=Retrying(file), **rest)

    with patched(Segment, __init__=broken):
        yield


@variant
def segment_name_not_synced() -> Iterator[None]:
    """A new journal segment is used before its directory entry is durable."""

    def broken(*, disk: Any, **rest: Any) -> Segment:
        return create_segment(disk=Unsynced(disk), **rest)

    with patched(journal, create_segment=broken), patched(files, create_segment=broken):
        yield


def _reopened(stored: Any, offset: int) -> Segment:
    return Segment(
        file=stored._file,
        path=stored.path,
        number=stored.number,
        seed=stored._seed,
        offset=offset,
        size_bytes=len(stored.data),
        format_=stored.format,
    )


@variant
def torn_tail_not_truncated() -> Iterator[None]:
    """Recovery leaves the remains of a torn write after the last batch."""

    def broken(stored: Any, *, offset: int, rewrite_from: int) -> Segment:
        stored._file.pwrite(stored.data[rewrite_from:offset], rewrite_from)
        stored._file.sync()
        return _reopened(stored, offset)

    with patched(StoredSegment, reopen=broken):
        yield


@variant
def recovered_tail_not_synced() -> Iterator[None]:
    """Recovery treats the last batch as durable because it is readable."""

    def broken(stored: Any, *, offset: int, rewrite_from: int) -> Segment:
        end = stored.written_end()
        if end > offset:
            stored._file.pwrite(bytes(end - offset), offset)
        return _reopened(stored, offset)

    with patched(StoredSegment, reopen=broken):
        yield


@variant
def checksum_of_batches_not_checked() -> Iterator[None]:
    """Recovery accepts any batch with a valid header, without verifying the body."""

    class Anything(int):
        """A checksum that compares equal to any other."""

        __hash__ = int.__hash__

        def __eq__(self, other: object) -> bool:
            return True

        def __ne__(self, other: object) -> bool:
            return False

    def believing(layout: Any) -> Any:
        def head_at(data: bytes, seed: int, offset: int) -> Any:
            head = type(layout).head_at(layout, data, seed, offset)
            return None if head is None else head._replace(body_crc=Anything())

        return head_at

    plain, stamped = batch_format.LAYOUTS[batch_format.PLAIN], batch_format.LAYOUTS[batch_format.STAMPED]
    with patched(plain, head_at=believing(plain)), patched(stamped, head_at=believing(stamped)):
        yield


@variant
def vote_not_stored() -> Iterator[None]:
    """The journal stores the term without the vote."""

    def broken(term: int, vote: str | None) -> bytes:
        return hard_state_record(term, None)

    with patched(journal, hard_state_record=broken):
        yield


@variant
def vote_forgotten_at_restart() -> Iterator[None]:
    """A restarted replica remembers its term but not its vote."""
    make = RaftCore.__init__

    def broken(core: Any, *parts: Any) -> None:
        make(core, *parts)
        core._SyncObj__votedForNodeId = None

    with patched(RaftCore, __init__=broken):
        yield


@variant
def page_cache_trusted_after_failed_fsync() -> Iterator[None]:
    """After a failed fsync, recovery trusts the last batch in the page cache instead of rewriting it."""
    reopen = StoredSegment.reopen

    def broken(stored: Any, *, offset: int, rewrite_from: int) -> Any:
        return reopen(stored, offset=offset, rewrite_from=offset)

    with patched(StoredSegment, reopen=broken):
        yield


@variant
def idle_journal_skips_sync_mark() -> Iterator[None]:
    """An idle journal does not record its synced mark."""
    with patched(MarkWriter, schedule=lambda self: None):
        yield
