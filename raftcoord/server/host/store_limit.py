"""How large the store may be: what fits the machine of a replica, and which limit counts for all of them.

Invariants:
  1. The smallest limit among the voters counts: each of them holds the whole store. So it does not depend on
     who leads.
  2. A limit that was only detected never fills a store that had room before an upgrade. Release 0.1.0 looked
     at the machine of the leader alone, and not at the control group of its process.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import msgspec

from raftcoord.server.health.reports import Report
from raftcoord.server.host.memory_limit import machine_memory_bytes, memory_bytes

STORE_BYTES_MIN: Final = 16 * 1024 * 1024
# Other replicas may run on this machine, and snapshots take memory, too. On the disk are the newest snapshot,
# the next one while it is written, and the log.
_CAPACITY_DIVISOR: Final = 4
_MEMORY_LIMITS: Final = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def detect_store_limits(data_dir: str) -> tuple[int, ...]:
    """Return a quarter of memory or disk, whichever is smaller; then what release 0.1.0 took for that."""
    disk_bytes = _disk_bytes(data_dir)
    limits = {
        max(min(memory, disk_bytes) // _CAPACITY_DIVISOR, STORE_BYTES_MIN)
        for memory in (memory_bytes(), _machine_memory_bytes())
    }
    return tuple(sorted(limits))


def _machine_memory_bytes() -> int:
    """Return the memory of this machine, or of the container if that has less."""
    limits = [machine_memory_bytes()]
    for path in _MEMORY_LIMITS:
        with contextlib.suppress(OSError, ValueError):  # the text "max" is no number
            limits.append(int(Path(path).read_text(encoding="ascii")))
    return min(limits)


def _disk_bytes(data_dir: str) -> int:
    """Return the size of the file system with this folder, which may not be there yet."""
    path = Path(data_dir).absolute()
    while True:
        try:
            stats = os.statvfs(path)
        except OSError:
            if path == path.parent:
                raise
            path = path.parent
        else:
            return stats.f_blocks * stats.f_frsize or 2**62  # some network file systems do not say


class StoreLimit(msgspec.Struct, frozen=True):
    """The limit that counts for the whole cluster.

    Attributes:
        bytes_max: 0 for none.
        owners: the ids of the voters whose limit it is.
        fits: what fits each voter that has no setting, by id.
    """

    bytes_max: int
    owners: tuple[str, ...]
    detected_limits: Mapping[str, int]


def effective_store_limit(voters: Mapping[str, Report], *, enforce_detected: bool) -> StoreLimit:
    """Return the limit that follows from what the voters have reported, by id.

    Args:
        is_detected_in_force: whether limits count that were detected, and that release 0.1.0 did not see.
    """
    limits = {
        member_id: report.store_bytes_max for member_id, report in voters.items() if report.store_bytes_max
    }
    detected = {
        member_id: report.store_bytes_fit
        for member_id, report in voters.items()
        if report.store_bytes_fit and not report.store_bytes_max
    }
    detected_limits = {member_id: sizes[0] for member_id, sizes in detected.items()}
    if enforce_detected:
        limits |= detected_limits
    if (
        not limits and detected
    ):  # as before, and with the machine that has most: the store may have followed it
        largest = max(detected, key=lambda member_id: detected[member_id][-1])
        limits = {largest: detected[largest][-1]}
    smallest = min(limits.values(), default=0)
    return StoreLimit(
        smallest,
        tuple(sorted(member_id for member_id in limits if limits[member_id] == smallest)),
        detected_limits,
    )
