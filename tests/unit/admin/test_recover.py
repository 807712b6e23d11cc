"""Disaster recovery: choosing the most up-to-date data directory, and reporting possible data loss."""

import contextlib
import dataclasses
import errno
import fcntl
import os
import re
from pathlib import Path

import msgspec
import pytest

from raftcoord.backup.backup_file import BackupError
from raftcoord.backup.recover import _replay, compare_data_directories, compare_replicas, recover
from raftcoord.cli.app import run as run_command
from raftcoord.machine import Machine
from raftcoord.members.membership import Member, Membership
from raftcoord.members.membership_log import encode_membership_entry
from raftcoord.objects.kinds import KINDS
from raftcoord.protocol.sessions import OpenSession
from raftcoord.protocol.versions import OLDEST_SERVED_VERSION
from raftcoord.runtime import ReadOnlyDisk, Runtime
from raftcoord.storage.data_directory import DataDirectory, read_owner
from raftcoord.storage.errors import FatalError
from raftcoord.storage.journal.journal import Journal
from raftcoord.storage.journal.memory_log import COMMAND, NO_OP, UNCOMMITTED_COMMANDS_MAX
from raftcoord.storage.journal.synced_mark import SyncedMark
from raftcoord.storage.rejoin import mark_for_rejoin
from tests.support.machine_harness import by_leader, entry, snapshot

NOW_MS = 1_790_000_000_000


def open_journal(directory: str) -> Journal:
    return Journal.open(disk=Runtime().disk, directory=directory, segment_bytes=65_536, snapshot=None)


def make_cluster(root: Path, logs: dict[str, list[int]]) -> dict[str, str]:
    """Create data directories whose log entries have these terms, and return their paths by replica name."""
    runtime = Runtime()
    paths = {name: str(root / name) for name in logs}
    opened = [
        DataDirectory.open(disk=runtime.disk, rng=runtime.rng, path=path, name=name)
        for name, path in paths.items()
    ]
    for data, terms in zip(opened, logs.values(), strict=True):
        data.record_members({each.name: each.identity for each in opened})
        journal = open_journal(data.journal_directory)
        for index, term in enumerate(terms, start=1):
            nonce = (100 * term + index).to_bytes(16, "big")
            journal.add(COMMAND + entry(0, by_leader(OpenSession(nonce, 1000, "c"))), index, term)
        journal.sync()
        journal.close()
    for data in opened:
        data.close()
    return paths


def refusal(*directories: str) -> str:
    """Return the error message with which the comparison of these directories fails."""
    with pytest.raises(BackupError) as refused, compare_data_directories(directories):
        pass
    return str(refused.value)


def test_recover_prefers_newest_term_over_longest_log(tmp_path: Path) -> None:
    paths = make_cluster(tmp_path, {"r1": [1, 1, 1, 1, 1], "r2": [1, 1, 2], "r3": [1]})
    with compare_data_directories([paths["r1"], paths["r2"]]) as comparison:
        assert (comparison.most_up_to_date.id, comparison.most_up_to_date.last) == ("r2", (2, 3))
        assert comparison.verdict == (
            "No acknowledged write was lost, unless a directory is outdated or was ever rolled back: the "
            "data directories of 2 of 3 members were compared, and they are intact."
        )
        made = recover(comparison.most_up_to_date, str(tmp_path / "new"), "r9", now_ms=NOW_MS)
        assert (made.ended_sessions, made.counts["sessions"]) == (3, 0)
    with compare_data_directories([str(tmp_path / "new")]) as comparison:
        assert (comparison.voters, comparison.most_up_to_date.last) == (["r9"], (2, 3))
        assert comparison.has_all_acknowledged_writes


def test_recover_warns_of_possible_data_loss_without_quorum_of_directories(tmp_path: Path) -> None:
    paths = make_cluster(tmp_path, {"r1": [1, 1, 1], "r2": [1, 1, 2], "r3": [1]})
    with compare_data_directories([paths["r1"]]) as comparison:
        assert comparison.verdict == (
            "Writes may be missing: the data directories of 1 of 3 members were compared. Any writes after "
            "entry 3 are lost. If you have the data directory of r2 or r3, add it."
        )
    log = next(Path(paths["r1"], "journal").iterdir())
    data = bytearray(log.read_bytes())
    data[4096 + 40] ^= 1  # in the only batch, so it looks like a torn write
    log.write_bytes(data)
    Path(paths["r3"], "identity").write_text("nonsense")
    with compare_data_directories([paths["r1"], paths["r3"]]) as comparison:  # r3 has lost only its identity
        assert comparison.most_up_to_date.path == paths["r3"]
        assert not comparison.has_all_acknowledged_writes


def test_recover_counts_a_member_once_although_it_has_had_two_identities(tmp_path: Path) -> None:
    paths = make_cluster(tmp_path, {"r1": [1, 1], "r2": [1, 1], "r3": [1]})
    with compare_data_directories([paths["r1"]]) as comparison:
        damaged = dataclasses.replace(
            comparison.most_up_to_date, defects=("corrupt",), peers_met=frozenset({"r3~d31dd92d"})
        )
        assert "1 of 3 members were compared" in compare_replicas((damaged,)).verdict


def test_recover_does_not_count_corrupt_directory_toward_quorum(tmp_path: Path) -> None:
    """The corrupt log may have been longer."""
    paths = make_cluster(tmp_path, {"r1": [1, 1, 1], "r2": [1, 1, 2], "r3": [1]})
    journal = open_journal(f"{paths['r1']}/journal")
    journal.add(COMMAND + entry(0), 4, 1)  # a second batch proves that the first was complete
    journal.sync()
    journal.close()
    log = next(Path(paths["r1"], "journal").iterdir())
    data = bytearray(log.read_bytes())
    data[4096 + 40] ^= 1
    log.write_bytes(data)
    with compare_data_directories([paths["r1"], paths["r2"]]) as comparison:
        assert comparison.most_up_to_date.path == paths["r2"]
        assert comparison.verdict.startswith("Writes may be missing: the data directories of 2 of 3 members")


def test_recover_does_not_count_directory_of_replaced_member(tmp_path: Path) -> None:
    paths = make_cluster(tmp_path, {"r1": [1, 1], "r2": [1, 1], "r3": [1]})
    journal = open_journal(f"{paths['r1']}/journal")
    ids = {"r1": "r1", "r2": "r2", "r3~0a1b2c3d": "r3"}
    members = tuple(Member(id=identifier, name=name, identity=name) for identifier, name in ids.items())
    journal.add(encode_membership_entry(Membership(members=members)), 3, 1)
    journal.sync()
    journal.close()
    with compare_data_directories([paths["r1"], paths["r3"]]) as comparison:
        assert comparison.absent == ["r2", "r3~0a1b2c3d"]
        assert not comparison.has_all_acknowledged_writes
        assert comparison.verdict.endswith("If you have the data directory of r2 or r3, add it.")


def test_recover_rejects_duplicate_or_foreign_data_directories(tmp_path: Path) -> None:
    one = make_cluster(tmp_path / "one", {"r1": [1], "r2": [1]})
    two = make_cluster(tmp_path / "two", {"r1": [1], "r2": [1]})
    three = make_cluster(tmp_path / "three", {"r3": [1]})
    for foreign in (two["r2"], three["r3"]):
        text = refusal(one["r1"], foreign)
        assert "belong to different clusters: pass only data directories of one cluster" in text
    assert "the same data directory was given twice: list each one once" in refusal(
        one["r1"], f"{one['r1']}/"
    )


def test_recover_reads_directory_archived_for_rejoin(tmp_path: Path) -> None:
    """The abandoned directory counts until the replica has rejoined, and so has all the data again."""
    paths = make_cluster(tmp_path, {"r1": [1, 1], "r2": [1], "r3": [1]})
    runtime, old = Runtime(), paths["r1"]
    mark_for_rejoin(runtime.disk, old, ["h:1"])
    again = DataDirectory.open(disk=runtime.disk, rng=runtime.rng, path=old, name="r1")
    open_journal(again.journal_directory).close()
    again.close()
    with compare_data_directories([*paths.values()]) as comparison:
        assert comparison.most_up_to_date.path == f"{old}/given_up"
        assert "set this data aside" in comparison.most_up_to_date.defects[0]  # it may have been rolled back
    again = DataDirectory.open(disk=runtime.disk, rng=runtime.rng, path=old, name="r1")
    again.record_members({"r1": "1" * 32})
    again.close()
    Path(old, "given_up").rename(Path(old, "kept"))
    assert "there is no data in" in refusal(old)


def test_recover_rejects_empty_directory_and_unknown_log_entries(tmp_path: Path) -> None:
    paths = make_cluster(tmp_path, {"r1": [], "r2": [1]})
    assert "there is no data in" in refusal(paths["r1"])
    with compare_data_directories([paths["r2"]]) as comparison:
        entries = comparison.most_up_to_date.entries
        unknown = (COMMAND + msgspec.msgpack.encode((0, [[0, 0, 0, [999_999]]])), 2, 1)
        newer = type(comparison.most_up_to_date)(
            path=comparison.most_up_to_date.path,
            owner=comparison.most_up_to_date.owner,
            term=1,
            snapshots=comparison.most_up_to_date.snapshots,
            entries=(*entries, unknown),
            defects=(),
        )
        with pytest.raises(BackupError, match="use the release that the old replicas ran"):
            recover(newer, str(tmp_path / "new"), "r1")
    assert not (tmp_path / "new").exists()


def test_read_only_disk_rejects_all_modifications(tmp_path: Path) -> None:
    disk, path = ReadOnlyDisk(), tmp_path / "file"
    path.write_bytes(snapshot(Machine(KINDS)))
    file = disk.open(str(path))
    with pytest.raises(OSError, match="Bad file descriptor"):
        file.pwrite(b"x", 0)
    file.close()
    for change in (
        lambda: disk.open(str(path), create=True),
        lambda: disk.make_directory(str(tmp_path / "new")),
        lambda: disk.remove(str(path)),
        lambda: disk.rename(str(path), str(tmp_path / "other")),
        lambda: disk.sync_directory(str(tmp_path)),
    ):
        with pytest.raises(OSError, match="Read-only file system"):
            change()
    assert list(tmp_path.iterdir()) == [path]


def test_recover_locks_data_directory_on_nfs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """NFS refuses an exclusive lock on a file that is open read-only."""
    path, flock = make_cluster(tmp_path, {"r1": [1]})["r1"], fcntl.flock

    def flock_of_nfs(descriptor: int, operation: int) -> None:
        if fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
            raise OSError(errno.EBADF, os.strerror(errno.EBADF))
        flock(descriptor, operation)

    monkeypatch.setattr(fcntl, "flock", flock_of_nfs)
    runtime = Runtime()
    with compare_data_directories([path]) as comparison:
        assert comparison.most_up_to_date.last == (1, 1)
        with pytest.raises(FatalError, match="in use by another process"):
            DataDirectory.open(disk=runtime.disk, rng=runtime.rng, path=path, name="r1")
    with contextlib.closing(DataDirectory.open(disk=runtime.disk, rng=runtime.rng, path=path, name="r1")):
        assert "is in use: stop its replica first" in refusal(path)


def test_recover_lock_error_suggests_copying_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = make_cluster(tmp_path, {"r1": [1]})["r1"]

    def refuse(descriptor: int, operation: int) -> None:
        raise OSError(errno.EBADF, os.strerror(errno.EBADF))

    monkeypatch.setattr(fcntl, "flock", refuse)
    opened = os.listdir("/dev/fd")
    assert re.search("cannot lock data directory .* pass a copy of the directory", refusal(path))
    assert os.listdir("/dev/fd") == opened


def test_recover_uses_diverged_replica_only_as_last_resort(tmp_path: Path) -> None:
    paths = make_cluster(tmp_path, {"r1": [1, 1], "r2": [1, 1], "r3": [1, 1, 1]})
    Path(paths["r3"], "differs").touch()
    with compare_data_directories(list(paths.values())) as comparison:
        assert (comparison.most_up_to_date.last, comparison.has_all_acknowledged_writes) == ((1, 2), True)
    with compare_data_directories([paths["r3"]]) as comparison:
        assert "diverged" in comparison.most_up_to_date.defects[0]
        assert not comparison.has_all_acknowledged_writes


def test_recover_shell_quotes_directories_in_suggested_commands(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old, new = make_cluster(tmp_path / "old data", {"r1": [1, 1]})["r1"], str(tmp_path / "new data")
    assert run_command(["recover", "--data-dir", old]) == 0
    assert f"raftcoord recover --data-dir '{old}' --yes --to NEW_DIR\n" in capsys.readouterr().out
    assert run_command(["recover", "--data-dir", old, "--yes", "--to", new]) == 0
    assert f"raftcoord serve --name r1 --data-dir '{new}'\n" in capsys.readouterr().out


def test_recover_rejects_log_without_commands(tmp_path: Path) -> None:
    """The recovered cluster would run at version 1, without authentication."""
    path = make_cluster(tmp_path, {"r1": []})["r1"]
    journal = open_journal(f"{path}/journal")
    journal.add(NO_OP, 1, 1)
    journal.sync()
    journal.close()
    assert "there is no data in" in refusal(path)


def test_recover_joins_logs_even_if_a_majority_looks_intact(tmp_path: Path) -> None:
    """Only the corrupt r3 has entries 3 and 4, as if the others had taken them for an unfinished write."""
    paths = make_cluster(tmp_path, {"r1": [1, 1], "r2": [1, 1], "r3": [1, 1]})
    journal = open_journal(f"{paths['r3']}/journal")
    for index in (3, 4):
        journal.add(COMMAND + entry(0), index, 1)
        journal.sync()
    journal.close()
    log = next(Path(paths["r3"], "journal").iterdir())
    data = bytearray(log.read_bytes())
    data[4096 + 40] ^= 1  # in the first batch
    log.write_bytes(data)
    with compare_data_directories(list(paths.values())) as comparison:
        assert comparison.most_up_to_date.last == (1, 4)


def append_batches(path: str, first: int, commands: list[bytes]) -> Path:
    """Append entries of term 1, each in its own batch, and return the segment file."""
    journal = open_journal(f"{path}/journal")
    for index, command in enumerate(commands, first):
        journal.add(command, index, 1)
        journal.sync()
    SyncedMark(Runtime().disk, path).write(journal.synced)
    journal.close()
    return min(Path(path, "journal").iterdir())


def corrupt(file: Path, value: bytes) -> None:
    file.write_bytes(file.read_bytes().replace(value, value.upper()))


def lose_tail(path: str, first: int, count: int) -> None:
    """Append entries that only the synced mark tells of afterwards."""
    segment = append_batches(path, first, [])
    before = segment.read_bytes()
    append_batches(path, first, [COMMAND + b"lost"] * count)
    segment.write_bytes(before)


def start_empty(path: str, name: str) -> DataDirectory:
    """Start a replica on an empty directory, and stop it before it has found a cluster."""
    runtime = Runtime()
    directory = DataDirectory.open(disk=runtime.disk, rng=runtime.rng, path=path, name=name)
    open_journal(directory.journal_directory).close()
    return directory


@pytest.mark.parametrize(
    ("shared", "last"), [(COMMAND + b"shared", 4), (NO_OP, 2)], ids=["same command", "same no-op"]
)
def test_recover_joins_directory_without_identity_only_if_it_shares_command(
    tmp_path: Path, shared: bytes, last: int
) -> None:
    """Any cluster can have a no-op at the same term and index, so its entries would otherwise be mixed in."""
    paths = make_cluster(tmp_path, {"r1": [], "r2": []})
    first = COMMAND + b"first"
    append_batches(paths["r1"], 1, [first, shared])
    corrupt(append_batches(paths["r2"], 1, [first, shared, COMMAND + b"3", COMMAND + b"4"]), b"first")
    Path(paths["r2"], "identity").unlink()
    with compare_data_directories(list(paths.values())) as comparison:
        assert comparison.most_up_to_date.last == (1, last)


def test_recover_warns_of_lost_tail_while_another_directory_may_have_it(tmp_path: Path) -> None:
    paths = make_cluster(tmp_path, {"r1": [1, 1], "r2": [1]})
    with compare_data_directories([paths["r1"]]) as comparison:
        assert comparison.avoidable_loss == "", "the log is intact"
    lose_tail(paths["r1"], 3, 3)
    with compare_data_directories([paths["r1"]]) as comparison:
        assert comparison.avoidable_loss == (
            "Entries are missing: the log had reached entry 5 of term 1, but is readable only up to entry 2 "
            "of term 1. The data directory of r2 may have more."
        )
    with compare_data_directories(list(paths.values())) as comparison:
        assert comparison.avoidable_loss == "", "no other directory exists"


@pytest.mark.parametrize("has_met_peers", [False, True])
def test_recover_warns_if_lost_tail_may_have_added_members(tmp_path: Path, has_met_peers: bool) -> None:
    path = make_cluster(tmp_path, {"r1": [1, 1]})["r1"]
    if has_met_peers:
        runtime = Runtime()
        directory = DataDirectory.open(disk=runtime.disk, rng=runtime.rng, path=path, name="r1")
        directory.record_peers_met()
        directory.close()
    lose_tail(path, 3, 1)
    with compare_data_directories([path]) as comparison:
        assert comparison.avoidable_loss.endswith("of another replica may have more.") == has_met_peers
        assert ("the damage hides which replicas were members" in comparison.verdict) == has_met_peers


def test_recover_ignores_directory_of_replica_that_started_empty(tmp_path: Path) -> None:
    """It has the name of a member, but none of that member's acknowledgments."""
    paths = make_cluster(tmp_path, {"r1": [1, 1], "r2": [1], "r3": [1]})
    empty = str(tmp_path / "empty")
    start_empty(empty, "r2").close()
    with compare_data_directories([paths["r1"], empty]) as comparison:
        assert (comparison.absent, comparison.has_all_acknowledged_writes) == (["r2", "r3"], False)
    append_batches(empty, 1, [COMMAND + b"foreign"])
    assert "belong to different clusters" in refusal(paths["r1"], empty)


@pytest.mark.parametrize(
    ("is_same_cluster", "entries", "is_archive_used"), [(True, 1, True), (True, 3, False), (False, 1, False)]
)
def test_recover_prefers_rejoin_archive_only_if_it_is_ahead_in_same_cluster(
    tmp_path: Path, is_same_cluster: bool, entries: int, is_archive_used: bool
) -> None:
    path, runtime = make_cluster(tmp_path, {"r1": [1, 1, 1], "r2": []})["r1"], Runtime()
    founders = dict(read_owner(runtime.disk, path).members)
    mark_for_rejoin(runtime.disk, path, ["h:1"])
    with contextlib.closing(start_empty(path, "r1")) as directory:
        directory.record_members(founders if is_same_cluster else {"r9": "9" * 32})
    append_batches(path, 1, [COMMAND + b"since the rejoin"] * entries)
    with compare_data_directories([path]) as comparison:
        assert comparison.replicas[0].path == (f"{path}/given_up" if is_archive_used else path)


def test_recover_reports_no_missing_entries_if_corrupt_batch_held_only_vote(tmp_path: Path) -> None:
    path = make_cluster(tmp_path, {"r1": [1, 1]})["r1"]
    journal = open_journal(f"{path}/journal")
    journal.set_hard_state(1, "candidate")
    journal.sync()
    journal.close()
    corrupt(append_batches(path, 3, [COMMAND + b"3", COMMAND + b"4"]), b"candidate")
    with compare_data_directories([path]) as comparison:
        assert comparison.most_up_to_date.last == (1, 4)
        assert not any("are missing" in defect for defect in comparison.replicas[0].defects)


@pytest.mark.parametrize("is_forked", [False, True])
def test_recover_tells_two_forks_from_tails_of_two_deposed_leaders(tmp_path: Path, is_forked: bool) -> None:
    length = UNCOMMITTED_COMMANDS_MAX + is_forked
    logs = {f"r{term}": [1, 1, *[term] * length] for term in (2, 3, 4)}
    with compare_data_directories([*make_cluster(tmp_path, logs).values()]) as comparison:
        groups = [[each.id for each in group] for group in comparison.histories()]
        assert groups == ([["r4"], ["r3"], ["r2"]] if is_forked else [["r2", "r3", "r4"]])
        assert [each.id for each in comparison.conflicts] == (["r2", "r3"] if is_forked else [])
        assert comparison.has_all_acknowledged_writes == (not is_forked)


def test_repeated_recover_keeps_first_result_and_never_mixes_results(tmp_path: Path) -> None:
    old = make_cluster(tmp_path, {"r1": [1, 1]})["r1"]
    first, second = tmp_path / "first", tmp_path / "second"

    def contents() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in first.rglob("*") if path.is_file()}

    with compare_data_directories([old]) as comparison:
        recover(comparison.most_up_to_date, str(first), "r1", now_ms=NOW_MS)
        before = contents()
        with pytest.raises(BackupError, match="already holds a replica's data"):
            recover(comparison.most_up_to_date, str(first), "r1", now_ms=NOW_MS)
        assert contents() == before
        recover(comparison.most_up_to_date, str(second), "r1", now_ms=NOW_MS)
    for other in (old, str(second)):
        assert "belong to different clusters" in refusal(str(first), other)


def test_recover_raises_an_old_cluster_version_only_in_the_new_directory(tmp_path: Path) -> None:
    old, new = make_cluster(tmp_path, {"r1": [1, 1]})["r1"], str(tmp_path / "new")
    with compare_data_directories([old]) as comparison:
        recover(comparison.most_up_to_date, new, "r1", now_ms=NOW_MS)
    for path, version in (old, 1), (new, OLDEST_SERVED_VERSION):
        with compare_data_directories([path]) as comparison:
            assert _replay(comparison.most_up_to_date).version == version


@pytest.mark.parametrize("offset", range(0, 160, 5))
def test_recover_reads_or_names_a_segment_with_one_wrong_bit(tmp_path: Path, offset: int) -> None:
    path = make_cluster(tmp_path, {"r1": [1, 1]})["r1"]
    segment = min(Path(path, "journal").glob("*.log"))
    data = bytearray(segment.read_bytes())
    data[offset] ^= 1
    segment.write_bytes(data)
    try:
        with compare_data_directories([path]) as comparison:
            report = "" if comparison.most_up_to_date.last == (1, 2) else comparison.most_up_to_date.defects
    except BackupError as error:
        report = str(error)
    assert not report or segment.name in str(report)
    assert "no data" not in report
