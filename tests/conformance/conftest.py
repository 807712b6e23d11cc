"""Three replicas, two gateways, and a driver for each language, shared by the tests of this directory."""

import contextlib
import secrets
import shutil
import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from raftcoord import Admin, Client, LocalCluster
from tests.conformance.drivers import BUILDERS, Driver, History
from tests.conformance.fault_proxy import FaultProxy
from tests.support.gateway_process import GatewayProcess
from tests.support.old_cluster import cluster_at


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """The command of each language's driver."""
    if missing := [program for program in ("go", "node", "npm") if shutil.which(program) is None]:
        pytest.skip(f"needs {' and '.join(missing)}")
    directory = tmp_path_factory.mktemp("drivers")
    with ThreadPoolExecutor() as pool:
        return dict(zip(BUILDERS, pool.map(lambda build: build(directory), BUILDERS.values()), strict=True))


@pytest.fixture(scope="module")
def cluster(programs, request, tmp_path_factory):
    """Three replicas, or with a parameter, one replica at that cluster version."""
    if version := getattr(request, "param", None):
        secret = secrets.token_hex(32)
        with cluster_at(version, tmp_path_factory.mktemp("old"), secret=secret) as address:
            yield SimpleNamespace(address=address, secret=secret)
    else:
        with LocalCluster(3) as cluster:
            yield cluster


@pytest.fixture(scope="module")
def token(cluster):
    return Admin(cluster.address, secret=cluster.secret).add_token("conformance", write=["*"])


@pytest.fixture(scope="module")
def client(cluster, token, no_client_is_left):
    """The client that sets up the tests and inspects the store."""
    with Client(cluster.address, token=token, name="checker", session_ttl="1m") as client:
        yield client


class Gateways(list):
    """Two gateways. Leaving the `stack` fails if any gateway, including a killed one, has logged a bug."""

    def __init__(self, address, stack):
        self._start = lambda: stack.enter_context(GatewayProcess(address))
        super().__init__([self._start(), self._start()])

    def replace(self, index):
        self[index] = self._start()


@pytest.fixture(scope="module")
def gateways(cluster):
    with contextlib.ExitStack() as stack:
        yield Gateways(cluster.address, stack)


@pytest.fixture
def history(tmp_path):
    with History(tmp_path / "history.jsonl") as history:
        yield history


@pytest.fixture
def http_drivers(programs, token, client, gateways, history, refused_address):
    """New Go and TypeScript drivers, each with its own proxy. Their first URL refuses connections."""
    with contextlib.ExitStack() as stack:

        def start(language):
            proxy = stack.enter_context(FaultProxy(gateways))
            environment = {
                "RAFTCOORD_TOKEN": token,
                "RAFTCOORD_HTTP_URLS": f"http://{refused_address},{proxy.url}",
            }
            return stack.enter_context(Driver(language, programs[language], history, environment, proxy))

        yield [start("go"), start("typescript")]


@pytest.fixture
def drivers(http_drivers, programs, cluster, token, history):
    """The HTTP drivers, followed by a new Python driver."""
    environment = {"RAFTCOORD_TOKEN": token, "RAFTCOORD_ADDRESS": cluster.address}
    with Driver("python", programs["python"], history, environment, proxy=None) as python:
        yield [*http_drivers, python]


@pytest.fixture
def name():
    """An object name that no other test uses."""
    return uuid.uuid4().hex
