"""A backup refuses a target that its final rename would replace without writing to it."""

import gzip
import os
import socket
import sys
from pathlib import Path

import pytest

from raftcoord import Admin
from raftcoord.backup.backup_file import BackupError, check_target, open_backup
from raftcoord.cli.app import run
from tests.support.backup_helpers import write_backup
from tests.support.machine_harness import Harness

REMEDY = "pipes and devices are not supported. Write the backup to a file"


@pytest.fixture(autouse=True)
def _in_empty_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_dash_is_refused_before_any_replica_is_asked() -> None:
    with pytest.raises(OSError, match=REMEDY):
        Admin("127.0.0.1:1").backup("-")
    check_target("./-")
    assert os.listdir() == []


def test_dash_as_a_source_says_to_save_the_backup(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["backup", "inspect", "-"]) == 2
    assert "save it to a file" in capsys.readouterr().err
    write_backup(Path("store.backup"), Harness().machine)
    os.rename("store.backup", "-")
    assert run(["backup", "inspect", "-"]) == 2
    assert run(["backup", "inspect", "./-"]) == 0


def test_directory_is_not_called_a_stream() -> None:
    with pytest.raises(IsADirectoryError, match="give a file name"):
        check_target(".")


def test_reading_a_compressed_backup_says_to_decompress_it() -> None:
    Path("store.gz").write_bytes(gzip.compress(b"raftcoord backup 1\n"))
    with pytest.raises(BackupError, match="decompress it first"), open_backup("store.gz"):
        pass


if sys.platform != "win32":

    def test_pipe_and_links_to_streams_are_refused() -> None:
        os.mkfifo("pipe")
        with open("redirected", "wb") as file:  # like /dev/stdout after `> redirected`
            os.symlink("pipe", "to-pipe")
            os.symlink(os.devnull, "to-device")
            os.symlink(f"/dev/fd/{file.fileno()}", "stdout")
            os.symlink("stdout", "to-stdout")
            for target in "pipe", "to-pipe", "to-device", "stdout", "to-stdout", os.readlink("stdout"):
                with pytest.raises(OSError, match=REMEDY):
                    check_target(target)

    def test_reading_a_backup_from_a_pipe_says_to_save_it() -> None:
        os.mkfifo("pipe")  # it has no writer, so opening it would block
        with socket.socket(socket.AF_UNIX) as listener:  # some shells build their pipelines from sockets
            listener.bind("socket")
            for path in "pipe", "socket":
                with pytest.raises(OSError, match=r"is a pipe.*Save the backup to a file"), open_backup(path):
                    pass

    def test_redirected_input_is_read_as_a_backup() -> None:
        info = write_backup(Path("store.backup"), Harness().machine)
        with open("store.backup", "rb") as file, open_backup(f"/dev/fd/{file.fileno()}") as backup:
            assert backup.info == info

    def test_files_and_links_to_files_are_accepted() -> None:
        Path("old.backup").touch()
        for link, target in ("latest", "old.backup"), ("dangling", "gone"), ("loop", "loop"):
            os.symlink(target, link)
        for target in "new.backup", "old.backup", "latest", "dangling", "loop":
            check_target(target)
