"""Files that root creates get the owner of their directory. If that fails, the error names the file."""

import errno
import os
from pathlib import Path

import pytest

from raftcoord.runtime import RealDisk

SERVICE = (4321, 1234)

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a file's owner")


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    directory = tmp_path / "of the service"
    directory.mkdir()
    os.chown(directory, *SERVICE)
    return directory


def owner_of(path: Path) -> tuple[int, int]:
    status = path.lstat()
    return status.st_uid, status.st_gid


def test_files_created_by_root_inherit_directory_owner(directory: Path) -> None:
    disk = RealDisk()
    disk.open(str(directory / "file"), create=True).close()
    disk.lock(str(directory / "lock")).close()
    disk.make_directory(str(directory / "a" / "b"))
    disk.make_directory(str(directory / "a" / "b"))
    disk.open(str(directory / "a" / "b" / "c"), create=True).close()
    made = list(directory.rglob("*"))
    assert len(made) == 5
    assert {owner_of(path) for path in made} == {SERVICE}


def test_opening_existing_file_as_root_keeps_owner(directory: Path) -> None:
    (directory / "file").write_text("of another user")
    os.chown(directory / "file", 99, 99)
    RealDisk().open(str(directory / "file"), create=True).close()
    assert owner_of(directory / "file") == (99, 99)


def test_symlink_target_owner_is_not_changed(directory: Path, tmp_path: Path) -> None:
    (directory / "file").symlink_to(tmp_path / "elsewhere")
    RealDisk().open(str(directory / "file"), create=True).close()
    assert owner_of(tmp_path / "elsewhere") == owner_of(tmp_path)


def test_chown_failure_names_file_and_leaves_nothing_behind(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "fchown", refuse)
    for make in (RealDisk().lock, lambda path: RealDisk().open(path, create=True)):
        with pytest.raises(
            PermissionError, match=r"cannot change the owner of .*of the service/lock to uid 4321"
        ):
            make(str(directory / "lock"))
    assert not list(directory.iterdir())
