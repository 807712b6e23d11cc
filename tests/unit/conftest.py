"""Shared fixtures, and the hook that runs async tests on an event loop with virtual time."""

from contextlib import AbstractAsyncContextManager
from pathlib import Path

import pytest

from raftcoord.server import frontend
from raftcoord.server.replica import ReplicaServer
from tests.support.async_tests import pytest_pyfunc_call as pytest_pyfunc_call
from tests.support.autojump_loop import LoopClock
from tests.support.engine_cluster import Cluster, cluster
from tests.support.loopback import free_addresses
from tests.support.machine_harness import Client, Harness
from tests.support.server_harness import serving, serving_three


@pytest.fixture
def server(tmp_path: Path) -> AbstractAsyncContextManager[ReplicaServer]:
    """Return a replica that runs for the duration of the test."""
    return serving(tmp_path)


@pytest.fixture
def servers(tmp_path: Path) -> AbstractAsyncContextManager[list[ReplicaServer]]:
    """Return a three-replica cluster with a leader."""
    return serving_three(tmp_path)


@pytest.fixture
def virtual_wall_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the replicas' wall clock advance with the loop's virtual time."""
    clock, began_ms = LoopClock(), frontend.wall_clock_ms()
    monkeypatch.setattr(frontend, "wall_clock_ms", lambda: began_ms + round(clock.now() * 1000))


@pytest.fixture
def running() -> AbstractAsyncContextManager[Cluster]:
    """Return a cluster of three engines: a, b and c."""
    return cluster()


@pytest.fixture
def one() -> AbstractAsyncContextManager[Cluster]:
    """Return a cluster of one engine, a."""
    return cluster("a")


@pytest.fixture
def addresses() -> dict[str, str]:
    """Return free loopback addresses for replicas a and b."""
    return dict(zip("ab", free_addresses(2), strict=True))


@pytest.fixture
def harness() -> Harness:
    """Return a standalone state machine."""
    return Harness()


@pytest.fixture
def client(harness: Harness) -> Client:
    """Return a session on that state machine."""
    return harness.open()
