"""The servers that a benchmark starts have their own process sessions, and never outlive it."""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from raftcoord.local.reaper import read_start_time

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="benchmarks run on Linux")]

BENCHMARK = """
import pathlib, sys
from benchmarks.systems.servers import Servers
with Servers("idle", pathlib.Path(sys.argv[1])) as servers:
    servers.run("sh", "-c", "touch started; exec sleep 60")
    servers.wait_until(lambda: (servers.folder / "started").exists() or None)
    print(*servers.pids, flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize("signum", [None, signal.SIGINT, signal.SIGTERM])
def test_benchmark_server_has_own_session_and_ends_with_benchmark(tmp_path: Path, signum: int | None) -> None:
    command, root = [sys.executable, "-c", BENCHMARK, tmp_path], Path(__file__).parents[2]
    with subprocess.Popen(command, cwd=root, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as benchmark:
        assert benchmark.stdout is not None
        server = int(benchmark.stdout.readline())
        assert os.getsid(server) == server
        if signum is not None:
            benchmark.send_signal(signum)
    deadline = time.monotonic() + 30
    while any(tmp_path.iterdir()) and time.monotonic() < deadline:
        time.sleep(0.02)
    assert (read_start_time(server), list(tmp_path.iterdir())) == (None, [])
