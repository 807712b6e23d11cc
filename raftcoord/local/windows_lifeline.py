"""Starts, stops and pauses the replica processes of a `LocalCluster` on Windows.

`replica_lifeline.py` describes the methods. Job objects replace the reaper: when the owner exits, Windows
closes each job's handle and kills every process in it, even a paused one.

Invariants:
  1. Each replica also watches a pipe of its own, and exits on EOF. That covers an owner that is killed before
     the replica is in its job. A byte in the pipe requests a graceful shutdown.
  2. A replica is the process that `Popen` started, and not the child of a virtual environment's launcher.
  3. A temporary directory has a marker file beside it, which the owner creates first and keeps open. The
     marker is removed last. So a marker that no process has open proves that its directory was abandoned.
"""

import contextlib
import msvcrt
import os
import re
import shutil
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple

import psutil

from raftcoord.local.debugger import without_debugger
from raftcoord.runtime.windows import api, files

assert sys.platform == "win32"

REMOVAL_WAIT_S: Final = 2.0  # for a virus scanner to close the files; after that, the next cluster retries
_REMOVAL_POLL_S: Final = 0.05
_MARKER_SUFFIX: Final = ".owner"
_TEMPORARY_NAME: Final = re.compile(r"raftcoord-[0-9a-f]{24}")
_JOB_EXTENDED_LIMITS: Final = 9
_KILL_ON_JOB_CLOSE: Final = 0x2000
# JOBOBJECT_EXTENDED_LIMIT_INFORMATION, in which only `LimitFlags` is set.
_JOB_LIMITS: Final = struct.pack("2qI2NIN2I6Q4N", 0, 0, _KILL_ON_JOB_CLOSE, *[0] * 16)
_PROCESS_TERMINATE: Final = 0x1
_PROCESS_SET_QUOTA: Final = 0x100
# A replica gets a hidden console of its own, which Ctrl-C and Ctrl-Break in the owner's console do not reach.
_CREATION_FLAGS: Final = subprocess.CREATE_NO_WINDOW | subprocess.CREATE_NEW_PROCESS_GROUP


class _Replica(NamedTuple):
    job: int  # a handle
    pipe: int  # the descriptor of the write end


class ReplicaLifeline:
    """The job objects and the pipes of a cluster's replicas.

    Args:
        directory: a temporary directory to remove at the end, or None.
        shared_fd: unused, because no process outlives the owner to hold it.
    """

    def __init__(self, directory: Path | None, *, shared_fd: int | None = None) -> None:
        self._replicas: dict[int, _Replica] = {}  # by process id
        self._directory = directory
        remove_abandoned_directories(Path(tempfile.gettempdir()))
        self._marker = None if directory is None else directory.with_suffix(_MARKER_SUFFIX).open("xb")

    def start_replica(
        self, command: Sequence[str], env: Mapping[str, str], **options: Any
    ) -> subprocess.Popen[bytes]:
        executable, variables = _bypass_launcher(command[0])
        with contextlib.ExitStack() as undo:
            # One job for each replica: a process that is already in a job can always join an empty one.
            job = api.create_job(None, None)
            undo.callback(api.close_handle, job)
            api.set_job_information(job, _JOB_EXTENDED_LIMITS, _JOB_LIMITS, len(_JOB_LIMITS))
            read_end, write_end = os.pipe()
            undo.callback(os.close, write_end)
            try:
                handle = msvcrt.get_osfhandle(read_end)
                os.set_handle_inheritable(handle, True)
                with without_debugger():
                    process = subprocess.Popen(
                        [executable, *command[1:], "--lifeline", str(handle)],
                        env={**env, **variables},
                        startupinfo=subprocess.STARTUPINFO(lpAttributeList={"handle_list": [handle]}),
                        creationflags=_CREATION_FLAGS,
                        **options,
                    )
            finally:
                os.close(read_end)
            undo.callback(process.wait)
            undo.callback(process.kill)
            _assign_to_job(job, process)
            self._replicas[process.pid] = _Replica(job, write_end)
            undo.pop_all()
        return process

    def terminate(self, process: subprocess.Popen[bytes]) -> None:
        with contextlib.suppress(OSError):  # the replica has exited
            os.write(self._replicas[process.pid].pipe, b"\0")

    def pause(self, process: subprocess.Popen[bytes]) -> None:
        with contextlib.suppress(psutil.NoSuchProcess):
            psutil.Process(process.pid).suspend()

    def resume(self, process: subprocess.Popen[bytes]) -> None:
        if process.poll() is None:
            with contextlib.suppress(psutil.NoSuchProcess):
                psutil.Process(process.pid).resume()

    def forget(self, pid: int) -> None:
        """Close a replica's job and pipe. This kills the replica, and any backup process that it has left."""
        if (replica := self._replicas.pop(pid, None)) is not None:
            api.close_handle(replica.job)
            os.close(replica.pipe)

    def close(self) -> None:
        """Kill the remaining processes, and remove the directory."""
        for pid in list(self._replicas):
            self.forget(pid)
        if self._marker is not None and self._directory is not None:
            self._marker.close()
            _remove_directory(self._directory, REMOVAL_WAIT_S)


def _assign_to_job(job: int, process: subprocess.Popen[bytes]) -> None:
    handle = api.open_process(_PROCESS_SET_QUOTA | _PROCESS_TERMINATE, False, process.pid)
    try:
        api.assign_to_job(job, handle)
    except OSError:
        if process.poll() is None:  # otherwise the cluster reports the exit, with the replica's log
            raise
    finally:
        api.close_handle(handle)


def _bypass_launcher(python: str) -> tuple[str, dict[str, str]]:
    """Return the executable and the variables that run `python` in a single process (invariant 2).

    `multiprocessing` bypasses the launcher in the same way.
    """
    base = getattr(sys, "_base_executable", None) or sys.executable
    if python != sys.executable or os.path.normcase(base) == os.path.normcase(python):
        return python, {}
    return base, {"__PYVENV_LAUNCHER__": python}


def remove_abandoned_directories(parent: Path) -> None:
    """Remove the temporary directories of owners that were killed (invariant 3)."""
    for marker in parent.glob(f"raftcoord-*{_MARKER_SUFFIX}"):
        with contextlib.suppress(OSError):  # another user's marker, or another process was faster
            if not _TEMPORARY_NAME.fullmatch(marker.stem) or files.is_open_elsewhere(str(marker)):
                continue
            directory = marker.with_suffix("")
            if (directory / "cluster.lock").exists():  # the user has since passed it as a `data_dir`
                marker.unlink()
            else:
                _remove_directory(directory, 0)


def _remove_directory(directory: Path, wait_s: float) -> None:
    """Remove a directory and then its marker. If the directory stays in use for `wait_s`, keep the marker."""
    deadline = time.monotonic() + wait_s
    while True:
        shutil.rmtree(files.extended_path(str(directory)), ignore_errors=True)
        if not directory.exists():
            with contextlib.suppress(OSError):
                directory.with_suffix(_MARKER_SUFFIX).unlink()
            return
        if time.monotonic() >= deadline:
            return
        time.sleep(_REMOVAL_POLL_S)
