"""Fixtures for the `raftcoord.dask` tests: real Dask worker processes and three raftcoord replicas."""

import gc
import uuid
from collections.abc import Iterator

import dask.config
import pytest
from distributed import Client
from distributed import LocalCluster as DaskCluster

from raftcoord.dask import RaftcoordPlugin, redirection
from raftcoord.dask.scopes import scopes
from raftcoord.local.local_cluster import LocalCluster
from raftcoord.sync.client import clients_in_use, registry
from tests.dask.dask_world import collect_warnings, start_dask
from tests.support.waiting import eventually

SESSION_TTL = "5s"


@pytest.fixture(scope="session")
def dask_cluster(raftcoord_cluster: LocalCluster) -> Iterator[DaskCluster]:
    """Two Dask worker processes that are connected to the replicas, shared by the whole test run."""
    with start_dask(processes=True) as cluster:
        with Client(cluster) as client:
            client.register_plugin(RaftcoordPlugin(raftcoord_cluster.address, session_ttl=SESSION_TTL))
        yield cluster


@pytest.fixture
def client(dask_cluster: DaskCluster, raftcoord_cluster: LocalCluster) -> Iterator[Client]:
    """A new Dask client for each test, with two workers running."""
    # Another test may have created a plugin with different addresses in this process.
    config = {"raftcoord.addresses": raftcoord_cluster.address}
    # Dask closes a nanny whose worker is absent 15 s after a kill, even if the next test has killed it again.
    config["distributed.deploy.lost-worker-timeout"] = "24h"
    with dask.config.set(config), Client(dask_cluster) as client:
        client.wait_for_workers(2, timeout=120)
        yield client


@pytest.fixture(autouse=True)
def _forget_suggested_namespace() -> Iterator[None]:
    yield
    scopes.suggest(None, is_registered=False)


@pytest.fixture(autouse=True, scope="module")
def _collect_handles() -> Iterator[None]:
    """A handle in a reference cycle keeps a client with an outdated TTL open, until it is collected."""

    def are_outdated_clients_closed() -> bool:
        gc.collect()
        redirection.update()
        return set(clients_in_use()) <= {each.aio for each in registry._shared.values()}

    yield
    eventually(are_outdated_clients_closed)  # a collected queue handle first gives back its share


@pytest.fixture
def redirected(client: Client, raftcoord_cluster: LocalCluster, name: str) -> Iterator[list[str]]:
    """Turn the redirection on for the shared workers. Yields the warnings that `client` receives."""
    warned = collect_warnings(client)
    client.register_plugin(RaftcoordPlugin(raftcoord_cluster, SESSION_TTL, namespace=name, redirect=True))
    yield warned
    client.register_plugin(RaftcoordPlugin(raftcoord_cluster, SESSION_TTL))


@pytest.fixture
def name() -> str:
    """A unique object name."""
    return f"test-{uuid.uuid4().hex[:12]}"
