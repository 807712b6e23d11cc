"""Restores a backup into a new cluster, and records a final read of its contents."""

import asyncio
from pathlib import Path
from typing import Final

from jepsen_tests.clients.pool import ClientPool
from jepsen_tests.command_line import run_command
from jepsen_tests.history import HISTORY, merge
from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.planted_bugs import plant_bug
from jepsen_tests.settings import Settings
from raftcoord.local.lifeline import Lifeline

FIRST_CLIENT: Final = 900  # above the run's client numbers, so that written values stay unique


def read_restored(
    settings: Settings,
    backup: Path,
    number: int,
    keys: dict[str, list[str]],
    directory: Path,
    scratch: Path,
    lifeline: Lifeline,
) -> list[str]:
    """Restore a backup, record the final read of the new cluster, and return the problems found.

    Args:
        number: the backup's index within the run.
        keys: the objects to read; see `Workload.final_read`.
        directory: receives the history and the logs.
        scratch: the run's scratch directory.
    """
    directory.mkdir()
    data = scratch / directory.name
    data.mkdir()
    options = ["--variant", settings.variant] if settings.variant else []
    cluster = Cluster(1, None, data, directory, lifeline, options=options)
    client_pool = ClientPool(
        settings, None, cluster, directory, scratch, lifeline, first=FIRST_CLIENT + number
    )
    [replica] = cluster.replicas
    with plant_bug(settings.variant):
        ended = run_command("restore", str(backup), "--data-dir", str(replica.data), "--name", replica.member)
    if ended.code:
        return [f"{directory.name}: restore failed: {ended.text}"]
    asyncio.run(_read(cluster, client_pool, keys))
    merge(client_pool.histories(), directory / HISTORY)
    for part in directory.glob("client-*.json*"):
        part.unlink()
    return [*client_pool.failures, *(f"{directory.name}: {crash}" for crash in cluster.crashes())]


async def _read(cluster: Cluster, client_pool: ClientPool, keys: dict[str, list[str]]) -> None:
    try:
        await cluster.heal(without_sessions=True)  # wait for the original cluster's sessions to end
        await client_pool.final_read(keys)
    finally:
        client_pool.close()
        cluster.close()
