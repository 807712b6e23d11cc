"""The cluster of clients that were given no address, so that the programs of one user meet in it.

A process that starts such a cluster names it in a file, on which it holds a lock for as long as it lives. Its
descendants find the cluster there. That of `raftcoord up` is found by all processes of the user.

Invariants:
  1. No port is ever probed: a foreign or old cluster may listen there. A file counts while its lock is held.
  2. A file has its lock and its content before it has its name.
  3. A file counts only if this user wrote it, in a folder in which no other user can write.
"""

from __future__ import annotations

import multiprocessing
import os
import stat
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftcoord.local.cluster_directory import protect_from_tmpfiles
from raftcoord.local.local_cluster import LocalCluster
from raftcoord.local.ports import listener_uids
from raftcoord.runtime.file_lock import try_lock

UP: Final = "up"  # the name of the file of `raftcoord up`
_PROCESS_PREFIX: Final = "process-"  # how the names of all others begin


class _OwnCluster:
    """The cluster that this process has started for its clients, if any."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget the cluster: in a child process it is the parent's, which a thread of it may have locked."""
        self.lock = threading.Lock()
        self.address: str | None = None


_own_cluster: Final = _OwnCluster()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_own_cluster.reset)


def cluster_address() -> str:
    """Return the address of the cluster for a client without one; start it if there is none. Blocks.

    Raises:
        RuntimeError: a worker of `multiprocessing` found none. If each started its own, they would not meet.
        LocalClusterError: the cluster did not start.
    """
    with _own_cluster.lock:
        found = find_cluster()
        if found is not None:
            return found
        if multiprocessing.parent_process() is not None:
            raise RuntimeError(
                "this worker of multiprocessing has no cluster to connect to: create a Client in the main "
                "process before it starts workers, run `raftcoord up`, or set RAFTCOORD_ADDRESS=host:port,…"
            )
        cluster = LocalCluster()  # ends with this process
        _own_cluster.address = cluster.address
        own_process = _inspect_process(os.getpid())
        if own_process is not None:
            register_cluster(own_process[0], cluster.address)
        print(
            f"raftcoord: started {cluster.replicas} replicas, which end with this process. "
            f"Its child processes find them; others need RAFTCOORD_ADDRESS={cluster.address}",
            file=sys.stderr,
            flush=True,
        )
        return cluster.address


def find_cluster() -> str | None:
    """Return the address of this process's own cluster, or of its ancestors', or of `raftcoord up`."""
    if _own_cluster.address is not None:
        return _own_cluster.address
    for name in (*_ancestor_file_names(), UP):
        address = _read_address(name)
        if address is not None:
            return address
    return None


def address_of_up() -> str | None:
    """Return the address of `raftcoord up`, which all processes of this user find."""
    return _read_address(UP)


def is_port_of_other_user(port: int) -> bool:
    """Whether another user listens on a port of this machine.

    The cluster that a client has found may have ended since, and that of another user may have its ports.
    """
    return sys.platform != "win32" and bool(listener_uids(port) - {os.getuid()})


def register_cluster(name: str, address: str) -> bool:
    """Name a cluster to other processes until this one ends; return False if another one has the name.

    If that is impossible, for example because the disk is full, others need the address.
    """
    directory = _registry_directory()
    if directory is None or _read_address(name) is not None:
        return False
    try:
        _remove_stale_files(directory)
        descriptor, temp_path = tempfile.mkstemp(dir=directory)
    except OSError:
        return False
    try:
        try_lock(descriptor)
        os.write(descriptor, address.encode())
        os.rename(temp_path, directory / name)
        protect_from_tmpfiles(directory)  # until this process ends
    except OSError:
        os.close(descriptor)
        os.unlink(temp_path)
        return False
    return True  # the file stays open, and with it the lock


def _read_address(name: str) -> str | None:
    """Return the address in a file, if the process that wrote it lives."""
    directory = _registry_directory()
    if directory is None:
        return None
    try:
        with open(directory / name, encoding="utf-8") as file:
            return None if try_lock(file.fileno(), shared=True) else file.read()
    except OSError:
        return None


def _remove_stale_files(directory: Path) -> None:
    """Remove the files of processes that have ended. Their names are not used again, unlike that of `up`."""
    for path in directory.glob(f"{_PROCESS_PREFIX}*"):
        if _read_address(path.name) is None:
            path.unlink(missing_ok=True)


def _registry_directory() -> Path | None:
    """Return the folder for the files of this user; None if others can write there."""
    if sys.platform == "win32":  # where no cluster runs
        return None
    path = Path(tempfile.gettempdir()) / f"raftcoord-user-{os.getuid()}"
    try:
        path.mkdir(mode=0o700, exist_ok=True)
        found = path.lstat()
    except OSError:
        return None
    is_ours = stat.S_ISDIR(found.st_mode) and found.st_uid == os.getuid() and not found.st_mode & 0o022
    return path if is_ours else None


def _ancestor_file_names() -> Iterator[str]:
    """Yield the names of the files of the parent process, of its parent, and so on."""
    pid = os.getppid()
    while pid > 0 and (process := _inspect_process(pid)) is not None:
        name, pid = process
        yield name


def _inspect_process(pid: int) -> tuple[str, int] | None:
    """Return the name of the file of a process, and the id of its parent; None if that cannot be told.

    The name has the time of its start, because another process may get its id later.
    """
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return None if sys.platform == "linux" else _inspect_process_with_ps(pid)
    return f"{_PROCESS_PREFIX}{pid}-{fields[19]}", int(fields[1])


def _inspect_process_with_ps(pid: int) -> tuple[str, int] | None:
    """Do the same on macOS, which has no `/proc`."""
    try:
        command = ["ps", "-o", "ppid=,lstart=", "-p", str(pid)]
        found = subprocess.run(command, capture_output=True, text=True, check=True, env={"LC_ALL": "C"})
    except (OSError, subprocess.CalledProcessError):
        return None
    parent, *start = found.stdout.split()
    return f"{_PROCESS_PREFIX}{pid}-{'-'.join(start)}", int(parent)
