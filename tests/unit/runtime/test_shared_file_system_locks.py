"""Directory locks on shared file systems, which these tests emulate by replacing `flock`."""

import contextlib
import errno
import fcntl
import os
import sys

import pytest

from raftcoord.backup.offline_reader import OfflineReadError, open_offline_replica
from raftcoord.local import cluster_directory
from raftcoord.local.cluster_directory import ClusterDirectory, DirectoryError
from raftcoord.runtime import Runtime
from raftcoord.runtime.disk import ReadOnlyDisk
from raftcoord.runtime.posix import files
from raftcoord.storage.data_directory import DataDirectory, DataDirectoryError

only_linux = pytest.mark.skipif(sys.platform != "linux", reason="only Linux takes a record lock too")


def replica(path):
    runtime = Runtime()
    return contextlib.closing(
        DataDirectory.open(disk=runtime.disk, rng=runtime.rng, path=str(path), name="r1")
    )


def offline_command(path):
    return open_offline_replica(ReadOnlyDisk(), str(path))


@contextlib.contextmanager
def local_cluster(path):
    with contextlib.closing(ClusterDirectory(path)) as directory:
        directory.claim()
        yield


REFUSALS = (DataDirectoryError, OfflineReadError, DirectoryError)
RIVALS = [(replica, replica), (replica, offline_command), (offline_command, replica), (local_cluster,) * 2]


@pytest.fixture
def path(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster_directory, "LOCK_WAIT_S", 0)
    with replica(tmp_path):
        return tmp_path


@pytest.fixture
def local_flock(monkeypatch):
    """Each `flock` succeeds, as if its caller were alone on its node."""
    monkeypatch.setattr(fcntl, "flock", lambda *_: None)


def fail_with(number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    return fail


def assert_exclusive(path, first, second):
    with first(path), pytest.raises(REFUSALS, match="in use"), second(path):
        pass
    with second(path):
        pass


@only_linux
@pytest.mark.parametrize(("first", "second"), RIVALS)
def test_second_node_is_refused_where_flock_is_local(path, local_flock, first, second):
    assert_exclusive(path, first, second)


@only_linux
@pytest.mark.parametrize(("first", "second"), RIVALS)
def test_second_node_is_refused_where_a_conflict_is_eacces(path, local_flock, monkeypatch, first, second):
    real = fcntl.fcntl

    def as_on_smb(*arguments):
        try:
            return real(*arguments)
        except BlockingIOError:
            return fail_with(errno.EACCES)()

    monkeypatch.setattr(fcntl, "fcntl", as_on_smb)
    assert_exclusive(path, first, second)


@only_linux
@pytest.mark.parametrize(("first", "second"), RIVALS)
def test_flock_is_enough_without_record_locks(path, monkeypatch, first, second):
    monkeypatch.setattr(files, "_F_OFD_SETLK", 12345)  # EINVAL, as from a kernel that lacks the command
    assert_exclusive(path, first, second)


@pytest.mark.parametrize("opener", [replica, offline_command, local_cluster])
def test_directory_opens_where_flock_is_built_from_record_locks(path, monkeypatch, opener):
    monkeypatch.setattr(fcntl, "flock", fcntl.lockf)
    with opener(path):
        pass


@pytest.mark.parametrize("opener", [replica, offline_command])
def test_flock_of_an_earlier_release_is_respected(path, opener):
    with open(path / "lock", "rb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        with pytest.raises(REFUSALS, match="in use"), opener(path):
            pass


@only_linux
def test_record_lock_is_held_if_the_previous_holder_exits_between_two_attempts(path, monkeypatch):
    attempts = iter([fail_with(errno.EWOULDBLOCK)])
    monkeypatch.setattr(fcntl, "flock", lambda *_: next(attempts, lambda: None)())
    assert_exclusive(path, replica, replica)


@only_linux
@pytest.mark.parametrize(
    ("kind", "is_locked"),
    [("gpfs", True), ("fuse.glusterfs", False), ("fuseblk", False), ("virtiofs", False), (None, False)],
)
def test_no_record_lock_is_taken_where_it_could_outlive_its_process(
    path, local_flock, monkeypatch, kind, is_locked
):
    device, mounts = path.stat().st_dev, path / "mountinfo"
    if kind:
        mounts.write_text(
            "20 1 999:1 / /other rw - fuse.sshfs host: rw\n"
            f"21 1 {os.major(device)}:{os.minor(device)} / /fuse rw shared:1 - {kind} fuse rw\n"
        )
    monkeypatch.setattr(files, "_MOUNTS", str(mounts))
    with replica(path), open(path / "lock", "r+b") as other:
        assert files._set_record_lock(other.fileno(), locked=True) != is_locked


def test_other_systems_never_get_the_linux_command(path, monkeypatch):
    monkeypatch.setattr(files, "_IS_LINUX", False)
    monkeypatch.setattr(files, "_set_record_lock", None)
    assert_exclusive(path, replica, replica)


@pytest.mark.parametrize("number", [errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP])
@pytest.mark.parametrize("opener", [replica, offline_command, local_cluster])
def test_error_without_flock_names_the_directory_and_flock(path, monkeypatch, opener, number):
    with monkeypatch.context() as patch:
        patch.setattr(fcntl, "flock", fail_with(number))
        with pytest.raises(REFUSALS, match="file system that supports flock") as error, opener(path):
            pass
    assert f"{path}: {os.strerror(number)}" in str(error.value)
    with opener(path):  # no lock is left behind
        pass
