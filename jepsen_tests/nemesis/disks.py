"""Disk faults: one replica's disk is temporarily full, slow or failing."""

import asyncio
from collections.abc import Callable
from typing import Final

from jepsen_tests.hosts.replica import POLL_INTERVAL_S
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, NoEffect

TIMEOUT_S: Final = 10.0
_FAULT_LOG_MARKER: Final = "disk_fault kind="
_NO_SPACE: Final = "No space left"


async def _poll_until(condition: Callable[[], bool]) -> bool:
    for _ in range(int(TIMEOUT_S / POLL_INTERVAL_S)):
        if condition():
            return True
        await asyncio.sleep(POLL_INTERVAL_S)
    return condition()


def _disk_fault(kind: str, first: int) -> FaultAction:
    async def inject(context: FaultContext) -> str:
        victim = (await context.cluster.leader_first(context.rng))[first]
        fills = kind == "full" and victim.small_disk is not None
        marker = _NO_SPACE if fills else _FAULT_LOG_MARKER + kind
        before = victim.log_text().count(marker)

        def has_hit_fault() -> bool:
            return victim.pid is None or victim.log_text().count(marker) > before

        if kind == "error":  # a replica must survive a slow or full disk (P12)
            victim.allow_exit()
        try:
            if fills and victim.small_disk is not None:
                victim.small_disk.fill()
            else:
                victim.disk_faults.write_text(kind, encoding="utf-8")
            await asyncio.sleep(context.duration_s)
            was_hit = await _poll_until(has_hit_fault)  # it may have preallocated its next segment
            # After an I/O error, the process exits shortly after logging it. On a full disk it waits.
            ended = was_hit and kind == "error" and await _poll_until(lambda: victim.pid is None)
        finally:
            victim.disk_faults.unlink(missing_ok=True)
            if victim.small_disk is not None:
                victim.small_disk.clear()
            victim.start()
            if kind == "error":
                victim.allow_exit(for_s=1.0)  # it may have hit the fault and still be exiting
        if not was_hit:
            raise NoEffect(f"{victim.name} wrote nothing during the fault")
        return f"{victim.name}{', which exited' if ended else ''}"

    return inject


FAMILY: Final = FaultFamily(
    description="one replica's disk is full, slow or returns errors",
    faults={
        "full, leader": _disk_fault("full", 0),
        "full, follower": _disk_fault("full", 1),
        "slow, leader": _disk_fault("slow", 0),
        "slow, follower": _disk_fault("slow", 1),
        "errors, leader": _disk_fault("error", 0),
        "errors, follower": _disk_fault("error", 1),
    },
    seconds=(2.0, 5.0),
    fills_disks=True,
    launch=("--faults", "{faults}"),
)
