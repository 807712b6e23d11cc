"""Planted bugs that guess where a damaged log ended. Each lets one bad disk lose acknowledged writes."""

import contextlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any

from msgspec.structs import replace

from raftcoord.backup import offline_reader, recover
from raftcoord.members import diagnosis, eligibility_actions
from raftcoord.raft import lost_tail
from raftcoord.raft.mark_writer import DELAY_S, MarkWriter
from raftcoord.storage.journal import recovery
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.segment import HEADER_BYTES, StoredSegment, segment_name, segment_numbers
from raftcoord.storage.journal.synced_mark import SyncedBatch, SyncedMark
from raftcoord.storage.repair import proven_log_end, repair_log
from tests.simulation.broken.registry import patched, variant


def _guessing(guess: Callable[[Any, str, SyncedBatch], SyncedBatch | None]) -> AbstractContextManager[Any]:
    """Repair the log up to `guess(disk, journal directory, synced mark)` if its end is unproven."""

    def broken(disk: Any, path: str) -> SyncedBatch | None:
        synced = SyncedMark(disk, path).read()
        return proven_log_end(disk, path) or (synced and guess(disk, f"{path}/journal", synced))

    return patched(diagnosis, proven_log_end=broken)


def _last_header(disk: Any, journal: str) -> tuple[SyncedBatch | None, bool]:
    """Return what the last readable batch header says, and whether the rest of its batch is lost."""
    last, is_partial = None, False
    for number in segment_numbers(disk, journal):
        with (
            contextlib.suppress(ValueError),
            contextlib.closing(StoredSegment(disk=disk, directory=journal, number=number)) as stored,
        ):
            for at, head in stored.heads_after(HEADER_BYTES):
                last = head.durable_mark and SyncedBatch(head.number, head.durable_mark)
                is_partial = stored.is_torn(at)
    return last, is_partial


@variant
def partial_batch_used_as_log_end() -> Iterator[None]:
    """If the tail is lost from inside a batch, the vote floor comes from that batch's header."""

    def guess(disk: Any, journal: str, synced: SyncedBatch) -> SyncedBatch | None:
        last, is_partial = _last_header(disk, journal)
        return last if is_partial else None

    with _guessing(guess):
        yield


@variant
def zeroed_segment_treated_as_spare() -> Iterator[None]:
    """A segment that reads as zeros is treated as one that never held a batch."""

    def is_zeroed(disk: Any, path: str) -> bool:
        with contextlib.closing(disk.open(path)) as file:
            return not any(file.pread(file.size(), 0))

    def guess(disk: Any, journal: str, synced: SyncedBatch) -> SyncedBatch | None:
        paths = [f"{journal}/{segment_name(number)}" for number in segment_numbers(disk, journal)]
        with contextlib.suppress(OSError):
            if any(is_zeroed(disk, path) for path in paths):
                return _last_header(disk, journal)[0]
        return None

    with _guessing(guess):
        yield


@variant
def voters_counted_from_corrupt_log() -> Iterator[None]:
    """A replica whose lost tail hides the other voters accepts the loss, as if it had always been alone."""
    conditions = diagnosis._membership_conditions

    def broken(membership: Any, owner: Any, met: Any, own: Any) -> Any:
        return conditions(membership, owner and replace(owner, has_met_peers=False), (), own)

    with patched(diagnosis, _membership_conditions=broken):
        yield


@variant
def sync_mark_used_as_log_end() -> Iterator[None]:
    """After a lost tail, the vote floor comes from the synced mark, which is only a lower bound."""
    with _guessing(lambda disk, journal, synced: synced):
        yield


@variant
def repair_reuses_batch_numbers() -> Iterator[None]:
    """A repaired log numbers its batches from 1 again, and only numbers are compared with the synced mark."""

    def broken(disk: Any, path: str, end: SyncedBatch, **options: Any) -> None:
        repair_log(disk, path, end._replace(number=0), **options)

    with (
        patched(eligibility_actions, repair_log=broken),
        patched(recovery._WalReplay, _check_is_synced_batch=lambda replay, stored, synced: None),
    ):
        yield


@variant
def missing_floor_means_no_repair() -> Iterator[None]:
    """A replica that loses the file `promise` while it catches up takes its short log for complete."""
    with patched(Journal, _check_reaches_mark=lambda journal, snapshot: None):
        yield


@variant
def missing_mark_skips_the_check() -> Iterator[None]:
    """A replica that loses the file `synced` together with its log tail notices neither."""
    read = SyncedMark.read
    with patched(SyncedMark, read=lambda mark, is_required=False: read(mark)):
        yield


@variant
def sync_mark_waits_for_idle_journal() -> Iterator[None]:
    """Each write postpones the synced mark, so on a busy replica a lost tail of any age goes undetected."""
    schedule = MarkWriter.schedule

    def broken(writer: Any) -> None:
        schedule(writer)
        last, writer.last = getattr(writer, "last", None), writer._journal.synced.number
        if writer.is_scheduled and not writer._is_stopped and last != writer.last:
            writer._timer.cancel()
            writer._timer.arm(writer._clock.now() + DELAY_S)

    with patched(MarkWriter, schedule=broken):
        yield


@variant
def recover_ignores_lost_tail() -> Iterator[None]:
    """`recover` takes a log that has lost its tail for complete."""
    with patched(offline_reader, _log_end_defects=lambda *arguments: []):
        yield


@variant
def recover_uses_one_directory() -> Iterator[None]:
    """`recover` stops at the first corrupt entry of the best log, although another disk has that entry."""
    with patched(recover, join_runs=lambda runs, snapshots: None):
        yield


@variant
def lost_tail_keeps_counters() -> Iterator[None]:
    """A single replica that has lost its log tail continues with the old sessions and counters."""
    with patched(lost_tail, _end_sessions_and_advance_counters=lambda machine: None):
        yield


@variant
def lost_tail_resets_mark_first() -> Iterator[None]:
    """A single replica forgets its lost log tail if the power fails before it has advanced its counters."""
    remaining_log = lost_tail._remaining_log

    def broken(disk: Any, path: str, snapshot_index: int) -> Any:
        SyncedMark(disk, path.removesuffix("/journal")).reset()
        return remaining_log(disk, path, snapshot_index)

    with patched(lost_tail, _remaining_log=broken):
        yield
