"""`status`, `recover` and backup rotation for replicas that were rolled back and have served since."""

import asyncio
import datetime
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil
import pytest

from raftcoord import Admin, Client, LocalCluster, Variable
from raftcoord.backup.lineage import Rotation
from raftcoord.cli.app import run as run_command
from raftcoord.cli.commands.backup import _prune_backups
from raftcoord.server.leader import auto_backup
from raftcoord.server.leader.auto_backup import AutoBackup
from raftcoord.server.ops.prometheus import make_registry
from tests.support.loopback import free_addresses
from tests.support.server_harness import free_address, serving
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

STARTED_AT_S = time.time()


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directories `original` and `forked`, and five backups: the rollback follows the second."""
    root = tmp_path_factory.mktemp("rollback")
    kept, data = root / "kept", root / "cluster" / "replica-0" / "data"
    kept.mkdir()
    with LocalCluster(1, root / "cluster") as cluster:

        def write_and_back_up(number: int, count: int) -> None:
            with Client(cluster.address) as client:
                for each in range(count):
                    Variable(f"{number}/{each}", client=client).set(1)
            Admin(cluster.address).backup(str(kept / f"{number}.backup"))

        def stop_and_copy(target: Path) -> None:
            cluster.stop(0)
            shutil.copytree(data, target, ignore=shutil.ignore_patterns("*.reserve"))

        write_and_back_up(0, 1)
        stop_and_copy(root / "image")
        cluster.restart(0)
        write_and_back_up(1, 50)
        stop_and_copy(kept / "original")
        shutil.rmtree(data)
        (root / "image").rename(data)
        cluster.restart(0)
        for number, count in {2: 1, 3: 100, 4: 1}.items():
            write_and_back_up(number, count)
        stop_and_copy(kept / "forked")
    return kept


def test_recover_refuses_forked_directories_and_prints_working_commands(
    files: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    new = tmp_path / "new data"
    directories = [f"--data-dir={files / name}" for name in ("original", "forked")]
    assert run_command(["recover", *directories, "--yes", "--to", str(new)]) == 1
    assert not new.exists()
    commands = re.findall(
        r"^to keep the history of .*: raftcoord (.*)", capsys.readouterr().out, re.MULTILINE
    )
    for command, count in zip(commands, (103, 51), strict=True):
        assert run_command(shlex.split(command)) == 0
        assert f"recovered {count} variables" in capsys.readouterr().out
        shutil.rmtree(new)


def test_recover_names_nested_directory_and_reads_last_write_from_log(
    files: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    old = tmp_path / "data[1].old"
    for name in ("original", "forked"):
        shutil.move(shutil.copytree(files / name, tmp_path / "data"), old)
    for file in old.rglob("*"):
        os.utime(file, (0, 0))
    assert run_command(["recover", "--data-dir", str(old)]) == 0
    output = capsys.readouterr().out
    assert f"WARNING: {old}/data is a nested data directory" in output
    (written_at,) = re.findall(r"last write: (.*) UTC", output)
    assert STARTED_AT_S - 1 <= datetime.datetime.fromisoformat(f"{written_at}Z").timestamp() <= time.time()


def test_backup_rotation_keeps_last_backup_before_rollback(
    files: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rotation = Rotation(str(tmp_path / "store.backup"), keep=1)
    paths = [rotation.path_at(1000 * number) for number in range(5)]
    for number, path in enumerate(paths):
        shutil.copy(files / f"{number}.backup", path)
        _prune_backups(rotation, path)
        assert (f"keeping {paths[1]}, the last backup before" in capsys.readouterr().err) == (number >= 2)
    assert sorted(tmp_path.iterdir()) == [paths[1], paths[2], paths[4]]
    paths[1].unlink()
    _prune_backups(rotation, paths[4])
    assert (list(tmp_path.iterdir()), capsys.readouterr().err) == ([paths[4]], "")


def test_scheduled_backup_keeps_and_names_last_backup_before_rollback(files: Path, tmp_path: Path) -> None:
    rotation = Rotation(str(tmp_path / "store.backup"), keep=1)
    paths = [shutil.copy(files / f"{number}.backup", rotation.path_at(1000 * number)) for number in range(5)]
    shutil.copytree(files / "forked", tmp_path / "cluster" / "replica-0" / "data")
    with LocalCluster(
        1, tmp_path / "cluster", backup_dir=str(tmp_path), backup_every_s=1, backup_keep=1
    ) as cluster:
        deadline = time.monotonic() + 60
        while f"keeping {paths[1]}" not in cluster.logs(0):
            assert time.monotonic() < deadline, cluster.logs(0)
            time.sleep(0.05)
    assert [path for path in paths if path.exists()] == paths[1:3]


def write(cluster: LocalCluster, prefix: str, count: int) -> None:
    with Client(cluster.address, timeout=60) as client:
        for number in range(count):
            Variable(f"{prefix}/{number}", client=client).set(1)


def take_image(cluster: LocalCluster, index: int, data: Path) -> None:
    """Copy the disk of a running replica. A restart would let its peers recognize the image."""
    cluster.pause(index)
    assert eventually(lambda: psutil.Process(cluster.pid(index)).status() == psutil.STATUS_STOPPED)
    shutil.copytree(data, data.with_name("image"), ignore=shutil.ignore_patterns("*.reserve", "*.tmp"))
    cluster.resume(index)


def revert(data: Path) -> None:
    shutil.rmtree(data)
    data.with_name("image").rename(data)


def test_status_names_each_forked_copy_until_it_is_moved_and_recover_finds_its_writes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    *reverted, survivor = (tmp_path / "cluster" / f"replica-{index}" / "data" for index in range(3))
    with LocalCluster(3, tmp_path / "cluster", segment_bytes=131_072, election_timeout_ms=2000) as cluster:

        def status_once_caught_up() -> str:
            capsys.readouterr()
            assert run_command(["status", "--address", cluster.address, "--wait-caught-up", "1m"]) == 0
            return capsys.readouterr().out

        copies: list[Path] = []
        for number in range(2):
            status_once_caught_up()
            for index, data in enumerate(reverted):
                take_image(cluster, index, data)
            write(cluster, f"lost {number}", 20 + number)
            status_once_caught_up()
            for action in (cluster.pause, cluster.kill):
                for index in range(3):
                    action(index)
            for index, data in enumerate(reverted):
                revert(data)
                cluster.restart(index, wait=False)
            write(cluster, f"new {number}", 1)
            cluster.restart(2)
            assert status_once_caught_up().startswith("DEGRADED: ")
            copies += set(survivor.glob("forked-*")) - set(copies)
        warnings = "\n".join(cluster.status(2)["warnings"])
        cluster.stop(2)
        assert run_command(["recover", f"--data-dir={survivor}"]) == 0
        assert capsys.readouterr().out.count("has writes that a rollback removed") == 2
        assert run_command(["recover", f"--data-dir={survivor}", f"--data-dir={copies[1]}"]) == 1
        assert f"to keep the history of {copies[1]}" in capsys.readouterr().out
        cluster.restart(2)
        for copy, count in zip(copies, (20, 22), strict=True):
            assert f"{copy} may be the only copy" in warnings
            assert "rolled back" in status_once_caught_up()
            moved = shutil.move(copy, tmp_path)
            assert run_command(["recover", f"--data-dir={moved}", "--yes", f"--to={moved}.new"]) == 0
            assert f"recovered {count} variables" in capsys.readouterr().out
        assert "rolled back" not in status_once_caught_up()


def test_leader_reports_each_rollback_before_its_next_backup_is_due(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auto_backup, "POLL_EVERY_S", 0.05)
    monkeypatch.setattr(auto_backup, "ROLLBACK_POLL_S", 0.05)
    data, backups = tmp_path / "data", tmp_path / "backups"
    backups.mkdir()
    settings = {"backup_dir": str(backups), "peers": {"r1": free_address()}}
    rounds, take_if_due = [], AutoBackup._take_if_due

    async def count_round(self: AutoBackup) -> float:
        rounds.append(await take_if_due(self))
        return rounds[-1]

    async def wait_for(condition: Callable[[], bool]) -> None:
        assert await asyncio.to_thread(eventually, condition)

    async def run_one_round(*, moves_away: Sequence[Path] = (), **changes: int) -> list[str]:
        """Start the replica, and return its warnings of a rollback once it has checked its backups."""
        rounds.clear()
        async with serving(tmp_path, **settings, **changes) as server:
            await wait_for(lambda: bool(rounds))
            found = [each for each in server.status()["warnings"] if "rolled back" in each]
            registry = make_registry(server.observe, str(data))
            assert registry.get_sample_value("raftcoord_rollback_evidence", {"source": "backups"}) == len(
                found
            )
            for path in moves_away:
                shutil.move(path, tmp_path)
            if moves_away:
                await wait_for(lambda: not server._auto_backup.health.last_before_rollback)
        return found

    monkeypatch.setattr(AutoBackup, "_take_if_due", count_round)
    assert asyncio.run(run_one_round()) == []
    for _ in range(2):
        shutil.copytree(data, data.with_name("image"))
        assert (asyncio.run(run_one_round()), len(list(backups.iterdir()))) == ([], 1)  # a plain restart
        time.sleep(1)  # the names of backups have whole seconds
        assert asyncio.run(run_one_round(backup_every_s=1)) == []
        earlier = sorted(backups.glob("*.backup"))
        revert(data)
        time.sleep(1)
        for moves_away in ((), earlier):  # the warning survives a restart
            (warning,) = asyncio.run(run_one_round(moves_away=moves_away))
            assert f"{earlier[-1]} may be the only copy" in warning


def test_leader_waits_for_a_backup_that_is_dated_slightly_in_the_future(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its own backup would sort first, which looks like a rollback."""

    async def run() -> None:
        async with serving(tmp_path, backup_dir=str(tmp_path)) as server:
            with monkeypatch.context() as patch:
                patch.setattr(auto_backup, "wall_clock_ms", lambda: round(1000 * (time.time() + 200)))
                await server._auto_backup._take_if_due()
            assert 0 < await server._auto_backup._take_if_due() <= 200

    monkeypatch.setattr(AutoBackup, "start", lambda self: None)
    asyncio.run(run())
    assert len(list(tmp_path.glob("*.backup"))) == 1


def test_salvage_commands_of_the_manual_back_up_the_other_history(
    files: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    page = (Path(__file__).parents[2] / "docs/operations/disaster-recovery.md").read_text("utf-8")
    (block,) = re.findall(r"```sh\n(raftcoord recover [^`]+)```", page)
    for port, address in zip((7500, 7501), free_addresses(2), strict=True):
        block = block.replace(f"127.0.0.1:{port}", address)
    recover, serve, *others = (shlex.split(line.removesuffix("&"))[1:] for line in block.splitlines())
    monkeypatch.chdir(tmp_path)
    shutil.copytree(files / "original", "OTHER_HISTORY")
    assert run_command(recover) == 0
    with subprocess.Popen([sys.executable, "-m", "raftcoord.cli", *serve]) as replica:
        try:
            assert [run_command(each) for each in others] == [0, 0]
        finally:
            replica.kill()
    assert "objects: 51 variables" in capsys.readouterr().out
    assert (tmp_path / "salvage.backup").exists()
