"""Fills the disks of a quorum or of all replicas. The cluster must stall, then resume once space is free."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from typing import Final

import raftcoord
from jepsen_tests.hosts.replica import Replica
from jepsen_tests.log_messages import DISK_FULL
from jepsen_tests.nemesis.family import FaultAction, FaultContext, FaultFamily, InvariantViolated, NoEffect
from jepsen_tests.nemesis.kill import names_of
from jepsen_tests.nemesis.operator import wait_until
from raftcoord.protocol.errors import RaftcoordError

FILLED_WITHIN_S: Final = 15.0
_VALUE: Final = bytes(256 * 1024)
_WRITE_EVERY_S: Final = 0.1


def _fill(count: int | None, *, restarts: bool = False) -> FaultAction:
    async def inject(context: FaultContext) -> str:
        victims = await context.victims(0, count)
        majority = len(context.cluster.replicas) // 2 + 1
        before = {victim: victim.log_text().count(DISK_FULL) for victim in victims}

        async def is_quorum_blocked() -> bool:
            # The remaining replicas may never fill up, because writes stop without a quorum.
            return sum(victim.log_text().count(DISK_FULL) > before[victim] for victim in victims) >= majority

        small_disks = [victim.small_disk for victim in victims if victim.small_disk is not None]
        try:
            for small_disk in small_disks:
                small_disk.fill()
            try:
                async with _heavy_writes(context):
                    await wait_until(
                        is_quorum_blocked,
                        f"{names_of(victims)} wait for disk space",
                        timeout_s=FILLED_WITHIN_S,
                    )
            except InvariantViolated as error:  # not a violation: the replicas never ran out of space
                raise NoEffect(str(error)) from None
            if restarts:
                for victim in victims:
                    victim.kill()
                    victim.start()
            await asyncio.sleep(context.duration_s)
        finally:
            for small_disk in small_disks:
                small_disk.clear()
        await wait_until(lambda: _are_ready(victims), f"{names_of(victims)} recover automatically")
        return names_of(victims) + ", killed while their disks were full" * restarts

    return inject


@contextlib.asynccontextmanager
async def _heavy_writes(context: FaultContext) -> AsyncIterator[None]:
    """Write large values during the block. The workload writes so little that snapshots free enough space."""

    async def write() -> None:
        variable = raftcoord.aio.Variable("much", client=client)
        while True:
            with contextlib.suppress(RaftcoordError):
                await variable.set(_VALUE, timeout=_WRITE_EVERY_S)
            await asyncio.sleep(_WRITE_EVERY_S)

    client = raftcoord.aio.Client(context.cluster.address, set_as_default=False)
    writing = asyncio.create_task(write())
    try:
        yield
    finally:
        writing.cancel()
        await asyncio.wait([writing])
        await client.close()


async def _are_ready(replicas: Sequence[Replica]) -> bool:
    statuses = await asyncio.gather(*(replica.status() for replica in replicas))
    return all(status is not None and status["ready"] and status["disk_has_room"] for status in statuses)


FAMILY: Final = FaultFamily(
    description="the disks of a quorum or of all replicas are full, and the cluster resumes automatically",
    faults={
        "majority": _fill(None),
        "majority, killed meanwhile": _fill(None, restarts=True),
        "all": _fill(99),
        "all, killed meanwhile": _fill(99, restarts=True),
    },
    seconds=(1.0, 3.0),
    heals_within_s=4.0,
    needs_network=True,
    fills_disks=True,
)
