"""Operator commands when a restored copy of a cluster runs beside the original."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftcoord import Admin, Client, LocalCluster, Variable
from raftcoord.backup.backup_file import open_backup
from raftcoord.backup.restore import restore
from raftcoord.cli.app import run
from tests.integration.processes import CLI, finished, started

pytestmark = pytest.mark.slow

FETCH = """
import sys, time
from raftcoord import Admin

def show(*progress):
    print("fetching", flush=True)
    time.sleep(60)

Admin(sys.argv[1]).backup(sys.argv[2], show)
"""


def take_two(address: str, file: Path) -> tuple[list[str], str]:
    """Run `raftcoord backup --every 1s --keep 1` for two backups, and return its output lines and stderr."""
    with started("--address", address, "backup", str(file), "--every", "1s", "--keep", "1") as process:
        assert process.stdout is not None
        lines: list[str] = []
        while sum(" bytes from " in line for line in lines) < 2:
            lines.append(next(process.stdout))
        process.send_signal(signal.SIGTERM)
        _, out, errors = finished(process)
        return [*lines, *out.splitlines()], errors


def test_backup_of_restored_copy_never_replaces_backups_of_original(tmp_path: Path) -> None:
    file, copied = tmp_path / "kept" / "store.backup", tmp_path / "copy" / "replica-0" / "data"
    file.parent.mkdir()
    with LocalCluster(3, tmp_path / "old") as old:
        with Client(old.address) as client:
            Variable("config", client=client).set("old")
        Admin(old.address).backup(tmp_path / "first.backup")
        _, errors = take_two(old.address, file)
        assert "WARNING" not in errors
        good = set(file.parent.iterdir())
        assert good
        restore(str(tmp_path / "first.backup"), str(copied), "replica-0")
        with LocalCluster(1, tmp_path / "copy") as copy:
            old.stop(0)  # the copy takes this replica's place in the address list
            both = ",".join([*copy.addresses, *old.addresses[1:]])
            refused = subprocess.run(
                [*CLI, "--address", both, "backup", str(tmp_path / "first.backup")],
                capture_output=True, text=True,
            )  # fmt: skip
            assert refused.returncode == 1
            assert f"{copy.address} to " in refused.stderr
            assert f"{', '.join(old.addresses[1:])} to " in refused.stderr
            shown = subprocess.run(
                [*CLI, "--address", both, "status", "--json"], capture_output=True, text=True
            )
            clusters = {each["leader"]: each["reachable"] for each in json.loads(shown.stdout)["clusters"]}
            assert (shown.returncode, sorted(clusters.values())) == (1, [1, 2])
            _, errors = take_two(copy.address, file)
            assert errors.count("WARNING") == 1
            assert "it is from a different cluster than" in errors
            assert good < set(file.parent.iterdir())
            replaced = subprocess.run(
                [*CLI, "--address", copy.address, "backup", str(tmp_path / "first.backup")],
                capture_output=True, text=True,
            )  # fmt: skip
            assert (replaced.returncode, "was not replaced" in replaced.stderr) == (1, True)
    with open_backup(str(tmp_path / "first.backup")) as backup:
        assert sorted(backup.info.founders) == ["replica-0", "replica-1", "replica-2"]


def test_killed_backup_does_not_block_next_backup(tmp_path: Path) -> None:
    with LocalCluster(1) as cluster:
        for number in range(3):
            command = [sys.executable, "-c", FETCH, cluster.address, str(tmp_path / "killed.backup")]
            with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as killed:
                assert killed.stdout is not None
                assert killed.stdout.readline() == "fetching\n"
                os.kill(killed.pid, signal.SIGKILL)
            Admin(cluster.address).backup(tmp_path / f"{number}.backup")
    assert len(list(tmp_path.glob("[0-9].backup"))) == 3


def test_cli_status_discovers_all_members_from_partial_address_list(
    raftcoord_cluster: LocalCluster, refused_address: str, capfd: pytest.CaptureFixture[str]
) -> None:
    cluster = raftcoord_cluster
    cluster.heal()
    name = f"replica-{(cluster.leader() + 1) % 3}"
    address = ["--address", f"{cluster.addresses[cluster.leader()]},{refused_address}"]
    assert run([*address, "member", "lead", name]) == 0
    assert capfd.readouterr().out == f"{name} is now the leader\n"
    assert run([*address, "status", "--json"]) == 0
    summary = json.loads(capfd.readouterr().out)
    assert (summary["reachable"], summary["leader"]) == (3, name)
