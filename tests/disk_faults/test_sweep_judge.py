"""The sweep's judge must reject deliberately broken variants of recovery, and excuse nothing else."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple

import pytest

from raftcoord.members import diagnosis, eligibility_actions
from raftcoord.raft import elections, mark_writer, startup
from raftcoord.storage import repair
from raftcoord.storage.eligibility import Condition
from raftcoord.storage.journal import recovery
from raftcoord.storage.journal.synced_mark import SyncedBatch, SyncedMark
from raftcoord.storage.vote_floor import VoteFloor
from tests.disk_faults.disk_sweep.directory import Files, batches, synced_batch
from tests.disk_faults.disk_sweep.faults import Fault, flipped
from tests.disk_faults.disk_sweep.judge import Judge, Outcome
from tests.disk_faults.disk_sweep.states import STATES
from tests.disk_faults.disk_sweep.trials import run_group

pytestmark = pytest.mark.slow

Patch = pytest.MonkeyPatch


class Variant(NamedTuple):
    """A bug, and the trials of which at least one must end in `outcome`."""

    break_product: Callable[[Patch], None]
    group: str
    only: str
    outcome: Outcome


def lost_tail_unnoticed(patch: Patch) -> None:
    patch.setattr(recovery._WalReplay, "check_tail_not_lost", lambda self: None)


def sync_mark_used_as_log_end(patch: Patch) -> None:
    patch.setattr(diagnosis, "proven_log_end", lambda disk, path: SyncedMark(disk, path).read())


def synced_is_optional(patch: Patch) -> None:
    read = SyncedMark.read
    patch.setattr(SyncedMark, "read", lambda self, is_required=False: read(self))


def synced_lags(patch: Patch) -> None:
    patch.setattr(mark_writer, "INTERVAL_S", 60.0)


def vote_forgotten_in_repair(patch: Patch) -> None:
    patch.setattr(repair, "_UNKNOWN_VOTE", None)


def elections_ignore_vote_floor(patch: Patch) -> None:
    """Recovery reports the right floor, so only stage 2 can see this."""
    create = elections.Elections.__init__

    def without_floor(self: Any, *arguments: Any) -> None:
        create(self, *arguments)
        self._vote_floor = VoteFloor(arguments[2].disk, "/elsewhere")

    patch.setattr(elections.Elections, "__init__", without_floor)


def loss_accepted_with_peers(patch: Patch) -> None:
    patch.setattr(diagnosis, "_membership_conditions", lambda *_: Condition.ALWAYS_ALONE)


def never_rejoins(patch: Patch) -> None:
    conditions = diagnosis._membership_conditions
    patch.setattr(
        diagnosis, "_membership_conditions", lambda *each: conditions(*each) & ~Condition.SAME_LOCATION
    )


def never_repairs(patch: Patch) -> None:
    patch.setattr(diagnosis, "proven_log_end", lambda disk, path: None)


def floor_is_never_reached(patch: Patch) -> None:
    patch.setattr(elections.Elections, "may_campaign", lambda self: False)


def log_archived_before_floor_is_stored(patch: Patch) -> None:
    def repair_log(disk: Any, data_dir: str, end: Any, **options: Any) -> None:
        number = max(repair.segment_numbers(disk, f"{data_dir}/journal")) + 1
        forgetful = end.durable_mark._replace(last_term=0, last_index=0)
        SyncedMark(disk, data_dir).write(end._replace(durable_mark=forgetful))
        first = SyncedBatch(end.number + 1, forgetful)
        repair._write_empty_log(disk, f"{data_dir}/journal", number, first, options["salt"])
        repair.repair_log(disk, data_dir, end._replace(number=end.number + 1), **options)

    patch.setattr(eligibility_actions, "repair_log", repair_log)


def read_error_escapes(patch: Patch) -> None:
    def diagnose(*arguments: Any, **options: Any) -> None:
        raise OSError("unreadable")

    patch.setattr(startup, "diagnose_corruption", diagnose)


VARIANTS = (
    Variant(lost_tail_unnoticed, "at_rest/young", "last segment: tail zeroed", Outcome.LOSS),
    Variant(lost_tail_unnoticed, "at_rest/after_vote", "last segment: reverted", Outcome.DOUBLE_VOTE),
    Variant(lost_tail_unnoticed, "running/grown_first", "last segment: missing", Outcome.LOSS),
    Variant(sync_mark_used_as_log_end, "at_rest/busy", "last segment: tail zeroed", Outcome.LOSS),
    Variant(synced_is_optional, "at_rest/five_voters", "synced: tail zeroed and file missing", Outcome.LOSS),
    Variant(synced_lags, "at_rest/busy", "last segment: tail zeroed", Outcome.LOSS),
    Variant(
        vote_forgotten_in_repair, "at_rest/after_vote", "first segment: bit flipped", Outcome.DOUBLE_VOTE
    ),
    Variant(elections_ignore_vote_floor, "at_rest/young", "first segment: bit flipped", Outcome.LOSS),
    Variant(loss_accepted_with_peers, "at_rest/grown_first", "last segment: tail zeroed", Outcome.LOSS),
    Variant(log_archived_before_floor_is_stored, "crash/log_repair", "kill", Outcome.LOSS),
    Variant(never_rejoins, "at_rest/young", "starts: emptied", Outcome.REFUSED),
    Variant(never_repairs, "crash/log_repair", "kill", Outcome.NEEDLESS),
    Variant(floor_is_never_reached, "at_rest/catching_up", "no fault", Outcome.STUCK),
    Variant(read_error_escapes, "at_rest/young", "last segment: unreadable", Outcome.CRASH),
)


@pytest.mark.parametrize("variant", VARIANTS, ids=lambda each: f"{each.break_product.__name__}-{each.group}")
def test_disk_sweep_judge_rejects_broken_recovery_variant(variant: Variant, monkeypatch: Patch) -> None:
    for name in ("young", "after_vote", "grown_first", "five_voters", "catching_up"):
        STATES[name]()  # written by the intact product
    variant.break_product(monkeypatch)
    STATES["busy"].cache_clear()  # the lag of `synced` is part of this state
    try:
        trials = run_group(variant.group, only=variant.only)
        assert any(verdict.outcome is variant.outcome for _, verdict in trials)
    finally:
        STATES["busy"].cache_clear()


def lost_from(files: Files, number: int) -> Fault:
    batch = next(batch for batch in batches(files) if batch.number == number)
    data = files[batch.file]
    return Fault("last segment", "tail zeroed", "", {batch.file: data[: batch.start].ljust(len(data), b"\0")})


def test_disk_sweep_judge_excuses_only_recent_unmarked_log_tail(monkeypatch: Patch) -> None:
    state, judge = STATES["busy"](), Judge()
    marked, last = synced_batch(state.files), list(batches(state.files))[-1]
    assert judge.verdict(state, lost_from(state.files, marked + 1)).outcome is Outcome.EXCLUDED
    aged = {key: tuple(each._replace(age_s=1.1) for each in syncs) for key, syncs in state.promises.items()}
    assert (
        judge.verdict(replace(state, promises=aged), lost_from(state.files, marked + 1)).outcome
        is Outcome.LOSS
    )

    lost_tail_unnoticed(monkeypatch)
    assert judge.verdict(state, lost_from(state.files, marked)).outcome is Outcome.LOSS
    monkeypatch.setattr(recovery.StoredSegment, "is_torn", lambda self, offset: True)
    flip = Fault(
        "last batch", "bit flipped", "", {last.file: flipped(state.files[last.file], last.start + 55)}
    )
    assert judge.verdict(state, flip).outcome is Outcome.LOSS
