"""Automatic backups are intact, and a failing backup disk never harms a replica."""

import asyncio
import json
import logging
import os
import resource
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftcoord import Admin, Client, LocalCluster, Variable
from raftcoord.admin.summary import summarize_all
from raftcoord.backup.backup_file import open_backup
from raftcoord.backup.restore import restore
from raftcoord.console.commands import DEFAULT_FORMATTER
from raftcoord.console.health import find_problems
from raftcoord.server.leader import auto_backup
from raftcoord.server.leader.auto_backup import AutoBackup

pytestmark = pytest.mark.slow

EVERY_S = 1


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


@pytest.fixture
def cluster(tmp_path: Path, directory: Path) -> Iterator[LocalCluster]:
    """A cluster whose replicas share one backup directory, as on a network disk."""
    settings = {"backup_dir": str(directory), "backup_every_s": EVERY_S, "backup_keep": 2}
    with LocalCluster(3, tmp_path / "cluster", **settings) as cluster:
        yield cluster


def wait_for(condition: Callable[[], Any], within_s: float = 60) -> Any:
    deadline = time.monotonic() + within_s
    while not (found := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return found


def logs(cluster: LocalCluster, tmp_path: Path) -> str:
    return "".join(path.read_text("utf-8") for path in (tmp_path / "cluster").glob("*/server.log"))


def latest_backup_with(directory: Path, value: str) -> Path | None:
    """Return the latest backup if it contains `value`, otherwise None."""
    for path in sorted(directory.glob("*.backup"), reverse=True)[:1]:
        with open_backup(str(path)) as backup:
            if value.encode() in b"".join(backup.slices()):
                return path
    return None


def test_automatic_backups_continue_after_failover_and_prune_old_files(
    cluster: LocalCluster, directory: Path, tmp_path: Path
) -> None:
    with Client(cluster.address) as client:
        Variable("kept", client=client).set("first")
        wait_for(lambda: latest_backup_with(directory, "first"))
        cluster.kill(cluster.leader())
        Variable("kept", client=client).set("second")
        newest = wait_for(lambda: latest_backup_with(directory, "second"))
        wait_for(lambda: not newest.exists())  # pruned after two newer backups
        assert len(list(directory.iterdir())) <= 3
    newest = latest_backup_with(directory, "second")
    assert newest is not None
    with open_backup(str(newest)) as backup:
        assert backup.examine().facts["backup_ms"]  # time of the previous backup, for the metric
    restore(str(newest), str(tmp_path / "restored" / "replica-0" / "data"), "replica-0")
    with LocalCluster(1, tmp_path / "restored") as restored, Client(restored.address) as client:
        assert Variable("kept", client=client).get() == "second"


def test_automatic_backup_reports_missing_directory_until_it_exists(
    cluster: LocalCluster, directory: Path, tmp_path: Path
) -> None:
    shutil.rmtree(directory)
    wait_for(lambda: "backup_failed" in logs(cluster, tmp_path))
    assert f"{directory} does not exist: create it first" in logs(cluster, tmp_path)
    with Client(cluster.address) as client:
        Variable("kept", client=client).set("meanwhile")

    def problems() -> str:
        summary = summarize_all(Admin(cluster.address).statuses())
        return "\n".join(problem.text for problem in find_problems(summary, DEFAULT_FORMATTER))

    wait_for(lambda: "times in a row" in (text := problems()) and f"{directory} does not exist" in text)
    directory.mkdir()
    wait_for(lambda: latest_backup_with(directory, "meanwhile"))
    wait_for(lambda: "backup" not in problems())


def backup_request(directory: Path, data_dir: Path, **changes: Any) -> str:
    info = {"taken_at_ms": round(time.time() * 1000), "address": "", "replica": "r1", "identity": "i"}
    info |= {"release": "", "index": 1, "term": 1, "size_bytes": 0, "founders": {"r1": "i"}}
    whole = {"takes": False, "folder": str(directory), "keep": 1, "data_dir": str(data_dir)}
    return json.dumps({**whole, **changes, "info": info | changes.get("info", {})})


def run_request(
    text: str, *, file_bytes_max: int = resource.RLIM_INFINITY, data: bytes = b""
) -> dict[str, Any]:
    """Run the backup subprocess with a request, and return its response."""
    done = subprocess.run(
        [sys.executable, "-P", "-m", "raftcoord.backup.process", text],
        input=data,
        capture_output=True,
        check=True,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (file_bytes_max, file_bytes_max)),
    )
    answer: dict[str, Any] = json.loads(done.stdout)
    return answer


@pytest.fixture
def good(cluster: LocalCluster, directory: Path, tmp_path: Path) -> Path:
    """A valid backup in a separate directory."""
    path = wait_for(lambda: latest_backup_with(directory, ""))
    (tmp_path / "other").mkdir()
    kept: Path = tmp_path / "other" / path.name
    shutil.copy(path, kept)
    return kept


def test_failed_automatic_backup_never_removes_good_backup(good: Path, tmp_path: Path) -> None:
    directory = good.parent
    with open_backup(str(good)) as backup:
        own = {"identity": backup.info.identity, "founders": backup.info.founders}
        facts = {"index": backup.info.index, "term": backup.info.term, "size_bytes": backup.info.size_bytes}
    snapshot = good.read_bytes()[-facts["size_bytes"] :]
    takes = {"takes": True, "info": {**own, **facts, "taken_at_ms": round((time.time() + 3600) * 1000)}}
    assert 0 <= run_request(backup_request(directory, tmp_path, info=own))["ago_s"] < 60
    assert (
        run_request(backup_request(directory, tmp_path))["ago_s"] is None
    )  # a different cluster shares the directory
    assert (
        "too large"
        in run_request(backup_request(directory, tmp_path, **takes), file_bytes_max=400, data=snapshot)[
            "error"
        ]
    )
    large = {"takes": True, "info": {**own, "size_bytes": shutil.disk_usage(directory).total // 3}}
    assert (
        "is on the same disk as the data directory"
        in run_request(backup_request(directory, tmp_path, **large))["error"]
    )
    assert "corrupt" in run_request(backup_request(directory, tmp_path, **takes), data=snapshot[:-1])["error"]
    assert list(directory.iterdir()) == [good]
    fresh, old = (directory / f".{good.name}.{number}.part" for number in ("0a", "0b"))
    fresh.touch()
    old.touch()
    os.utime(old, (time.time() - 90_000,) * 2)
    new = Path(run_request(backup_request(directory, tmp_path, **takes), data=snapshot)["path"])
    assert sorted(directory.iterdir()) == sorted([fresh, new])
    assert (
        run_request(backup_request(directory, tmp_path, info=own))["ago_s"] is None
    )  # its timestamp is in the future


async def longest_stall_s(backups: AutoBackup, caplog: pytest.LogCaptureFixture) -> float:
    """Wait for two backups to fail, and return the longest event loop stall in seconds."""
    backups.start()
    started_at, longest_s = time.monotonic(), 0.0
    while len(caplog.records) < 2:
        before = time.monotonic()
        assert before < started_at + 60
        await asyncio.sleep(0.01)
        longest_s = max(longest_s, time.monotonic() - before)
    await backups.stop()
    return longest_s


@pytest.mark.parametrize(
    ("module", "error"),
    [("hangs", "check the disk of {}"), ("this", "unexpected JSONDecodeError")],
)
def test_hung_or_garbled_backup_process_is_retried_without_stalling_replica(
    directory: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    module: str,
    error: str,
) -> None:
    (tmp_path / "hangs.py").write_text("import threading; threading.Event().wait()")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(auto_backup, "_MODULE", module)
    if module != "this":  # the garbled process exits by itself, and must not race a short timeout
        monkeypatch.setattr(auto_backup, "PROCESS_TIMEOUT_S", 1.0)
    status = SimpleNamespace(name="r1", identity="i", founders={"r1": "i"})
    engine: Any = SimpleNamespace(is_ready_leader=True, status=lambda: status)
    settings = {
        "backup_dir": str(directory),
        "data_dir": str(tmp_path),
        "backup_every_s": 0.1,
        "backup_keep": 1,
    }
    config: Any = SimpleNamespace(client_address="", **settings)
    caplog.set_level(logging.ERROR)
    unused: Any = None
    longest_s = asyncio.run(longest_stall_s(AutoBackup(config, engine, unused, unused), caplog))
    assert error.format(directory) in caplog.text
    assert longest_s < 0.5
