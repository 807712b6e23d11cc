"""`recover` and backup rotation on the files of a replica that was rolled back and has served since."""

from __future__ import annotations

import datetime
import os
import re
import shlex
import shutil
import time
from pathlib import Path

import pytest

from raftcoord import Admin, Client, LocalCluster, Variable
from raftcoord.backup.lineage import Rotation
from raftcoord.cli.app import run as run_command
from raftcoord.cli.commands.backup import _prune_backups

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
