"""Begins a new cluster with a backup, and has a client read what is in it."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Final

from jepsen_tests.clients.pool import Crowd
from jepsen_tests.command_line import run_command
from jepsen_tests.history import HISTORY, merge
from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.planted_bugs import planted
from jepsen_tests.settings import Settings
from raftcoord.local.lifeline import Lifeline

FIRST_CLIENT: Final = 900  # those of the run have smaller numbers, which are part of all their values


def read_restored(
    settings: Settings,
    backup: Path,
    number: int,
    keys: dict[str, list[str]],
    folder: Path,
    scratch: Path,
    lifeline: Lifeline,
) -> list[str]:
    """Restore a backup and record all that is in the new cluster. Return what went wrong.

    Args:
        number: of the backup.
        keys: see `Workload.read_finally`.
        folder: for the history and the logs.
        scratch: of the run.
    """
    folder.mkdir()
    data = scratch / folder.name
    data.mkdir()
    options = ["--variant", settings.variant] if settings.variant else []
    cluster = Cluster(1, None, data, folder, lifeline, options=options)
    crowd = Crowd(settings, None, cluster, folder, scratch, lifeline, first=FIRST_CLIENT + number)
    [replica] = cluster.replicas
    with planted(settings.variant):
        ended = run_command("restore", str(backup), "--data-dir", str(replica.data), "--name", replica.member)
    if ended.code:
        return [f"{folder.name} cannot be restored: {ended.text}"]
    asyncio.run(_read(cluster, crowd, keys))
    merge(crowd.histories(), folder / HISTORY)
    for part in folder.glob("client-*.json*"):
        part.unlink()
    return [*crowd.failures, *(f"{folder.name}: {crash}" for crash in cluster.crashes())]


async def _read(cluster: Cluster, crowd: Crowd, keys: dict[str, list[str]]) -> None:
    try:
        await cluster.heal(without_sessions=True)  # those of the old cluster have ended
        await crowd.read_finally(keys)
    finally:
        crowd.close()
        cluster.close()
