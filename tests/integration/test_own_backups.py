"""Backups that replicas take by themselves are whole, and whatever the disk does, it harms no replica."""

from __future__ import annotations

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

from raftcoord import Client, LocalCluster, Variable
from raftcoord.backup.backup_file import open_backup
from raftcoord.backup.restore import restore
from raftcoord.server.leader import auto_backup
from raftcoord.server.leader.auto_backup import AutoBackup

EVERY_S = 1


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


@pytest.fixture
def cluster(tmp_path: Path, folder: Path) -> Iterator[LocalCluster]:
    """All replicas have the same folder, as on a network disk."""
    settings = {"backup_dir": str(folder), "backup_every_s": EVERY_S, "backup_keep": 2}
    with LocalCluster(3, tmp_path / "cluster", **settings) as cluster:
        yield cluster


def soon(condition: Callable[[], Any], within_s: float = 60) -> Any:
    deadline = time.monotonic() + within_s
    while not (found := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    return found


def logs(cluster: LocalCluster, tmp_path: Path) -> str:
    return "".join(path.read_text("utf-8") for path in (tmp_path / "cluster").glob("*/server.log"))


def is_newer(folder: Path, value: str) -> Path | None:
    """Return the newest backup if it was begun after the value was written."""
    for path in sorted(folder.glob("*.backup"), reverse=True)[:1]:
        with open_backup(str(path)) as backup:
            if value.encode() in b"".join(backup.slices()):
                return path
    return None


def test_whoever_leads_takes_them_and_keeps_as_many_as_wanted(
    cluster: LocalCluster, folder: Path, tmp_path: Path
) -> None:
    with Client(cluster.address) as client:
        Variable("kept", client=client).set("first")
        soon(lambda: is_newer(folder, "first"))
        cluster.kill(cluster.leader())
        Variable("kept", client=client).set("second")
        newest = soon(lambda: is_newer(folder, "second"))
        soon(lambda: not newest.exists())  # two newer ones have come
        assert len(list(folder.iterdir())) <= 3
    newest = is_newer(folder, "second")
    assert newest is not None
    with open_backup(str(newest)) as backup:
        assert backup.examine().facts["backup_ms"]  # the cluster knows of the one before: see the metric
    restore(str(newest), str(tmp_path / "restored" / "replica-0" / "data"), "replica-0")
    with LocalCluster(1, tmp_path / "restored") as restored, Client(restored.address) as client:
        assert Variable("kept", client=client).get() == "second"


def test_without_the_folder_the_cluster_goes_on_and_says_why_until_it_is_there(
    cluster: LocalCluster, folder: Path, tmp_path: Path
) -> None:
    shutil.rmtree(folder)
    soon(lambda: "backup_failed" in logs(cluster, tmp_path))
    assert f"{folder} is not a folder: make it first" in logs(cluster, tmp_path)
    with Client(cluster.address) as client:
        Variable("kept", client=client).set("meanwhile")
    folder.mkdir()
    soon(lambda: is_newer(folder, "meanwhile"))


def order(folder: Path, data_dir: Path, **changes: Any) -> str:
    info = {"taken_at_ms": round(time.time() * 1000), "address": "", "replica": "r1", "identity": "i"}
    info |= {"release": "", "index": 1, "term": 1, "size_bytes": 0, "founders": {"r1": "i"}}
    whole = {"takes": False, "folder": str(folder), "keep": 1, "data_dir": str(data_dir)}
    return json.dumps({**whole, **changes, "info": info | changes.get("info", {})})


def asked(text: str, *, file_bytes_max: int = resource.RLIM_INFINITY, data: bytes = b"") -> dict[str, Any]:
    """Have the process of a replica carry out an order."""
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
def good(cluster: LocalCluster, folder: Path, tmp_path: Path) -> Path:
    """One good backup in a folder of its own."""
    path = soon(lambda: is_newer(folder, ""))
    (tmp_path / "other").mkdir()
    kept: Path = tmp_path / "other" / path.name
    shutil.copy(path, kept)
    return kept


def test_what_a_disk_refuses_or_a_killed_process_leaves_costs_no_good_backup(
    good: Path, tmp_path: Path
) -> None:
    folder = good.parent
    with open_backup(str(good)) as backup:
        own = {"identity": backup.info.identity, "founders": backup.info.founders}
        facts = {"index": backup.info.index, "term": backup.info.term, "size_bytes": backup.info.size_bytes}
    snapshot = good.read_bytes()[-facts["size_bytes"] :]
    takes = {"takes": True, "info": {**own, **facts, "taken_at_ms": round((time.time() + 3600) * 1000)}}
    assert 0 <= asked(order(folder, tmp_path, info=own))["ago_s"] < 60
    assert asked(order(folder, tmp_path))["ago_s"] is None  # another cluster has the same folder
    assert "too large" in asked(order(folder, tmp_path, **takes), file_bytes_max=400, data=snapshot)["error"]
    large = {"takes": True, "info": {**own, "size_bytes": shutil.disk_usage(folder).total // 3}}
    assert "is on the disk of the data folder" in asked(order(folder, tmp_path, **large))["error"]
    assert "damaged" in asked(order(folder, tmp_path, **takes), data=snapshot[:-1])["error"]
    assert list(folder.iterdir()) == [good]
    fresh, old = (folder / f".{good.name}.{number}.part" for number in ("0a", "0b"))
    fresh.touch()
    old.touch()
    os.utime(old, (time.time() - 90_000,) * 2)
    new = Path(asked(order(folder, tmp_path, **takes), data=snapshot)["path"])
    assert sorted(folder.iterdir()) == sorted([fresh, new])
    assert asked(order(folder, tmp_path, info=own))["ago_s"] is None  # it seems to be from the future


async def slowest_turn(backups: AutoBackup, caplog: pytest.LogCaptureFixture) -> float:
    """Let two backups fail; return for how long the loop did nothing else."""
    backups.start()
    began, longest_s = time.monotonic(), 0.0
    while len(caplog.records) < 2:
        before = time.monotonic()
        assert before < began + 60
        await asyncio.sleep(0.01)
        longest_s = max(longest_s, time.monotonic() - before)
    await backups.stop()
    return longest_s


@pytest.mark.parametrize(
    ("module", "error"),
    [("raftcoord.backup.process", "is the disk of {} there?"), ("this", "unexpected JSONDecodeError")],
)
def test_a_disk_that_hangs_or_a_process_that_talks_nonsense_is_tried_again_and_holds_up_nothing(
    folder: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    module: str,
    error: str,
) -> None:
    os.mkfifo(folder / "store-20260101T000000Z.backup")  # whoever opens it waits
    monkeypatch.setattr(auto_backup, "_MODULE", module)
    monkeypatch.setattr(auto_backup, "PROCESS_TIMEOUT_S", 1.0)
    status = SimpleNamespace(name="r1", identity="i", founders={"r1": "i"})
    engine: Any = SimpleNamespace(is_ready_leader=True, status=lambda: status)
    settings = {"backup_dir": str(folder), "data_dir": str(tmp_path), "backup_every_s": 0.1, "backup_keep": 1}
    config: Any = SimpleNamespace(client_address="", **settings)
    caplog.set_level(logging.ERROR)
    unused: Any = None
    longest_s = asyncio.run(slowest_turn(AutoBackup(config, engine, unused, unused), caplog))
    assert error.format(folder) in caplog.text
    assert longest_s < 0.5
