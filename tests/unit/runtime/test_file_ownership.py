"""Files that root creates get the owner of their directory. If that fails, the error names the file."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from raftcoord.runtime import RealDisk

SERVICE = (4321, 1234)

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a file's owner")


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    folder = tmp_path / "of the service"
    folder.mkdir()
    os.chown(folder, *SERVICE)
    return folder


def owner_of(path: Path) -> tuple[int, int]:
    status = path.lstat()
    return status.st_uid, status.st_gid


def test_files_locks_and_folders_get_the_owner_of_their_folder(folder: Path) -> None:
    disk = RealDisk()
    disk.open(str(folder / "file"), create=True).close()
    disk.lock(str(folder / "lock")).close()
    disk.make_directory(str(folder / "a" / "b"))
    disk.make_directory(str(folder / "a" / "b"))
    disk.open(str(folder / "a" / "b" / "c"), create=True).close()
    made = list(folder.rglob("*"))
    assert len(made) == 5
    assert {owner_of(path) for path in made} == {SERVICE}


def test_a_file_that_was_there_keeps_its_owner(folder: Path) -> None:
    (folder / "file").write_text("of another user")
    os.chown(folder / "file", 99, 99)
    RealDisk().open(str(folder / "file"), create=True).close()
    assert owner_of(folder / "file") == (99, 99)


def test_what_a_link_leads_to_is_not_given_away(folder: Path, tmp_path: Path) -> None:
    (folder / "file").symlink_to(tmp_path / "elsewhere")
    RealDisk().open(str(folder / "file"), create=True).close()
    assert owner_of(tmp_path / "elsewhere") == owner_of(tmp_path)


def test_a_file_that_cannot_be_given_away_is_refused_by_its_name(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "fchown", refuse)
    for make in (RealDisk().lock, lambda path: RealDisk().open(path, create=True)):
        with pytest.raises(
            PermissionError, match=r"cannot change the owner of .*of the service/lock to uid 4321"
        ):
            make(str(folder / "lock"))
    assert not list(folder.iterdir())
