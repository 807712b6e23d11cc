"""A cluster with two gateways and a Python client, shared by the tests of this directory."""

import uuid

import pytest

from raftcoord import Client, LocalCluster
from tests.support.gateway_process import GatewayProcess

FRESH_METRICS = {"METRICS_CACHE_S": 0}


@pytest.fixture(scope="session")
def cluster():
    with LocalCluster(1) as cluster:
        yield cluster


@pytest.fixture(scope="session")
def gateway(cluster):
    with GatewayProcess(cluster.address, constants=FRESH_METRICS) as gateway:
        yield gateway


@pytest.fixture(scope="session")
def second_gateway(cluster):
    with GatewayProcess(cluster.address, constants=FRESH_METRICS) as gateway:
        yield gateway


@pytest.fixture(scope="module")
def client(cluster, no_client_is_left):
    with Client(cluster.address, name="python", session_ttl="1m") as client:
        yield client


@pytest.fixture
def name():
    """An object name that no other test uses."""
    return uuid.uuid4().hex
