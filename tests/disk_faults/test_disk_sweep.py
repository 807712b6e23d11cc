"""A seeded sample of the disk fault sweep, and downgrades to the previous release.

`make disk-sweep` runs every trial.
"""

import shlex
from collections.abc import Callable

import pytest

from jepsen_tests.releases import is_in_git_history
from raftcoord.storage.errors import DurableMark, LogEndUnproven
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.repair import enforce_floor_term
from raftcoord.storage.vote_floor import VoteFloor
from raftcoord.testing.world.faulty_disk import FaultyDisk
from tests.disk_faults.disk_sweep import old_releases
from tests.disk_faults.disk_sweep.cluster import State, running
from tests.disk_faults.disk_sweep.directory import Files, identity_of, promises_by_batch
from tests.disk_faults.disk_sweep.faults import (
    NO_FAULT,
    Fault,
    corrupt_location,
    corrupt_log,
    corrupt_snapshot,
    lost_tail,
)
from tests.disk_faults.disk_sweep.judge import Judge, Outcome
from tests.disk_faults.disk_sweep.states import STATES
from tests.disk_faults.disk_sweep.trials import GROUPS, run_group

pytestmark = pytest.mark.slow

SEED = 1
SHARES = {"crash": 0.15, "running": 0.03, "crash_and_fault": 0.02}  # by family of groups
DEFAULT_SHARE = 0.04
PREVIOUS_RELEASE = old_releases.RELEASES[-1]


def require(release: str) -> None:
    if not is_in_git_history(release):
        pytest.skip(f"the Git history of this checkout does not include release {release}")


@pytest.mark.parametrize("group", GROUPS)
def test_sampled_disk_faults_heal_without_data_loss(group: str) -> None:
    family = group.partition("/")[0]
    if family in old_releases.RELEASES:
        require(family)
    verdicts = list(run_group(group, share=SHARES.get(family, DEFAULT_SHARE), seed=SEED))
    failures = [
        f'{outcome.value}: {detail}\n  make disk-sweep SWEEP_ARGS="{group} --only {shlex.quote(trial)}"'
        for trial, (outcome, detail) in verdicts
        if outcome.is_failure
    ]
    assert verdicts
    assert not failures, "\n".join(failures)


@pytest.mark.parametrize(
    ("group", "fault"),
    [
        ("crash_and_fault/log_repair", "then starts: missing"),  # only the corrupt log names the members
        ("crash_and_fault/rejoin", "then journal/: reverted"),  # old files appear after they were archived
        ("crash_and_fault/rejoin", "then spare segment: reverted"),  # the old log under the new identity
        ("crash_and_fault/grown_rejoin", "then identity: reverted"),  # the new log under the old identity
    ],
)
def test_second_disk_fault_during_recovery_is_survived_at_every_step(group: str, fault: str) -> None:
    verdicts = dict(run_group(group, only=fault))
    assert verdicts
    assert not {trial: verdict for trial, verdict in verdicts.items() if verdict.outcome.is_failure}


def test_replica_rejoins_after_a_rollback_although_a_repair_hides_its_location() -> None:
    state = STATES["young"]()
    with running(state.with_fault(corrupt_location(state.files)), seed=4) as cluster:
        cluster.start(state.victim)
        cluster.idle()
        repaired = cluster.save()
    assert "promise" in repaired.files
    verdict = Judge().verdict(repaired, Fault("starts", "missing", "", {"starts": None}))
    assert verdict.outcome is Outcome.REJOINED, verdict


@pytest.mark.parametrize("term", [2, 3])
def test_vote_floor_prevents_voting_in_its_term_after_hard_state_loss(term: int) -> None:
    disk = FaultyDisk()
    disk.make_directory("/data")
    floor = VoteFloor(disk, "/data")
    floor.raise_to(DurableMark(3, 1, 1))
    journal = Journal.open(disk=disk, directory="/data", segment_bytes=65536, snapshot=None)
    journal.set_hard_state(term, None)
    if term < 3:
        with pytest.raises(LogEndUnproven):
            enforce_floor_term(journal, floor, "/data")
    else:
        enforce_floor_term(journal, floor, "/data")
        assert journal.vote == ""


@pytest.mark.parametrize("name", ["young", "several_segments", "after_vote"])
def test_disk_sweep_wal_reader_matches_replica_memory(name: str) -> None:
    state = STATES[name]()
    read, observed = promises_by_batch(state.files), state.promises[identity_of(state.files)]
    assert [read[each.batch] for each in observed] == [each.promise for each in observed]


@pytest.mark.parametrize(
    ("damage", "has_caught_up"),
    [(lambda files: NO_FAULT, True), (corrupt_log, False), (corrupt_snapshot, True), (lost_tail, True)],
    ids=["used", "catching_up", "repaired", "rejoined"],
)
def test_downgrade_to_previous_release_opens_healed_data_directory(
    damage: Callable[[Files], Fault], has_caught_up: bool
) -> None:
    require(PREVIOUS_RELEASE)
    state: State = old_releases.upgraded(PREVIOUS_RELEASE)
    with running(state.with_fault(damage(state.files)), seed=4) as cluster:
        if has_caught_up:
            cluster.start(*cluster.hosts)
            cluster.settle()
            cluster.kill(*state.stale)
            assert cluster.write(5)
        else:
            cluster.start(state.victim)
        cluster.idle()
        left = cluster.save()
    assert ("promise" in left.files) != has_caught_up
    assert (identity_of(left.files) != identity_of(state.files)) == (damage is lost_tail)
    downgraded = old_releases.run_on(PREVIOUS_RELEASE, left)
    verdict = Judge().verdict(downgraded, NO_FAULT, must_keep=identity_of(left.files))
    assert not verdict.outcome.is_failure, verdict
