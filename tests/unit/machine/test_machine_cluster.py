"""The cluster version in the log and in snapshots, and releases that do not support it."""

import msgpack
import pytest

from raftcoord.machine import Machine, MachineError
from raftcoord.machine.outcome import HashCheckFinished, HashCheckStarted
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.cluster import BeginCluster, BeginComparison, EndComparison, RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.versions import THIS_RELEASE, Release
from tests.support.machine_harness import Harness, by_leader, entry, restored, snapshot

NEXT = Release("7.0.0", (*THIS_RELEASE.first_releases, "7.0.0"))
TOO_OLD = (
    rf"version {NEXT.max_version}, .* up to {THIS_RELEASE.max_version}: install raftcoord 7\.0\.0 or newer"
)
RUN = 5


def checking_harness() -> Harness:
    harness = Harness()
    harness.machine.run_id = RUN
    return harness


def begin(harness: Harness, *runs: int) -> HashCheckStarted | HashCheckFinished | None:
    """Start a corruption check and return this machine's part in it."""
    comparisons = harness.apply(by_leader(BeginComparison(list(runs)))).hash_checks
    return comparisons[0] if comparisons else None


def test_cluster_version_never_decreases() -> None:
    machine = Machine(KINDS, NEXT)
    assert machine.version == 1
    for version, after in ((2, 2), (1, 2), (2, 2), (3, 3)):
        applied = machine.apply(0, [by_leader(RaiseVersion(version, "7.0.0"))])
        assert applied.results == [(Code.OK, after)]
        assert machine.version == after


def test_cluster_identity_and_counter_are_initialized_only_once(harness: Harness) -> None:
    assert Machine(KINDS).is_new
    harness.apply(by_leader(BeginCluster(0xC0FFEE, 10**15)))
    assert not harness.machine.is_new
    assert harness.open().session == 10**15 + 1
    harness.apply(by_leader(BeginCluster(5, 7)))  # from a leader that did not know of the first entry
    harness.restore()
    assert harness.machine.identity == "c0ffee"
    assert harness.open().session == 10**15 + 2


def test_older_release_stops_at_unsupported_version_upgrade_entry() -> None:
    machine = Machine(KINDS)
    with pytest.raises(MachineError, match=TOO_OLD):
        machine.apply_entry(entry(0, by_leader(RaiseVersion(NEXT.max_version, "7.0.0"))))
    assert machine.version == 1


def test_older_release_rejects_snapshot_after_cluster_version_upgrade() -> None:
    newer = Machine(KINDS, NEXT)
    assert restored(snapshot(newer)).version == 1  # a downgrade is still possible
    newer.apply(0, [by_leader(RaiseVersion(NEXT.max_version, "7.0.0"))])
    with pytest.raises(ValueError, match=TOO_OLD):
        restored(snapshot(newer))
    again = Machine(KINDS, NEXT)
    again.restore([snapshot(newer)])
    assert again.version == NEXT.max_version


def test_snapshot_bytes_do_not_depend_on_unused_object_kinds() -> None:
    older, newer = Machine(KINDS[:2]), Machine(KINDS)
    assert snapshot(older) == snapshot(newer)
    unpacker = msgpack.Unpacker()
    unpacker.feed(snapshot(newer))
    assert unpacker.unpack()[2] == THIS_RELEASE.first_releases[0]


def test_hash_check_runs_only_on_listed_replicas_but_is_always_counted() -> None:
    harness = checking_harness()
    assert begin(harness, 1, 2) is None
    frozen = begin(harness, RUN, 2)
    assert frozen.number == harness.machine.comparisons == 2


def test_hash_check_sees_state_at_its_position_within_batch() -> None:
    harness = checking_harness()
    client = harness.open()
    client.send(variable.Set(b"v", b"\x01"))
    client.send(variable.Set(b"w", b"\x01"))
    other = restored(snapshot(harness.machine))
    other.apply(0, [by_leader(BeginComparison([]))])
    change = [client.session, 3, 0, variable.Set(b"v", b"\x02")]
    applied = harness.machine.apply_entry(entry(0, by_leader(BeginComparison([RUN])), change))
    client.sequence = 3
    client.send(variable.Delete(b"w"))
    (frozen,) = applied.hash_checks
    assert b"".join(frozen.slices) == snapshot(other)


def test_hash_check_is_skipped_or_aborted_by_snapshot_write() -> None:
    harness = checking_harness()
    for number in range(3):
        harness.open().send(variable.Set(bytes([number + 1]), b"\x01"))
    writing = harness.machine.begin_snapshot()
    assert begin(harness, RUN) == HashCheckStarted(1, None)
    assert len(b"".join(writing)) > 100
    frozen = begin(harness, RUN)
    written = snapshot(harness.machine)
    with pytest.raises(RuntimeError, match="a newer snapshot"):
        list(frozen.slices)
    assert snapshot(harness.machine) == written
    assert harness.machine._context.cow.is_at_rest


def test_hash_check_end_is_reported_without_changing_state(harness: Harness) -> None:
    before = snapshot(harness.machine)
    applied = harness.apply(by_leader(EndComparison(7, b"d" * 32, 1)))
    assert applied.hash_checks == [HashCheckFinished(7, b"d" * 32, 1)]
    assert snapshot(harness.machine) == before
