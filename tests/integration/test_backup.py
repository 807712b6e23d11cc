"""Backups under load, restores, and disaster recovery after quorum loss."""

import contextlib
import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftcoord import Admin, Client, LocalCluster, Lock, Pub, Queue, RaftcoordError, Schedule, Sub, Variable
from raftcoord.backup.backup_file import BackupError, open_backup
from raftcoord.backup.recover import compare_data_directories, recover
from raftcoord.backup.restore import restore
from raftcoord.cli.exits import Exit
from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.queue.operations import Size
from raftcoord.protocol.values import pack_name
from tests.integration.processes import Run

pytestmark = pytest.mark.slow


NAME = "replica-0"  # the name of a `LocalCluster`'s first replica


class Writer:
    """Puts 0, 1, 2, … into a queue until stopped. `acknowledged` counts the calls that have returned."""

    def __init__(self, address: str) -> None:
        self.acknowledged = 0
        self._client = Client(address, timeout=60, set_as_default=False)
        self._is_stopping = False
        self._thread = threading.Thread(target=self._run)

    def _run(self) -> None:
        with contextlib.suppress(RaftcoordError), self._client:
            queue = Queue("numbers", client=self._client)
            while not self._is_stopping:
                queue.put(self.acknowledged)
                self.acknowledged += 1

    def __enter__(self) -> Writer:
        self._thread.start()
        self.wait_for(100)
        return self

    def __exit__(self, *error: object) -> None:
        self._is_stopping = True
        self._thread.join()

    def abort(self) -> None:
        """Abort the pending call, which no replica will respond to."""
        self._client.close()

    def wait_for(self, more: int) -> int:
        """Wait for `more` further acknowledged writes, and return the total."""
        wanted = self.acknowledged + more
        while self.acknowledged < wanted:
            assert self._thread.is_alive()
            self._thread.join(0.002)
        return self.acknowledged


@contextlib.contextmanager
def new_cluster(directory: Path) -> Iterator[Client]:
    """Start a single replica from the data in `directory`, and yield a client."""
    with LocalCluster(1, directory) as cluster, Client(cluster.address) as client:
        yield client


def data_of(directory: Path, index: int = 0) -> str:
    """Return a replica's data directory inside the directory of a `LocalCluster`."""
    return str(directory / f"replica-{index}" / "data")


def files_in(directory: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def numbers_in(client: Client) -> list[Any]:
    queue = Queue("numbers", client=client)
    return [queue.get(timeout=0) for _ in range(queue.qsize())]


def numbers_of(path: Path) -> int:
    """Return the length of the `numbers` queue in a backup."""
    machine = Machine(KINDS)
    with open_backup(str(path)) as backup:
        machine.restore(backup.slices())
    answer = machine.query(Size(pack_name("numbers")))
    assert answer is not None
    return int(answer[1])


def test_backup_contains_all_writes_acknowledged_before_its_start(tmp_path: Path) -> None:
    paths = [tmp_path / f"{number}.backup" for number in range(4)]
    steps: list[tuple[int, int]] = []
    with LocalCluster() as cluster, Writer(cluster.address) as writer:
        for number, path in enumerate(paths):
            before = writer.wait_for(50)
            if number == 2:
                cluster.kill(cluster.leader())
            steps.clear()
            info = Admin(cluster.address).backup(path, lambda *step: steps.append(step))
            assert steps[-1] == (info.size_bytes, info.size_bytes)
            assert before <= numbers_of(path) <= writer.acknowledged + 1
    assert sorted(tmp_path.iterdir()) == paths
    restore(str(paths[-1]), data_of(tmp_path / "new"), NAME)
    with new_cluster(tmp_path / "new") as client:
        assert numbers_in(client) == list(range(numbers_of(paths[-1])))


def test_backup_restarts_download_of_snapshot_corrupted_midway(tmp_path: Path) -> None:
    attempts = []

    def corrupt(done: int, size: int) -> None:
        attempts.append(done)
        if len(attempts) == 1:
            assert done < size
            [snapshot] = Path(data_of(tmp_path / "cluster")).rglob("*.snap")
            with snapshot.open("r+b") as file:
                file.seek(size - 100)
                file.write(b"\xff")

    with LocalCluster(1, tmp_path / "cluster") as cluster, Client(cluster.address) as client:
        Variable("large", client=client).set(bytes(600_000))
        info = Admin(cluster.address).backup(path := tmp_path / "one.backup", corrupt)
    assert sum(attempts[-3:]) < sum(attempts)  # the download restarted
    with open_backup(str(path)) as backup:
        assert backup.info == info
        backup.examine()


def test_restored_cluster_invalidates_fencing_tokens_and_offsets_of_original(tmp_path: Path) -> None:
    path, identities = tmp_path / "store.backup", set()
    with LocalCluster(1) as cluster, Client(cluster.address) as client:
        lock, variable, publisher = (
            Lock("l", client=client),
            Variable("v", client=client),
            Pub("t", client=client),
        )
        lock.acquire()
        variable.set("kept")
        seen = publisher.put_many(["read", "not read", "not read either"]).start + 1
        Admin(cluster.address).backup(path)
        lock.release()
        assert lock.acquire()  # after the backup
        fence = lock.fence
        assert fence is not None
        variable.set("lost")
        revision = variable.get_versioned().revision
        publisher.put("lost")
        lost = publisher.put("lost, too") + 1
    for number in range(2):
        directory = tmp_path / f"new-{number}"
        info, made = restore(str(path), data_of(directory), NAME)
        assert made.ended_sessions == 1
        identities |= {made.identity, info.identity}
        with new_cluster(directory) as client:
            again = Lock("l", client=client)
            assert again.acquire(timeout=0)
            assert again.fence is not None
            assert again.fence > fence
            variable = Variable("v", client=client)
            assert variable.get() == "kept"
            variable.set("new")
            assert variable.get_versioned().revision > revision
            for offset, expected in ((seen, ["not read", "not read either", "new"]), (lost, ["new"])):
                subscription = Sub("t", offset, client=client)
                Pub("t", client=client).put("new")
                assert [subscription.get(timeout=60) for _ in expected] == expected
                assert subscription.missed >= 2  # the messages published after the backup
    assert len(identities) == 3


def test_recovery_after_quorum_loss_keeps_acknowledged_writes(tmp_path: Path) -> None:
    old = tmp_path / "old"
    with LocalCluster(3, old) as cluster:
        with Writer(cluster.address) as writer:
            leader = cluster.leader()
            with (
                pytest.raises(BackupError, match="is in use: stop its replica first"),
                compare_data_directories([data_of(old)]),
            ):
                pass
            writer.wait_for(200)
            for index in range(3):
                cluster.kill(index)
            writer.abort()
        acknowledged = writer.acknowledged
    others = [index for index in range(3) if index != leader]
    before = files_in(old)
    with compare_data_directories([data_of(old, index) for index in others]) as comparison:
        assert comparison.has_all_acknowledged_writes
        assert comparison.verdict.startswith("No acknowledged write was lost, unless")
        assert "the data directories of 2 of 3 members" in comparison.verdict
        recover(comparison.most_up_to_date, data_of(tmp_path / "two"), NAME)
    with compare_data_directories([data_of(old, leader)]) as comparison:
        assert not comparison.has_all_acknowledged_writes
        assert comparison.absent == [f"replica-{index}" for index in others]
        last = comparison.most_up_to_date.last[1]
        assert f"Any writes after entry {last} are lost." in comparison.verdict
        recover(comparison.most_up_to_date, data_of(tmp_path / "one"), NAME)
    for directory in ("one", "two"):  # the old leader's directory alone is also complete
        with new_cluster(tmp_path / directory) as client:
            numbers = numbers_in(client)
            assert numbers == list(range(len(numbers)))
            assert acknowledged <= len(numbers) <= acknowledged + 1
    assert files_in(old) == before


def test_restore_reports_schedules_or_omits_them_on_request(tmp_path: Path, raftcoord: Run) -> None:
    path = tmp_path / "store.backup"
    with LocalCluster(1, tmp_path / "old") as cluster, Client(cluster.address) as client:
        Schedule("report", "jobs", every="1s", client=client).start()
        assert raftcoord("--address", cluster.address, "backup", path).code == 0
    for directory, options in (("copy", ()), ("quiet", ("--without-schedules",))):
        arguments = ("restore", path, "--data-dir", data_of(tmp_path / directory), "--name", NAME, *options)
        is_reported = "restored schedules: report. They run in the new cluster; " in raftcoord(*arguments).out
        with new_cluster(tmp_path / directory) as client:
            status = Schedule("report", client=client).status()
        assert is_reported == (status is not None) == (not options)


def test_cli_backup_inspect_restore_and_recover_preserve_data(tmp_path: Path, raftcoord: Run) -> None:
    path = tmp_path / "store.backup"
    with LocalCluster(1, tmp_path / "old") as cluster, Client(cluster.address) as client:
        Variable("answer", client=client).set(42)
        code, out, _ = raftcoord("--address", cluster.address, "backup", path)
        assert (code, out.startswith(f"{path}: ")) == (0, True)
    code, out, _ = raftcoord("backup", "inspect", path)
    shown = dict(line.split(maxsplit=1) for line in out.splitlines())
    assert (code, shown["objects"]) == (0, "1 variable")
    assert shown["sessions"] == "1 (ended on restore)"
    code, out, _ = raftcoord("restore", path, "--data-dir", data_of(tmp_path / "new"), "--name", NAME)
    assert code == 0
    assert "ended 1 session of the old cluster" in out
    with new_cluster(tmp_path / "new") as client:
        assert Variable("answer", client=client).get(timeout=0) == 42
    code, out, _ = raftcoord("recover", "--data-dir", data_of(tmp_path / "old"))
    assert code == 0
    assert "most up to date" in out
    old = data_of(tmp_path / "old")
    code, _, error = raftcoord("recover", "--data-dir", old, "--yes", "--to", old)
    assert (code, "is an old data directory, which is never modified" in error) == (2, True)
    arguments = ("--data-dir", old, "--yes", "--to", data_of(tmp_path / "saved"))
    assert raftcoord("recover", *arguments)[0] == 0
    with new_cluster(tmp_path / "saved") as client:
        assert Variable("answer", client=client).get(timeout=0) == 42
    code, _, error = raftcoord("recover", *arguments)
    assert (code, "already holds a replica's data: choose a new directory" in error) == (1, True)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a directory's owner")
def test_backup_restore_and_recover_as_root_keep_service_user_ownership(
    tmp_path: Path, raftcoord: Run
) -> None:
    def owners(directory: Path) -> set[tuple[int, int]]:
        return {(path.stat().st_uid, path.stat().st_gid) for path in (directory, *directory.rglob("*"))}

    backups, old, restored, recovered = (
        tmp_path / name for name in ("backups", "old", "restored", "recovered")
    )
    for directory in (backups, restored, data := Path(data_of(old))):
        directory.mkdir(parents=True)
        os.chown(directory, 4321, 1234)
    with LocalCluster(1, old, segment_bytes=100_000) as cluster:
        with Client(cluster.address) as client:
            for _ in range(20):  # fills several journal segments
                Variable("large", client=client).set("x" * 20_000)
        assert raftcoord("--address", cluster.address, "backup", backups / "store.backup")[0] == 0
    assert len(list((data / "journal").iterdir())) > 1
    assert raftcoord("restore", backups / "store.backup", "--data-dir", restored, "--name", NAME)[0] == 0
    assert raftcoord("recover", "--data-dir", data, "--yes", "--to", recovered)[0] == 0
    assert owners(data) == owners(backups) == owners(restored) == owners(recovered) == {(4321, 1234)}


def test_periodic_backup_command_prunes_old_files_until_stopped(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "raftcoord.cli", "backup", str(tmp_path / "store.backup")]
    with (
        LocalCluster(1) as cluster,
        subprocess.Popen(
            [*command, "--every", "1s", "--keep", "2", "--address", cluster.address],
            stdout=subprocess.PIPE,
            text=True,
        ) as process,
    ):
        assert process.stdout is not None
        lines = [next(process.stdout) for _ in range(5)]
        process.terminate()
        assert process.wait() == Exit.INTERRUPTED
    taken = [line.partition(": ")[0] for line in lines if ": " in line]
    removed = [line.removeprefix("removed ").strip() for line in lines if line.startswith("removed ")]
    assert removed == taken[:1]
    left = sorted(str(file) for file in tmp_path.iterdir())
    assert taken[-1] in left
    assert len(left) in (2, 3)
    assert all(name.endswith("Z.backup") for name in left)


@pytest.mark.parametrize(
    ("arguments", "code", "message"),
    [
        (["backup", "x", "--keep", "3"], Exit.USAGE, "--keep requires --every"),
        (["backup", "x", "--every", "200ms"], Exit.USAGE, "--every must be at least 1s"),
        (["backup", "x", "--every", "1e308"], Exit.USAGE, "--every must be at most 9223372036 s, not 1e+308"),
        (["backup", "missing/x"], Exit.NO, "missing does not exist: create it first"),
        (["backup", "missing/x", "--every", "1h"], Exit.NO, "missing does not exist: create it first"),
        (["backup", "inspect", "other"], Exit.NO, "other is not a raftcoord backup"),
        (
            ["restore", "other", "--data-dir", "d", "--name", "r1"],
            Exit.NO,
            "other is not a raftcoord backup",
        ),
        (["recover", "--data-dir", "."], Exit.NO, ". is not a replica's data directory: it has no 'journal'"),
        (["recover", "--data-dir", ".", "--yes"], Exit.USAGE, "--yes and --to must be used together"),
        (["recover", "--data-dir", ".", "--to", "d"], Exit.USAGE, "--yes and --to must be used together"),
    ],
)
def test_backup_and_restore_commands_report_errors_in_one_line(
    arguments: list[str],
    code: Exit,
    message: str,
    tmp_path: Path,
    raftcoord: Run,
    monkeypatch: pytest.MonkeyPatch,
    refused_address: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("other").write_text("something else")
    found, out, error = raftcoord(*arguments, address=refused_address)
    assert (found, out, error.count("\n")) == (code, "", 1)
    assert message in error
