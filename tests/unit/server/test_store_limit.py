"""The store's size limit: reading cgroup memory limits, and choosing which replica's limit applies."""

import os
import resource
from pathlib import Path
from typing import Any

import pytest

from raftcoord.runtime.posix.process import machine_memory_bytes
from raftcoord.server.health.reports import Report
from raftcoord.server.host import store_limit
from raftcoord.server.host.memory_limit import cgroup_limits, memory_bytes
from raftcoord.server.host.store_limit import STORE_BYTES_MIN, detect_store_limits, effective_store_limit

V2 = "30 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate"
V1 = "36 32 0:33 / /sys/fs/cgroup/memory rw shared:9 - cgroup cgroup rw,memory"
CPU = "33 32 0:30 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu"


SERVICE = "system.slice/raftcoord.service"


def machine(directory: Path, groups: str, mounts: list[str], limits: dict[str, Any]) -> Path:
    """Create a fake root with a kernel's cgroup files. The paths in `limits` are relative to
    /sys/fs/cgroup.
    """
    contents = {f"sys/fs/cgroup/{name}": str(limit) for name, limit in limits.items()}
    contents |= {"proc/self/cgroup": groups, "proc/self/mountinfo": "\n".join(mounts) + "\n"}
    for name, text in contents.items():
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text + "\n")
    return directory


MACHINES: dict[str, tuple[str, list[str], dict[str, Any], int | None]] = {
    "a service with MemoryMax": (
        f"0::/{SERVICE}",
        [V2],
        {"system.slice/memory.max": "max", f"{SERVICE}/memory.max": 1000},
        1000,
    ),
    "a slice with less": (
        f"0::/{SERVICE}",
        [V2],
        {"system.slice/memory.max": 900, f"{SERVICE}/memory.max": 1000},
        900,
    ),
    "MemoryHigh": ("0::/a", [V2], {"a/memory.max": 1000, "a/memory.high": 800}, 800),
    "a container of its own": ("0::/", [V2], {"memory.max": 700}, 700),
    "a group outside of the container": ("0::/../../other", [V2], {"memory.max": 700}, 700),
    "a container with version 1": (
        "9:name=systemd:/\n4:cpu,memory:/docker/abc\n1:cpuset:/x\n0::/",
        [CPU, V1.replace("0:33 /", "0:33 /docker/abc")],
        {"memory/memory.limit_in_bytes": 600},
        600,
    ),
    "a path that is not visible": (
        "4:memory:/docker/abc",
        [V1.replace("0:33 /", "0:33 /kubepods/x")],
        {"memory/memory.limit_in_bytes": 500},
        500,
    ),
    "another mount": (
        "4:memory:/user.slice/a b",
        [V1.replace("cgroup/memory", r"cgroup/my\040groups")],
        {"my groups/user.slice/a b/memory.limit_in_bytes": 400},
        400,
    ),
    "a mount of another group": (
        "4:memory:/mine",
        [V1, V1.replace("0:33 / /sys/fs/cgroup/memory", "0:33 /other /sys/fs/cgroup/elsewhere")],
        {"elsewhere/memory.limit_in_bytes": 1, "memory/mine/memory.limit_in_bytes": 300},
        300,
    ),
    "no limit": ("0::/x", [V2], {}, None),
    "nothing known": ("nonsense", ["", "x - y"], {}, None),
}


@pytest.mark.parametrize("name", MACHINES)
def test_memory_detection_finds_smallest_cgroup_limit(tmp_path: Path, name: str) -> None:
    *seen, smallest = MACHINES[name]
    root = machine(tmp_path, *seen)
    assert min(cgroup_limits(root), default=None) == smallest
    if smallest is not None:
        assert memory_bytes(root) == smallest


def test_memory_detection_respects_process_rlimit(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    without = memory_bytes(tmp_path)
    limits = {resource.RLIMIT_AS: (5000, -1), resource.RLIMIT_DATA: (resource.RLIM_INFINITY, -1)}
    monkeypatch.setattr(resource, "getrlimit", limits.__getitem__)
    assert (without > 2**20, memory_bytes(tmp_path)) == (True, 5000)


def test_memory_detection_falls_back_to_sysctl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sysconf = os.sysconf

    def without_pages(name: str) -> int:
        if name == "SC_PHYS_PAGES":
            raise ValueError("unrecognized configuration name")
        return sysconf(name)

    (tmp_path / "sysctl").write_text('#!/bin/sh\n[ "$*" = "-n hw.memsize" ] && echo 8589934592\n')
    (tmp_path / "sysctl").chmod(0o755)
    monkeypatch.setattr(os, "sysconf", without_pages)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    assert machine_memory_bytes() == 2**33


def test_detected_store_limit_is_quarter_of_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_limit, "memory_bytes", lambda: 400 * 2**20)
    small, large = detect_store_limits(str(tmp_path / "not" / "there"))
    assert small == 100 * 2**20 < large < 2**50
    monkeypatch.setattr(store_limit, "memory_bytes", lambda: 1)
    assert detect_store_limits(str(tmp_path))[0] == STORE_BYTES_MIN


def fits(*sizes: int) -> Report:
    return Report(store_bytes_fit=sizes)


@pytest.mark.parametrize(
    ("voters", "is_detected_in_force", "bytes_max", "owners"),
    [
        ({"a": Report(store_bytes_max=5), "b": Report(store_bytes_max=4), "c": fits(3, 9)}, False, 4, ("b",)),
        ({"a": Report(store_bytes_max=5), "b": Report(store_bytes_max=4), "c": fits(3, 9)}, True, 3, ("c",)),
        ({"a": Report(store_bytes_max=4), "b": Report(store_bytes_max=4)}, False, 4, ("a", "b")),
        ({"a": fits(1, 8), "b": fits(2, 9), "c": fits(3)}, False, 9, ("b",)),
        ({"a": fits(1, 8), "b": fits(2, 9), "c": fits(3)}, True, 1, ("a",)),
        ({"a": fits(1, 8), "b": Report()}, True, 1, ("a",)),  # b runs release 0.1.0
        ({"a": Report(store_bytes_max=7, store_bytes_fit=(3, 9))}, True, 7, ("a",)),
        ({"a": Report(), "b": Report()}, True, 0, ()),
    ],
)
def test_effective_store_limit_picks_limit_and_owning_voters(
    voters: dict[str, Report], is_detected_in_force: bool, bytes_max: int, owners: tuple[str, ...]
) -> None:
    found = effective_store_limit(voters, enforce_detected=is_detected_in_force)
    assert (found.bytes_max, found.owners) == (bytes_max, owners)
