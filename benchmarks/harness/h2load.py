"""Runs `h2load`. It drives etcd with raw gRPC messages, using far less CPU than Python's gRPC.

Invariants:
  1. As in `generator.py`, each connection has one request in flight. Unlike there, all connections use the
     same key, because `h2load` repeats one request body.
  2. A gRPC error has HTTP status 200 but no body, so a run is valid only if the bodies add up.
"""

import asyncio
import re
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from benchmarks.harness.figures import Load, percentile
from benchmarks.harness.generator import PROCESS_TIMEOUT_S, Job
from benchmarks.harness.host import reaped_cpu_s
from benchmarks.systems.etcd import key_for
from benchmarks.systems.protobuf import encode

METHODS: Final = {"set": "Put", "get": "Range"}
_PREFIX_BYTES: Final = 5  # of a gRPC message: the compression flag and the length


def parse_load(summary: str, log: str, *, seconds: float, response_bytes: int, cpu: float) -> Load:
    """Return the load that `h2load` reported. Raises RuntimeError if requests failed."""
    rows = [line.split("\t") for line in log.splitlines()]  # start time, HTTP status, latency in µs
    received = re.search(r"\((\d+)\) data", summary)
    if not rows or any(row[1] != "200" for row in rows) or not received:
        raise RuntimeError(f"h2load reported failed requests:\n{summary}")
    if int(received[1]) < len(rows) * response_bytes:
        raise RuntimeError(f"etcd responded with gRPC errors:\n{summary}")
    latencies_ms = sorted(int(row[2]) / 1000 for row in rows)
    return Load(
        operations=len(rows),
        seconds=seconds,
        median_ms=percentile(latencies_ms, 0.5),
        p99_ms=percentile(latencies_ms, 0.99),
        longest_ms=latencies_ms[-1],
        generator_cpu=cpu,
    )


def start(
    url: str, folder: Path, connections: int, warmup_s: float, seconds: float, options: Iterable[str]
) -> subprocess.Popen[str]:
    """Start posting the file `body` in `folder` to `url`."""
    command = [
        "h2load",
        f"--clients={connections}",
        f"--warm-up-time={1000 * warmup_s:.0f}ms",
        f"--duration={1000 * seconds:.0f}ms",
        f"--data={folder / 'body'}",
        f"--log-file={folder / 'log'}",
        *options,
        url,
    ]
    return subprocess.Popen(command, stdout=subprocess.PIPE, text=True)


def finish(
    process: subprocess.Popen[str], folder: Path, warmup_s: float, seconds: float, *, response_bytes: int
) -> Load:
    """Wait for a process from `start`, and return its load."""
    before_s = reaped_cpu_s()
    summary, _ = process.communicate(timeout=PROCESS_TIMEOUT_S)
    cpu = (reaped_cpu_s() - before_s) / (warmup_s + seconds)
    log = (folder / "log").read_text("ascii")
    return parse_load(summary, log, seconds=seconds, response_bytes=response_bytes, cpu=cpu)


class H2load:
    """Controls an `h2load` process, with the interface of `Generator`."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._leader = job.address.partition(",")[0]
        self._folder = tempfile.TemporaryDirectory(prefix="h2load-")
        self._path = Path(self._folder.name)
        self._response_bytes = 0
        self._process: subprocess.Popen[str] | None = None

    def wait_ready(self) -> None:
        key, value = key_for(self._job.user, self._job.key_prefix), b"x" * self._job.value_bytes
        message = encode({1: key, 2: value} if self._job.measure == "set" else {1: key})
        (self._path / "body").write_bytes(len(message).to_bytes(_PREFIX_BYTES) + message)
        self._response_bytes = _PREFIX_BYTES + len(asyncio.run(self._first_response(key, value)))

    async def _first_response(self, key: bytes, value: bytes) -> bytes:
        """Create the key and make the call once. Later responses are no shorter, since revisions grow."""
        from benchmarks.systems.etcd_wire import EtcdConnection

        connection = EtcdConnection(self._leader, self._job.user)
        try:
            written = await connection.set(key, value)
            return written if self._job.measure == "set" else await connection.get(key)
        finally:
            await connection.close()

    def start(self) -> None:
        job = self._job
        scheme = "https" if job.user else "http"
        url = f"{scheme}://{self._leader}/etcdserverpb.KV/{METHODS[job.measure]}"
        options = (
            f"--max-concurrent-streams={job.in_flight}",
            "--header=content-type: application/grpc",
            "--header=te: trailers",
            *([f"--header=token: {job.user.secret}"] if job.user else []),
        )
        self._process = start(url, self._path, job.connections, job.warmup_s, job.seconds, options)

    def result(self) -> Load:
        assert self._process is not None
        job = self._job
        return finish(
            self._process, self._path, job.warmup_s, job.seconds, response_bytes=self._response_bytes
        )

    def kill(self) -> None:
        """Kill the process if it is still running, and delete its files."""
        if self._process is not None:
            with self._process:
                self._process.kill()
        self._folder.cleanup()
