"""`raftcoord init` refuses unless it can see that `backup_dir` has no backups."""

import threading
from pathlib import Path
from unittest import mock

import pytest

from raftcoord.server.admin import initialize


def test_only_a_readable_directory_without_backups_passes(tmp_path: Path) -> None:
    (tmp_path / "notes").touch()
    assert initialize._describe_backups(str(tmp_path)) == ""
    assert "create or mount it" in initialize._describe_backups(str(tmp_path / "unmounted/backups"))
    assert "cannot look for backups" in initialize._describe_backups(str(tmp_path / "notes"))
    (tmp_path / "store.backup").touch()
    assert "has the backup" in initialize._describe_backups(str(tmp_path))


async def test_hung_backup_directory_blocks_one_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    mounted = threading.Event()
    monkeypatch.setattr(initialize, "_describe_backups", lambda directory: mounted.wait())
    monkeypatch.setattr(initialize, "start_thread", start := mock.Mock(wraps=initialize.start_thread))
    engine = mock.Mock(check_bootstrap=lambda: ({}, ""))
    check = initialize.InitRequests(engine, "/backups").requests["init_check"]
    try:
        for _ in range(2):
            assert "no response" in (await check(ignore_backups=False))["backups"]
        assert (await check(ignore_backups=True))["backups"] == ""
        assert start.call_count == 1
    finally:
        mounted.set()
