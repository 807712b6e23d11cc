"""All replicas but one are taken for lost, and that one is recovered. Then the others come back."""

from __future__ import annotations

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
    """Do that with replicas that are all down. Return what went wrong: one cluster must serve in the end."""
    survivor, *lost = cluster.replicas
    directory = survivor.data.with_name(f"{survivor.name}-recovered")
    recover = ("recover", "--data-dir", str(survivor.data), "--yes", "--to", str(directory))
    with _use_release_of(survivor):
        result = await asyncio.to_thread(run_command, *recover)
    if result.code:
        return [f"{survivor.name} cannot be recovered: {result.text}"]
    survivor.settings.pop("join", None)
    survivor.settings |= {"data_dir": str(directory), "peers": {survivor.member: survivor.peer}}
    survivor.start()
    if not await _wait_until_leader(survivor):
        return [f"{survivor.name} does not lead after it was recovered"]
    for replica in lost:
        replica.allow_exit()
        replica.start()
    await _poll_until(lambda: _are_down(lost))
    running = [replica.name for replica in lost if replica.pid]
    if running:
        return [f"{', '.join(running)} ran on for {TIMEOUT_S:g} s beside the cluster that was recovered"]
    return (
        []
        if await _wait_until_leader(survivor)
        else [f"{survivor.name} does not lead after the others came back"]
    )


def _use_release_of(replica: Replica) -> AbstractContextManager[object]:
    """Let `recover` be that of the release which a replica runs: no older one reads its folder."""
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
