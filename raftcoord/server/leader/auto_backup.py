"""The backups that the cluster takes by itself: the replica that leads keeps them in its `backup_dir`.

Another process writes them (`raftcoord/backup/process.py`): a disk that hangs cannot hold up the replica.

Invariants:
  1. Only the leader takes backups. What is due is decided by those of its cluster that the folder has: so it
     does not matter who has taken them, or whether all replicas have the same folder.
  2. At most one process works for a replica, and it gets a bounded time. A process that cannot be ended keeps
     the next one away.
  3. Each failure is logged, and tried again.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import subprocess
import sys
from typing import IO, Any, Final

from raftcoord.protocol.errors import RequestImpossible
from raftcoord.raft.interface import Engine, NotLeaderError, OpenSnapshot
from raftcoord.runtime.clock import wall_clock_ms
from raftcoord.runtime.redaction import describe_error
from raftcoord.server.admin.backup import open_for_backup
from raftcoord.server.admin.dispatch import AdminHandler
from raftcoord.server.config.settings import ServerConfig
from raftcoord.server.proposals.internal_proposer import InternalProposer
from raftcoord.version import __version__

POLL_EVERY_S: Final = 10.0  # whether this replica leads
RETRY_S: Final = (
    60.0  # after a failure; then twice as long each time, and never more than between two backups
)
PROCESS_TIMEOUT_S: Final = 60.0
STOP_GRACE_S: Final = 2.0
BYTES_PER_S_MIN: Final = 1024 * 1024  # a disk that is slower counts as one that hangs
_POLL_S: Final = 0.1
_MODULE: Final = "raftcoord.backup.process"

logger = logging.getLogger(__name__)


class BackupFailed(Exception):
    """No backup was taken; the text says why."""


class AutoBackup:
    """Takes backups while this replica leads. `start` is called in the event loop, once the engine runs.

    Args:
        note: has the cluster know that a backup was taken so many milliseconds ago.
    """

    def __init__(
        self, config: ServerConfig, engine: Engine, proposer: InternalProposer, record_backup: AdminHandler
    ) -> None:
        self._config, self._engine, self._proposer, self._record_backup = (
            config,
            engine,
            proposer,
            record_backup,
        )
        self._process: subprocess.Popen[bytes] | None = None
        self._task: asyncio.Task[None] | None = None

    def __repr__(self) -> str:
        return f"<AutoBackup folder={self._config.backup_dir!r}>"

    def start(self) -> None:
        """Take backups from now on, if the settings name a folder for them."""
        if self._config.backup_dir:
            self._task = asyncio.get_running_loop().create_task(self._run())

    async def stop(self) -> None:
        """Give up the one that is under way, and let its process remove what is unfinished."""
        if self._task is None:
            return
        self._task.cancel()
        await asyncio.wait([self._task])
        for _ in range(round(STOP_GRACE_S / _POLL_S)):
            if self._process is None or self._process.poll() is not None:
                return
            await asyncio.sleep(_POLL_S)

    async def _run(self) -> None:
        every_s, backup_dir = self._config.backup_every_s, self._config.backup_dir
        pause_s, retry_s = min(POLL_EVERY_S, every_s), RETRY_S
        while True:
            await asyncio.sleep(pause_s)
            pause_s = min(POLL_EVERY_S, every_s)
            try:
                if self._engine.is_ready_leader:
                    pause_s = await self._take_if_due()
                retry_s = RETRY_S
            except NotLeaderError:
                continue
            except Exception as error:  # whatever it was, there must be a next try
                pause_s, retry_s = min(retry_s, every_s), min(2 * retry_s, every_s)
                logger.error(
                    "backup_failed folder=%r next_try_s=%g error=%r",
                    backup_dir,
                    pause_s,
                    describe_error(error),
                )

    async def _take_if_due(self) -> float:
        """Take a backup if the newest one is old enough; return for how long there is nothing to do."""
        every_s = self._config.backup_every_s
        ago_s = (await self._run_process(self._make_request(), PROCESS_TIMEOUT_S))["ago_s"]
        if ago_s is not None and ago_s < every_s:
            return float(every_s - ago_s)
        snapshot = await open_for_backup(self._engine, self._proposer)
        file = _reopen_snapshot(snapshot)
        started_at, info = asyncio.get_running_loop().time(), {"index": snapshot.index, "term": snapshot.term}
        timeout_s = PROCESS_TIMEOUT_S + snapshot.size_bytes / BYTES_PER_S_MIN
        with file:
            request = self._make_request(takes=True, size_bytes=snapshot.size_bytes, **info)
            response = await self._run_process(request, timeout_s, file)
        elapsed_s = asyncio.get_running_loop().time() - started_at
        logger.info(
            "backup_taken path=%r bytes=%d index=%d", response["path"], snapshot.size_bytes, snapshot.index
        )
        if response["objection"] is not None:
            text = f"older backups were not removed: {response['objection']}"
            logger.warning("backups_kept text=%r", text)
        with contextlib.suppress(NotLeaderError, RequestImpossible):  # the backup is good all the same
            await self._record_backup(round(elapsed_s * 1000))
        return max(0.0, every_s - elapsed_s)

    def _make_request(self, *, takes: bool = False, **info: int) -> dict[str, Any]:
        """Return what `raftcoord/backup/process.py` calls an `Order`."""
        config, status = self._config, self._engine.status()
        metadata = {
            "taken_at_ms": wall_clock_ms(),
            "address": config.client_address,
            "replica": status.name,
            "identity": status.identity,
            "release": __version__,
            "founders": dict(status.founders),
            "seen": [status.identity],
        }
        return {
            "takes": takes,
            "folder": config.backup_dir,
            "keep": config.backup_keep,
            "data_dir": config.data_dir,
            "info": {"index": 0, "term": 0, "size_bytes": 0, **metadata, **info},
        }

    async def _run_process(
        self, request: dict[str, Any], timeout_s: float, file: IO[bytes] | None = None
    ) -> Any:
        """Have a process carry out an order; return its answer. Raises BackupFailed."""
        backup_dir, loop = self._config.backup_dir, asyncio.get_running_loop()
        if self._process is not None and self._process.poll() is None:
            raise BackupFailed(f"the process of the last try still hangs: is the disk of {backup_dir} there?")
        # Not by asyncio, which would copy the tables of a large memory to start a process.
        self._process = process = subprocess.Popen(  # noqa: ASYNC220
            [sys.executable, "-P", "-m", _MODULE, json.dumps(request)],
            stdin=subprocess.DEVNULL if file is None else file,
            stdout=subprocess.PIPE,
            env={name: value for name, value in os.environ.items() if not name.startswith("RAFTCOORD_")},
        )
        assert process.stdout is not None
        deadline = loop.time() + timeout_s
        try:
            while process.poll() is None:
                if loop.time() >= deadline:
                    raise BackupFailed(
                        f"it took more than {timeout_s:.0f} s: is the disk of {backup_dir} there?"
                    )
                await asyncio.sleep(_POLL_S)
            output = process.stdout.read()
        finally:
            process.stdout.close()
            if process.poll() is None:
                process.terminate()  # it removes what is unfinished
        if process.returncode or not output:
            raise BackupFailed(f"its process has ended with {process.returncode}")
        response = json.loads(output)
        if "error" in response:
            raise BackupFailed(response["error"])
        return response


def _reopen_snapshot(snapshot: OpenSnapshot) -> IO[bytes]:
    """Open the file for another process. A newer snapshot may replace it soon."""
    with contextlib.closing(snapshot):
        return open(snapshot.path, "rb")
