"""Host and process statistics: CPU time, memory, file system type and sync latency."""

import contextlib
import os
import platform
import statistics
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_SYNCS = 51


def cpu_s(pids: Iterable[int]) -> float:
    """Return the total user and system CPU seconds used by these processes."""
    total = 0
    for pid in pids:
        # Skip the process name in parentheses, which may contain spaces.
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        total += int(fields[11]) + int(fields[12])
    return total / _TICKS_PER_S


def scheduled_s(pid: int) -> float:
    """Return the CPU seconds used by a process's current threads, more precisely than `cpu_s`."""
    return (
        sum(int(path.read_text().split()[0]) for path in Path(f"/proc/{pid}/task").glob("*/schedstat")) / 1e9
    )


def reaped_cpu_s() -> float:
    """Return the CPU seconds used by the child processes that have exited and were waited for."""
    times = os.times()
    return times.children_user + times.children_system


def written_bytes(pid: int) -> int:
    """Return the bytes that a process has passed to `write` and `pwrite`, including those for sockets.

    The kernel's `write_bytes` would overstate disk writes: it counts a whole page-cache folio, up to 2 MiB,
    whenever a write dirties part of it, although only the dirty blocks reach the disk.
    """
    return int(Path(f"/proc/{pid}/io").read_text().partition("\nwchar:")[2].split()[0])


def busy_s() -> float:
    """Return the CPU seconds used by all processes, including time stolen by the hypervisor."""
    numbers = [int(field) for field in Path("/proc/stat").read_text().partition("\n")[0].split()[1:9]]
    idle, waiting_for_disk = numbers[3:5]
    return (sum(numbers) - idle - waiting_for_disk) / _TICKS_PER_S


def resident_bytes(pid: int) -> int:
    """Return a process's resident set size."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024
    raise ProcessLookupError(f"process {pid} has exited")


def proportional_bytes(pid: int) -> int:
    """Return a process's proportional set size (PSS), which divides shared pages among their users."""
    return int(Path(f"/proc/{pid}/smaps_rollup").read_text().partition("\nPss:")[2].split()[0]) * 1024


def keeper_of(pid: int) -> int | None:
    """Return the id of a process's keeper. It is no child, but has its owner's `stat` as descriptor 3."""
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError):
            is_watching = os.readlink(f"/proc/{name}/fd/3") == f"/proc/{pid}/stat"
            if is_watching and b"keeper" in Path(f"/proc/{name}/cmdline").read_bytes():
                return int(name)
    return None


def file_system(folder: Path) -> str:
    """Return the type of the file system that holds `folder`, such as "ext4" or "tmpfs"."""
    best, kind = Path("/"), "unknown"
    for line in Path("/proc/mounts").read_text().splitlines():
        _, mount, name, *_ = line.split()
        if folder.resolve().is_relative_to(mount) and len(mount) >= len(str(best)):
            best, kind = Path(mount), name
    return kind


def sync_ms(folder: Path) -> float:
    """Return the median time to append 300 B to a file and sync it."""
    times = []
    with tempfile.TemporaryFile(dir=folder, buffering=0) as file:
        for _ in range(_SYNCS):
            began = time.perf_counter()
            file.write(bytes(300))
            os.fdatasync(file)
            times.append(1000 * (time.perf_counter() - began))
    return statistics.median(times)


def describe_host(folder: Path) -> dict[str, str | int]:
    """Return the facts about this machine that a reader needs to interpret absolute figures."""
    return {
        "cores": os.cpu_count() or 0,
        "system": f"{platform.system()} {platform.release()} {platform.machine()}",
        "python": platform.python_version(),
        "file_system": file_system(folder),
    }
