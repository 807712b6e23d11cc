"""The process that cleans up after a LocalCluster whose owner was killed.

Run as `python reaper.py FOLDER`. Standard input is a pipe whose other end only the owner keeps open. Each
process that the owner starts first writes `+PID`, and the owner writes `-PID` after the process has ended. At
end of file the owner has ended. The reaper then kills the remaining processes (SIGKILL also ends a stopped
process), and removes FOLDER unless it is "".

Standard library only, and no import of raftcoord: it must start in milliseconds and depend on nothing.

Invariants:
  1. Only processes that wrote their PID are killed. No other one gets the number before the owner has seen
     the end, or has ended itself. For what happens in that moment, the reaper remembers when each process
     began, if there is a /proc: macOS has none. (A pidfd would say so, too. But some kernels, containers and
     builds of Python have none, and a command would go on without its lock.)
  2. FOLDER is removed only after these processes have ended, so that none can still write into it.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import sys
import time

assert sys.platform != "win32"  # which runs no replicas, and no commands under a lock

END_WAIT_S = 10.0
POLL_S = 0.002  # only a parent is told of the end of a process
REMOVE_TRIES = 20


def read_proc_stat(pid: int) -> list[bytes]:
    """Return what /proc tells about a process, from its state on; nothing if there is no /proc or process."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return file.read().rpartition(b")")[2].split()  # the name before may have any character
    except OSError:
        return []


def read_start_time(pid: int) -> bytes | None:
    """Return when a process began, in ticks of the kernel, or b"" without /proc; None if it has ended."""
    fields = read_proc_stat(pid)
    if not fields:
        return b"" if is_running(pid) and not read_proc_stat(os.getpid()) else None
    return None if fields[0] in (b"Z", b"X") else fields[19]


def is_running(pid: int) -> bool:
    """Return whether there is a process with this number."""
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True


def track_processes(source: int) -> dict[int, bytes]:
    """Read until the owner has ended; return when each remaining process began, by pid."""
    remaining: dict[int, bytes] = {}
    pending = b""
    while data := os.read(source, 4096):
        *lines, pending = (pending + data).split(b"\n")
        for line in lines:
            pid = int(line[1:])
            start_time = read_start_time(pid) if line[:1] == b"+" else None
            if start_time is None:
                remaining.pop(pid, None)
            else:
                remaining[pid] = start_time
    return remaining


def kill_group(pid: int, start_time: bytes) -> None:
    """Kill a process, and the process group that it leads, if any."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        if read_start_time(pid) != start_time:
            return
        os.kill(pid, signal.SIGSTOP)  # a stopped process keeps its number
        if read_start_time(pid) != start_time:  # it ended just before, and this is another one
            os.kill(pid, signal.SIGCONT)
            return
        if os.getpgid(pid) == pid:
            os.killpg(pid, signal.SIGKILL)
        os.kill(pid, signal.SIGKILL)


def kill(remaining: dict[int, bytes]) -> None:
    """Kill the processes and wait until they have ended, for a bounded time."""
    for pid, start_time in remaining.items():
        kill_group(pid, start_time)
    deadline = time.monotonic() + END_WAIT_S
    while (
        any(read_start_time(pid) == start_time for pid, start_time in remaining.items())
        and time.monotonic() < deadline
    ):
        time.sleep(POLL_S)


def remove(directory: str) -> None:
    """Remove the folder. Files may still disappear from it meanwhile, so try more than once."""
    for _ in range(REMOVE_TRIES):
        shutil.rmtree(directory, ignore_errors=True)
        if not os.path.lexists(directory):
            return
        time.sleep(0.05)


def main() -> None:
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(signum, signal.SIG_IGN)  # it must end after its owner, and not before
    kill(track_processes(sys.stdin.fileno()))
    if sys.argv[1]:
        remove(sys.argv[1])


if __name__ == "__main__":
    main()
