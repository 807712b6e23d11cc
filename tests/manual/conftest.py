"""Fixtures for the cluster that all pages and examples share, started with `raftcoord up`."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import pytest

from raftcoord.client.addresses import ADDRESS_ENVIRONMENT

BIN = Path(sys.executable).parent
ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="session")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Mapping[str, str]:
    """The environment variables of a reader who has not set a cluster address yet."""
    # Shells ignore SIGINT in background jobs, and child processes would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    paths = {"PATH": f"{BIN}{os.pathsep}{os.environ['PATH']}", "PYTHONPATH": str(ROOT)}
    home = {"TMPDIR": str(tmp_path_factory.mktemp("user"))}  # where `raftcoord up` records its address
    others = {name: value for name, value in os.environ.items() if name != ADDRESS_ENVIRONMENT}
    return {**others, **paths, **home, "PYTHONUNBUFFERED": "1"}  # flush as on a terminal


@pytest.fixture(scope="module")  # module scope stops the cluster before unrelated tests run
def up(environment: Mapping[str, str]) -> Iterator[str]:
    """Run `raftcoord up`, and yield its startup output."""
    with subprocess.Popen(["raftcoord", "up"], env=environment, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield process.stdout.readline() + process.stdout.readline()
        process.terminate()


@pytest.fixture(scope="module")
def address(up: str) -> str:
    """The cluster's address list."""
    return up.partition(f"export {ADDRESS_ENVIRONMENT}=")[2].strip()
