"""RAFTCOORD_NAMESPACE, and the `raftcoord_env` fixture that sets it."""

import asyncio
import contextlib
import pickle
import subprocess
import sys
from collections.abc import Iterator

import pytest

from raftcoord import Client, Lock, Variable, aio
from raftcoord.brokers.clients import BrokerConfig, client_for_config, parse_url
from raftcoord.dask.shared_clients import SharedClients
from tests.integration.processes import CLI


def output_of(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


@pytest.mark.parametrize("attempt", [1, 2])
def test_env_fixture_shares_namespace_with_clients_and_subprocesses(
    raftcoord_env: Client, attempt: int
) -> None:
    async def visit() -> int:
        async with aio.Client():
            return await aio.Variable("visits").add()

    with Client():
        assert Variable("visits").add() == 1
    assert asyncio.run(visit()) == 2
    assert (
        output_of(sys.executable, "-c", "import raftcoord; print(raftcoord.Variable('visits').add())") == "3"
    )
    assert output_of(*CLI, "variable", "get", "visits") == "3"
    assert Variable("visits", raftcoord_env).get() == 3


@pytest.fixture
def unlocked_afterwards(raftcoord_client: Client) -> Iterator[None]:
    yield
    assert not Lock("left", raftcoord_client).locked()


def test_env_fixture_closes_implicit_asyncio_session(
    unlocked_afterwards: None, raftcoord_env: Client
) -> None:
    assert asyncio.run(aio.Lock("left").acquire())


@pytest.fixture
def foreign_token(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAFTCOORD_TOKEN", "for another cluster")


def test_env_fixture_hides_inherited_token(foreign_token: None, raftcoord_env: Client) -> None:
    with Client():
        assert Variable("visits").add() == 1


def test_namespace_argument_overrides_environment_variable(raftcoord_env: Client) -> None:
    other = f"other-{raftcoord_env.namespace}"
    with Client(namespace=other):
        Variable("mode").set(1)
    assert output_of(*CLI, "--namespace", other, "variable", "get", "mode") == "1"
    with Client(namespace=False):
        assert Variable((other, "mode")).get(default=None) == 1
    assert Variable("mode").get(default=None) is None


def test_blank_namespace_environment_variable_counts_as_unset(
    raftcoord_env: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTCOORD_NAMESPACE", " ")
    assert Client(raftcoord_env.address, set_as_default=False).namespace is None


@pytest.mark.parametrize("kind", [(Client, Variable), (aio.Client, aio.Variable)], ids=["threads", "asyncio"])
def test_unpickled_handle_ignores_namespace_environment_variable(
    raftcoord_env: Client, kind: tuple[type, type]
) -> None:
    client, variable = kind
    handle = variable("mode", client(namespace=False, set_as_default=False))
    assert pickle.loads(pickle.dumps(handle)).client.namespace is None  # noqa: S301


def test_brokers_and_dask_ignore_namespace_environment_variable(raftcoord_env: Client) -> None:
    with contextlib.closing(client_for_config(parse_url("raftcoord://", "celery"))) as broker:
        assert broker.namespace == "celery"
    with contextlib.closing(client_for_config(BrokerConfig("", None))) as for_task_objects:
        assert for_task_objects.namespace == raftcoord_env.namespace
    with contextlib.closing(SharedClients().client(raftcoord_env.addresses, outside=True)) as for_dask:
        assert for_dask.namespace is None
