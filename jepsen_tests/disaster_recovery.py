"""Disaster recovery check: recovers the cluster from one replica, then restarts the other replicas."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from typing import Final
from unittest import mock

from jepsen_tests.command_line import run_command
from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.hosts.replica import Replica
from jepsen_tests.releases import NEXT_RELEASE, next_machine

TIMEOUT_S: Final = 60.0
POLL_INTERVAL_S: Final = 0.2


async def check_disaster_recovery(cluster: Cluster) -> list[str]:
    """Recover from the first replica, and return the problems found. All replicas must be down.

    The old replicas must stop when they return, so that only the recovered cluster serves.
    """
    survivor, *lost = cluster.replicas
    directory = survivor.data.with_name(f"{survivor.name}-recovered")
    recover = ("recover", "--data-dir", str(survivor.data), "--yes", "--to", str(directory))
    with _use_release_of(survivor):
        result = await asyncio.to_thread(run_command, *recover)
    if result.code:
        return [f"recovery from {survivor.name} failed: {result.text}"]
    survivor.settings.pop("join", None)
    survivor.settings |= {"data_dir": str(directory), "peers": {survivor.member: survivor.peer}}
    survivor.start()
    if not await _wait_until_leader(survivor):
        return [f"{survivor.name} did not become leader after recovery"]
    for replica in lost:
        replica.allow_exit()
        replica.start()
    await _poll_until(lambda: _are_down(lost))
    running = [replica.name for replica in lost if replica.pid]
    if running:
        return [f"{', '.join(running)} kept running for {TIMEOUT_S:g} s alongside the recovered cluster"]
    return (
        []
        if await _wait_until_leader(survivor)
        else [f"{survivor.name} is not the leader after the old replicas returned"]
    )


def _use_release_of(replica: Replica) -> AbstractContextManager[object]:
    """Make `recover` use the replica's release, because an older one cannot read its data directory."""
    if NEXT_RELEASE not in replica.launch.options:
        return nullcontext()
    return mock.patch("raftcoord.backup.recover.Machine", return_value=next_machine())


async def _are_down(replicas: Iterable[Replica]) -> bool:
    return not any(replica.pid for replica in replicas)


async def _wait_until_leader(replica: Replica) -> bool:
    async def is_leader() -> bool:
        status = await replica.status()
        return status is not None and status["role"] == "leader" and bool(status["ready"])

    return await _poll_until(is_leader)


async def _poll_until(condition: Callable[[], Awaitable[bool]]) -> bool:
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        if await condition():
            return True
        await asyncio.sleep(POLL_INTERVAL_S)
    return False
