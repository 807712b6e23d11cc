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
_SHARE: Final = 4
_MEMORY_LIMITS: Final = ("/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes")


def fitting_store_bytes(data_dir: str) -> tuple[int, ...]:
    """Return a quarter of memory or disk, whichever is smaller; then what release 0.1.0 took for that."""
    disk_bytes = _disk_bytes(data_dir)
    found = {
        max(min(memory, disk_bytes) // _SHARE, STORE_BYTES_MIN)
        for memory in (memory_bytes(), _machine_memory_bytes())
    }
    return tuple(sorted(found))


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
            found = os.statvfs(path)
        except OSError:
            if path == path.parent:
                raise
            path = path.parent
        else:
            return found.f_blocks * found.f_frsize or 2**62  # some network file systems do not say


class StoreLimit(msgspec.Struct, frozen=True):
    """The limit that counts for the whole cluster.

    Attributes:
        bytes_max: 0 for none.
        owners: the ids of the voters whose limit it is.
        fits: what fits each voter that has no setting, by id.
    """

    bytes_max: int
    owners: tuple[str, ...]
    fits: Mapping[str, int]


def limit_in_force(voters: Mapping[str, Report], *, is_detected_in_force: bool) -> StoreLimit:
    """Return the limit that follows from what the voters have reported, by id.

    Args:
        is_detected_in_force: whether limits count that were detected, and that release 0.1.0 did not see.
    """
    limits = {one: report.store_bytes_max for one, report in voters.items() if report.store_bytes_max}
    detected = {
        one: report.store_bytes_fit
        for one, report in voters.items()
        if report.store_bytes_fit and not report.store_bytes_max
    }
    fits = {one: sizes[0] for one, sizes in detected.items()}
    if is_detected_in_force:
        limits |= fits
    if (
        not limits and detected
    ):  # as before, and with the machine that has most: the store may have followed it
        largest = max(detected, key=lambda one: detected[one][-1])
        limits = {largest: detected[largest][-1]}
    smallest = min(limits.values(), default=0)
    return StoreLimit(smallest, tuple(sorted(one for one in limits if limits[one] == smallest)), fits)
