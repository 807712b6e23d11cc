"""Cleanup of temporary directories must not remove files that a running cluster needs."""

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


def is_cleaned(directory: Path) -> bool:
    """Whether systemd-tmpfiles would clean the directory. It skips directories that it cannot lock."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    except BlockingIOError:
        return False
    finally:
        os.close(descriptor)


@pytest.mark.parametrize("kept", [False, True])
def test_local_cluster_directory_is_locked_against_tmpfiles_cleanup(kept: bool, temporary: Path) -> None:
    directory = ClusterDirectory(temporary / "data" if kept else None)
    directory.claim()
    directory.create()
    assert directory.path.parent == temporary
    assert not is_cleaned(directory.path)
    directory.close()
    assert is_cleaned(directory.path)


def test_cluster_registry_directory_is_locked_against_tmpfiles_cleanup(temporary: Path) -> None:
    assert register_cluster("up", "127.0.0.1:7400")
    (directory,) = temporary.iterdir()
    assert not is_cleaned(directory)


def test_journal_garbage_collection_tolerates_already_deleted_segment(tmp_path: Path) -> None:
    directory = tmp_path / "journal"
    directory.mkdir()
    journal = Journal.open(disk=RealDisk(), directory=str(directory), segment_bytes=8192, snapshot=None)
    for index in range(1, 50):
        journal.add(bytes(900), index, 1)
        journal.sync()
    first, second, *_, last = sorted(directory.glob("*.log"))
    first.unlink()
    journal.compact_to(40)
    journal.collect_garbage()
    assert not second.exists()
    assert last.exists()
    journal.add(b"", 50, 1)
    journal.sync()
    journal.close()
