"""The brokers under comparison, and the Celery processes that use them."""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from benchmarks.harness.clusters import RaftcoordCluster, raftcoord_cluster
from benchmarks.systems.redis_server import run_redis

ROOT: Final = Path(__file__).resolve().parents[2]


class Broker(NamedTuple):
    """A running broker, which is also the result backend."""

    url: str
    address: str
    cluster: RaftcoordCluster | None = None


@contextlib.contextmanager
def raftcoord_broker(folder: Path, **options: Any) -> Iterator[Broker]:
    """Run a three-replica raftcoord cluster. `options` are server settings."""
    with raftcoord_cluster(folder, **options) as cluster:
        yield Broker(f"raftcoord://{cluster.address}/celery", cluster.address, cluster)


@contextlib.contextmanager
def redis_broker(folder: Path, appendfsync: str = "everysec") -> Iterator[Broker]:
    """Run a single Redis. In its common configuration, the default here, it syncs once per second."""
    with run_redis(folder, appendfsync) as servers:
        yield Broker(f"redis://{servers.address}/0", servers.address)


class Program:
    """A Celery command for the app in `app.py`, running in its own process group."""

    def __init__(self, broker: Broker, log: Path, *arguments: str, **environment: str) -> None:
        self._command = [sys.executable, "-m", "celery", "--app", "benchmarks.tasks.app", *arguments]
        self._environment = {**os.environ, "BROKER": broker.url, "C_FORCE_ROOT": "1", **environment}
        self._log = log
        self.start()

    def start(self) -> None:
        with self._log.open("ab") as log:
            self.process = subprocess.Popen(
                self._command, stdout=log, stderr=log, cwd=ROOT, env=self._environment, start_new_session=True
            )

    def last_log_line(self) -> str:
        return self._log.read_text("utf-8", errors="replace").rstrip().rpartition("\n")[2]

    def kill(self) -> None:
        """Kill the whole process group, as a machine crash would."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()

    close = kill
