"""Cluster, client and CLI fixtures that most integration tests share."""

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord import Client, LocalCluster
from tests.integration.processes import Result, Run
from tests.support.full_store import STORE_BYTES_MAX


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    """A single replica, which starts quickly. Tests that need three use `raftcoord_cluster`."""
    with LocalCluster(1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def small_cluster() -> Iterator[LocalCluster]:
    """A single replica whose store `full_store` can fill."""
    with LocalCluster(1, limits={"store_bytes_max": STORE_BYTES_MAX}) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster: LocalCluster, no_client_is_left: None) -> Iterator[Client]:
    """A client with a long session TTL, so that it keeps its locks while commands run.

    It depends on `no_client_is_left` in order to be closed before that check.
    """
    with Client(cluster.address, name="tester", session_ttl="1m") as client:
        yield client


@pytest.fixture
def raftcoord(capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Run:
    """Run a CLI command in-process, which is ten times faster. `address` sets RAFTCOORD_ADDRESS."""
    from raftcoord.cli.app import run  # tests of the core package run without the `cli` extra

    # hides any `raftcoord up` that the user is running
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def run_command(*arguments: object, address: str | None = None) -> Result:
        monkeypatch.delenv("RAFTCOORD_ADDRESS", raising=False)
        if address is not None:
            monkeypatch.setenv("RAFTCOORD_ADDRESS", address)
        code = run([str(argument) for argument in arguments])
        return Result(code, *capfd.readouterr())

    return run_command


@pytest.fixture
def cli(raftcoord: Run, cluster: LocalCluster) -> Run:
    """Run a CLI command in-process against the shared cluster."""
    return lambda *arguments: raftcoord(*arguments, address=cluster.address)
