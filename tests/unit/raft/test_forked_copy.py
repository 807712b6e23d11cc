"""A restarted follower saves its history before a leader that was rolled back overwrites it."""

from __future__ import annotations

import contextlib
import copy
import errno
import itertools
import random
from collections.abc import Iterator

import pytest

from raftcoord.backup.offline_reader import read_data_directory
from raftcoord.raft import replication
from raftcoord.raft.fork_keeper import RETRY_S
from raftcoord.storage.data_directory import DataDirectory, Excluded
from raftcoord.storage.forked_copy import ForkedCopy, list_forked_copies
from raftcoord.storage.journal.memory_log import NO_OP
from raftcoord.testing.world.faulty_disk import FaultyDisk, PowerFailure
from tests.support.forked_cluster import LONG, commit, fork, reconnect
from tests.support.manual_cluster_fixtures import world
from tests.support.manual_replica import SeededRng, WorstCase
from tests.support.manual_world import World

SEGMENT_BYTES = 8192
BOTH_MESSAGES = pytest.mark.parametrize("compacted", ["", "A"], ids=["append", "snapshot"])


@pytest.fixture
def cluster() -> Iterator[World]:
    """A cluster in which C has a snapshot and several segments."""
    with world(segment_bytes=SEGMENT_BYTES) as running:
        running.elect("A")
        commit(running, "A", b"early", 2)
        running["C"].snapshot()
        for _ in range(2):
            commit(running, "A", b"x" * 3000, 1)
        yield running


def recoverable(disk: FaultyDisk, path: str = "/data") -> list[bytes]:
    """Return the values that `recover` finds in an intact directory."""
    found = read_data_directory(disk, path)
    assert found.defects == ()
    chunks = found.snapshots.read() if found.snapshot_index else ()
    return [*(chunk[1:] for chunk in chunks), *(value for _, value in found.payloads())]


def copies(disk: FaultyDisk) -> list[list[bytes]]:
    return [recoverable(disk, path) for path in list_forked_copies(disk, "/data")]


def fork_while_down(cluster: World, *, lost: int = LONG + 1, new: int = 1, **options: str) -> list[bytes]:
    """Fork the history, and restart C, which forgets its commit index. Return the values that C had."""
    fork(cluster, lost=lost, new=new, **options)
    original = list(cluster["C"].applied)
    cluster.crash("C")
    cluster.restart("C")
    return original


def leave_free(disk: FaultyDisk, free_bytes: int) -> None:
    disk.capacity_bytes = sum(len(inode.current) for inode in set(disk.files.values())) + free_bytes


def assert_caught_up(cluster: World) -> None:
    assert cluster["C"].applied == cluster["A"].applied
    assert (cluster["C"].user.failures, cluster["C"].engine.status().forked_copy_error) == ([], "")


@BOTH_MESSAGES
def test_each_fork_gets_a_copy_that_survives_compaction_and_power_loss(
    cluster: World, compacted: str
) -> None:
    originals = []
    for _ in range(2):
        originals.append(fork_while_down(cluster, compacted=compacted))
        reconnect(cluster)
        assert_caught_up(cluster)
        for _ in range(3):
            commit(cluster, "A", b"y" * 3000, 1)
        cluster["C"].snapshot()
    cluster.crash("C", power=False)
    assert copies(cluster["C"].disk) == originals


def test_snapshot_that_replaces_only_an_uncommitted_tail_needs_no_copy(cluster: World) -> None:
    cluster.isolate("A")
    cluster.write("A", *[b"uncommitted"] * (LONG - 1))
    cluster.elect("B", "BC")
    cluster["B"].snapshot()
    reconnect(cluster)
    assert cluster["A"].engine.status().snapshot_index == cluster["B"].commit_index
    assert copies(cluster["A"].disk) == []


@pytest.mark.parametrize("has_links", [True, False])
def test_copy_links_only_immutable_files(
    cluster: World, has_links: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftcoord.storage.forked_copy._PIECE_BYTES", 1000)  # real files have many pieces

    def refuse_links(kind: str, path: str) -> None:
        if kind == "link" and not has_links:
            raise OSError(errno.EPERM, "no hard links")

    original, disk = fork_while_down(cluster), cluster["C"].disk
    disk.on_operation, before = refuse_links, set(disk.files.values())
    reconnect(cluster)
    assert copies(disk) == [original]
    files = sorted(path for path in disk.files if "forked" in path and path.endswith((".log", ".snap")))
    *full, last, snapshot = (disk.files[path] in before for path in files)
    assert (set(full), last, snapshot) == ({has_links}, False, has_links)


def test_no_replica_starts_from_a_copy(cluster: World) -> None:
    fork_while_down(cluster)
    reconnect(cluster)
    (path,) = list_forked_copies(cluster["C"].disk, "/data")
    with pytest.raises(Excluded, match="raftcoord recover --data-dir"):
        DataDirectory.open(disk=cluster["C"].disk, rng=SeededRng(""), path=path, name="C")


@BOTH_MESSAGES
def test_replica_without_space_keeps_its_log_until_the_copy_fits(
    cluster: World, caplog: pytest.LogCaptureFixture, compacted: str
) -> None:
    original, disk = fork_while_down(cluster, compacted=compacted), cluster["C"].disk
    leave_free(disk, 3 * SEGMENT_BYTES)  # enough to write the copy, but not to replace the linked files
    reconnect(cluster)
    cluster.settle(RETRY_S)
    assert "the copy needs" in cluster["C"].engine.status().forked_copy_error
    assert (caplog.text.count("rollback_suspected"), caplog.text.count("forked_copy_failed")) == (1, 2)
    commit(cluster, "A", b"the leader compacts beyond C's log", 2 * LONG)
    cluster["A"].snapshot()
    cluster.settle(0.5)
    cluster.crash("C", power=False)
    leave_free(disk, 3 * SEGMENT_BYTES)
    cluster.restart("C", "A", "B")
    cluster.settle(0.5)
    assert (recoverable(disk), copies(disk), disk.full_count) == (original, [], 0)
    disk.heal()
    cluster.settle(RETRY_S)
    assert copies(disk) == [original]
    commit(cluster, "A", b"later", 1)
    assert_caught_up(cluster)


def fork_with_same_term(cluster: World, *, lost: int) -> int:
    """Give both histories a term 2, which begins at different entries. Return the last common entry."""
    images = {name: cluster[name].disk_state() for name in "AB"}
    common = cluster["C"].commit_index
    commit(cluster, "A", b"lost", 1)
    cluster.restart_all()
    cluster.elect("A")
    commit(cluster, "A", b"lost", lost)
    for name, image in images.items():
        cluster.crash(name)
        cluster[name].set_disk_state(image)
        cluster.restart(name)
    for _ in range(3):
        cluster.join("AB")
        cluster.elect("A", "AB")
        commit(cluster, "A", b"new", 2)
        if cluster["A"].term < 4:
            cluster.cut("AB")
            cluster.settle(2)
    cluster.crash("C")
    cluster.restart("C")
    assert cluster["A"].journal.term_at(common + 2) == cluster["C"].journal.term_at(common + 2)
    return common


def test_last_committed_entry_is_compared_although_its_term_matches(cluster: World) -> None:
    fork_with_same_term(cluster, lost=LONG)
    original = recoverable(cluster["C"].disk)
    reconnect(cluster)
    assert "has forked" in str(*cluster["C"].user.failures)
    assert recoverable(cluster["C"].disk) == original


@pytest.mark.parametrize("restarted", ["", "A", "C"])
def test_heartbeat_beyond_the_conflict_commits_nothing_of_the_old_history(
    cluster: World, monkeypatch: pytest.MonkeyPatch, restarted: str
) -> None:
    """The leader's first append ends within the term that both histories have."""
    common = fork_with_same_term(cluster, lost=2 * LONG)
    cluster["A"].engine._replication._progress["C"].next_index = cluster["C"].commit_index + 1
    monkeypatch.setattr(replication, "APPEND_ENTRIES", common + 2 - cluster["C"].commit_index)
    leave_free(cluster["C"].disk, SEGMENT_BYTES)
    reconnect(cluster)
    assert cluster["C"].engine.status().forked_copy_error
    assert max(cluster["A"].match_index("C"), cluster["C"].commit_index) <= common
    if restarted == "C":
        cluster["A"].engine._replication._progress["C"].match_index = common
        cluster.crash("C")
        cluster.restart("C", "A", "B")
    if restarted == "A":
        cluster.crash("A")
        cluster.restart("A", "B", "C")
        cluster.elect("A", "AB")
        cluster["A"].engine._replication._progress["C"].next_index = common + 3
    cluster["C"].disk.heal()
    cluster.settle(RETRY_S + 1)
    assert_caught_up(cluster)
    assert cluster["C"].engine._follower._compared_index is None


@BOTH_MESSAGES
def test_restart_during_a_failing_copy_does_not_splice_the_histories(cluster: World, compacted: str) -> None:
    images = {name: cluster[name].disk_state() for name in "AB"}
    commit(cluster, "A", b"lost", 2 * LONG)
    cluster.restart_all()
    cluster.elect("A")
    commit(cluster, "A", b"lost", 3)
    for name, image in images.items():
        cluster.crash(name)
        cluster[name].set_disk_state(image)
    cluster.restart_all()
    cluster.isolate("C")
    cluster.elect("A", "AB")
    leave_free(cluster["C"].disk, SEGMENT_BYTES)
    reconnect(cluster)
    assert cluster["C"].engine.status().forked_copy_error
    commit(cluster, "A", b"new", 2 * LONG + 3)
    assert cluster["A"].log[-1][1:] == cluster["C"].log[-1][1:]
    cluster.crash("C")
    for name in compacted:
        cluster[name].snapshot()
    cluster.restart_all()
    cluster.elect("A")
    cluster.settle(1)
    assert_caught_up(cluster)


def test_replica_that_is_elected_while_its_copy_fails_gives_up_the_copy(cluster: World) -> None:
    original = fork_while_down(cluster)
    leave_free(cluster["C"].disk, SEGMENT_BYTES)
    reconnect(cluster)
    cluster["C"].journal.append(NO_OP)  # as a new leader does
    cluster.isolate("C")
    cluster.settle(RETRY_S)
    assert (cluster["C"].engine.status().forked_copy_error, recoverable(cluster["C"].disk)) == ("", original)


@pytest.mark.parametrize("elected", ["before the compaction", "after the compaction"])
def test_fork_is_found_although_the_leader_has_a_snapshot_beyond_the_followers_log(elected: str) -> None:
    """The leader has compacted the start of the fork, as after a backup, but still has C's last indexes."""
    with world(trailing_log_bytes=3000) as cluster:
        cluster.elect("A")
        originals = []
        for _ in range(2):
            forked_at = cluster["A"].journal.last_index
            originals.append(fork_while_down(cluster, lost=30, new=40, compacted="AB"))
            if elected == "after the compaction":
                cluster.crash("A")
                cluster.restart("A", "B")
                cluster.elect("B", "AB")
            assert cluster[cluster.leaders()[0]].journal.first_index > forked_at + 5
            reconnect(cluster)
            assert copies(cluster["C"].disk) == originals
            assert_caught_up(cluster)


@pytest.mark.parametrize("is_probe_lost", [False, True])
@pytest.mark.parametrize("lost", [9, 10, 11, 30, 37, 38, 39, 40, 45])
def test_probe_before_a_snapshot_does_not_splice_histories_with_the_same_term(
    lost: int, is_probe_lost: bool
) -> None:
    """C's log ends around the leader's first entry (10 lost writes) or its last entry (39)."""
    with world(trailing_log_bytes=3000) as cluster:
        cluster.elect("A")
        original = fork_while_down(cluster, lost=lost, new=40, elections="B", compacted="AB")
        (_, first, term), (_, last, _) = cluster["A"].log[0], cluster["A"].log[-1]
        assert (cluster["C"].log[-1][1:], last) == ((first + lost - 10, term), first + 29)
        if is_probe_lost:
            replication = cluster["A"].engine._replication
            replication.connected.add("C")
            replication.request_heartbeat()
            replication.send()
            replication.peer_down("C")
            cluster.settle(0.5)
        reconnect(cluster)
        if lost <= 10:  # no entry is left to compare
            assert_caught_up(cluster)
        else:
            assert "has forked" in str(*cluster["C"].user.failures)
            assert (cluster["A"].match_index("C"), recoverable(cluster["C"].disk)) == (0, original)


@pytest.mark.parametrize("behind", [0, 5, 100])
def test_follower_whose_acknowledgments_were_all_lost_catches_up(behind: int) -> None:
    """The nearest healthy history: C has entries of the leader's term, unknown to the leader."""
    with world(trailing_log_bytes=3000) as cluster:
        for leader in "AB":
            cluster.elect(leader)
            commit(cluster, leader, b"unacknowledged", 40)
            cluster.isolate("C")
            replication = cluster[leader].engine._replication
            replication._progress["C"] = replication._initial_progress()
            replication._progress["C"].next_index = 2
            commit(cluster, leader, b"missed", behind)
            cluster[leader].snapshot()
            reconnect(cluster)
            assert_caught_up(cluster)
        assert copies(cluster["C"].disk) == []


def test_restarted_leader_with_the_longest_uncommitted_tail_needs_no_copy(cluster: World) -> None:
    for deposed, successor in ("AB", "BA"):
        commit(cluster, deposed, b"committed", LONG)
        cluster.isolate(deposed)
        cluster.write(deposed, *[b"uncommitted"] * (LONG - 1))
        cluster.crash(deposed)
        cluster.elect("C")
        cluster.crash("C")
        cluster.restart("C", successor)
        cluster.elect(successor)  # probes at the first uncommitted entry
        cluster.restart(deposed)
        reconnect(cluster)
        assert (cluster[deposed].applied, copies(cluster[deposed].disk)) == (cluster[successor].applied, [])


@pytest.mark.parametrize("fault", ["power failure", "kill", "I/O error"])
def test_copy_that_is_interrupted_at_any_step_is_finished_by_the_next_attempt(
    cluster: World, fault: str
) -> None:
    original, recovered = fork_while_down(cluster), cluster["C"].engine._recovered
    cluster.crash("C")

    def write(disk: FaultyDisk) -> None:
        ForkedCopy(disk, recovered.directory, recovered.journal, recovered.store.latest).write()

    for step in itertools.count():
        disk = copy.deepcopy(cluster["C"].disk)
        for attempt in range(2):
            disk.operations.clear()
            disk.fail(OSError(errno.EIO, "") if fault == "I/O error" else PowerFailure(), after=step)
            with contextlib.suppress(OSError, PowerFailure):
                write(disk)
            if not attempt:
                was_interrupted = len(disk.operations) > step
            if fault == "power failure":
                disk.lose_power(random.Random(step))
            disk.kill()
            assert copies(disk) in ([], [original]), step
        write(disk)
        disk.lose_power(WorstCase())
        assert (recoverable(disk), copies(disk)) == (original, [original]), step
        if not was_interrupted:
            break
    assert step > 20


def test_failed_copy_frees_its_space(cluster: World) -> None:
    def fail_last_segment(kind: str, path: str) -> None:
        if kind == "sync" and "forked" in path:
            raise OSError(errno.EDQUOT, "over quota")

    original, disk = fork_while_down(cluster), cluster["C"].disk
    disk.on_operation = fail_last_segment
    reconnect(cluster)
    assert cluster["C"].engine.status().forked_copy_error == "over quota"
    assert (recoverable(disk), [path for path in disk.files if "forked" in path]) == (original, [])
