"""A replica's files are accessible only to its user."""

from __future__ import annotations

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


def old_folder(path: Path) -> Path:
    """Create a data directory with the file modes of release 0.2.0."""
    for folder in (path, path / "journal", path / "snapshots"):
        folder.mkdir()
        folder.chmod(0o750)
    for name in ("identity", "lock", "audit.jsonl.2", "journal/0001.log", "snapshots/snapshot-1-1.snap"):
        (path / name).touch()
        (path / name).chmod(0o640)
    return path


def test_new_files_and_folders_are_closed_to_others(tmp_path: Path) -> None:
    disk = RealDisk()
    disk.make_directory(f"{tmp_path}/a/b")
    disk.open(f"{tmp_path}/a/b/c", create=True).close()
    assert [mode_of(tmp_path / name) for name in ("a/b", "a/b/c")] == [0o700, 0o600]


def test_the_folder_of_an_older_release_is_closed(tmp_path: Path) -> None:
    path = old_folder(tmp_path / "data")
    restrict_file_modes(str(path))
    assert {mode_of(each) for each in (path, *path.rglob("*"))} == {0o700, 0o600}


def test_what_others_have_arranged_stays(tmp_path: Path) -> None:
    path, elsewhere = old_folder(tmp_path / "data"), tmp_path / "elsewhere"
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


def test_a_folder_that_is_missing_or_no_folder_is_none_of_its_business(tmp_path: Path) -> None:
    restrict_file_modes(str(tmp_path / "missing"))
    (tmp_path / "file").touch()
    restrict_file_modes(os.fspath(tmp_path / "file"))
