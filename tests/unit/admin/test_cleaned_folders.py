"""Cleanup of temporary directories must not remove files that a running cluster needs."""

from __future__ import annotations

import fcntl
import os
import tempfile
from pathlib import Path

import pytest

from raftcoord.local.cluster_directory import ClusterDirectory
from raftcoord.local.shared_cluster import register_cluster
from raftcoord.runtime import RealDisk
from raftcoord.storage.journal.journal import Journal


@pytest.fixture(autouse=True)
def temporary(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return tmp_path


def is_cleaned(folder: Path) -> bool:
    """Whether systemd-tmpfiles would clean the directory. It skips directories that it cannot lock."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    except BlockingIOError:
        return False
    finally:
        os.close(descriptor)


@pytest.mark.parametrize("kept", [False, True])
def test_the_folder_of_a_cluster_is_not_cleaned_while_its_owner_uses_it(kept: bool, temporary: Path) -> None:
    folder = ClusterDirectory(temporary / "data" if kept else None)
    folder.claim()
    folder.create()
    assert folder.path.parent == temporary
    assert not is_cleaned(folder.path)
    folder.close()
    assert is_cleaned(folder.path)


def test_the_folder_that_names_the_clusters_of_a_user_is_not_cleaned_either(temporary: Path) -> None:
    assert register_cluster("up", "127.0.0.1:7400")
    (folder,) = temporary.iterdir()
    assert not is_cleaned(folder)


def test_a_journal_continues_after_somebody_removed_a_file_that_it_does_not_need(tmp_path: Path) -> None:
    folder = tmp_path / "journal"
    folder.mkdir()
    journal = Journal.open(disk=RealDisk(), directory=str(folder), segment_bytes=8192, snapshot=None)
    for index in range(1, 50):
        journal.add(bytes(900), index, 1)
        journal.sync()
    first, second, *_, last = sorted(folder.glob("*.log"))
    first.unlink()
    journal.compact_to(40)
    journal.collect_garbage()
    assert not second.exists()
    assert last.exists()
    journal.add(b"", 50, 1)
    journal.sync()
    journal.close()
