"""A replica's files are accessible only to its user."""

import os
import stat
import sys
from pathlib import Path

import pytest

from raftcoord.runtime import RealDisk
from raftcoord.server.host.file_modes import restrict_file_modes

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="replicas do not run on Windows")


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.lstat().st_mode)


def old_data_directory(path: Path) -> Path:
    """Create a data directory with the file modes of release 0.2.0."""
    for directory in (path, path / "journal", path / "snapshots"):
        directory.mkdir()
        directory.chmod(0o750)
    for name in ("identity", "lock", "audit.jsonl.2", "journal/0001.log", "snapshots/snapshot-1-1.snap"):
        (path / name).touch()
        (path / name).chmod(0o640)
    return path


def test_new_files_and_directories_are_owner_only(tmp_path: Path) -> None:
    disk = RealDisk()
    disk.make_directory(f"{tmp_path}/a/b")
    disk.open(f"{tmp_path}/a/b/c", create=True).close()
    assert [mode_of(tmp_path / name) for name in ("a/b", "a/b/c")] == [0o700, 0o600]


def test_file_modes_of_older_release_are_restricted_to_owner(tmp_path: Path) -> None:
    path = old_data_directory(tmp_path / "data")
    restrict_file_modes(str(path))
    assert {mode_of(each) for each in (path, *path.rglob("*"))} == {0o700, 0o600}


def test_file_mode_restriction_skips_foreign_files_and_custom_modes(tmp_path: Path) -> None:
    path, elsewhere = old_data_directory(tmp_path / "data"), tmp_path / "elsewhere"
    elsewhere.touch()
    elsewhere.chmod(0o640)
    (path / "differs").symlink_to(elsewhere)
    (path / "notes.txt").touch()
    (path / "notes.txt").chmod(0o640)
    (path / "lock").chmod(0o660)
    restrict_file_modes(str(path))
    assert mode_of(path / "notes.txt") == mode_of(elsewhere) == 0o640
    assert mode_of(path / "lock") == 0o660
    assert mode_of(path) == 0o750, "the group must keep its access to notes.txt"
    assert mode_of(path / "identity") == 0o600


def test_file_mode_restriction_ignores_missing_or_non_directory_path(tmp_path: Path) -> None:
    restrict_file_modes(str(tmp_path / "missing"))
    (tmp_path / "file").touch()
    restrict_file_modes(os.fspath(tmp_path / "file"))
