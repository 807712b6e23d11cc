"""`require_address`, RAFTCOORD_REQUIRE_ADDRESS and a broken address variable forbid a local cluster."""

import asyncio
import subprocess
import sys

import pytest

from raftcoord import Client, aio
from raftcoord.brokers.clients import _default_address
from raftcoord.dask.shared_clients import SharedClients
from raftcoord.local import shared_cluster

LOCAL, CONFIGURED = "127.0.0.1:1", "127.0.0.1:2"  # never connected to


@pytest.fixture(autouse=True)
def local_cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("RAFTCOORD_ADDRESS", raising=False)
    monkeypatch.setenv("RAFTCOORD_REQUIRE_ADDRESS", "1")
    monkeypatch.setattr(shared_cluster, "find_cluster", lambda: LOCAL)


@pytest.mark.parametrize("value", ["1", "true", "ture"])
def test_require_address_environment_variable_forbids_local_cluster(
    monkeypatch: pytest.MonkeyPatch, value: str
) -> None:
    monkeypatch.setenv("RAFTCOORD_REQUIRE_ADDRESS", value)
    with pytest.raises(RuntimeError, match="RAFTCOORD_REQUIRE_ADDRESS forbids"):
        Client()
    with pytest.raises(RuntimeError, match="RAFTCOORD_REQUIRE_ADDRESS forbids"):
        asyncio.run(aio.Client(set_as_default=False).connect())


@pytest.mark.parametrize("value", ["", "0", "False"])
def test_require_address_argument_forbids_local_cluster(monkeypatch: pytest.MonkeyPatch, value: str) -> None:
    monkeypatch.setenv("RAFTCOORD_REQUIRE_ADDRESS", value)
    assert Client(set_as_default=False).address == LOCAL
    with pytest.raises(RuntimeError, match="require_address=True forbids"):
        Client(require_address=True)


def test_require_address_accepts_configured_address(monkeypatch: pytest.MonkeyPatch) -> None:
    assert Client(CONFIGURED, require_address=True, set_as_default=False).address == CONFIGURED
    monkeypatch.setenv("RAFTCOORD_ADDRESS", CONFIGURED)
    assert Client(require_address=True, set_as_default=False).address == CONFIGURED
    assert _default_address() == CONFIGURED


def test_no_client_error_suggests_no_forbidden_local_cluster() -> None:
    program = "import raftcoord; raftcoord.Variable('v')"
    stderr = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stderr
    assert "first create a Client() with an address." in stderr


def test_celery_and_dramatiq_honor_require_address_variable() -> None:
    with pytest.raises(ConnectionError, match="RAFTCOORD_REQUIRE_ADDRESS forbids"):
        _default_address()


def test_dask_honors_require_address_variable() -> None:
    with pytest.raises(RuntimeError, match="RAFTCOORD_REQUIRE_ADDRESS forbids"):
        SharedClients().addresses(None, None)


WAYS_TO_CONNECT = {
    "blocking": lambda: Client(set_as_default=False),
    "asyncio": lambda: aio.Client(set_as_default=False).find_cluster(),
    "brokers": _default_address,
    "dask": lambda: SharedClients().addresses(None, None),
}


@pytest.mark.parametrize("connect", WAYS_TO_CONNECT.values(), ids=WAYS_TO_CONNECT)
@pytest.mark.parametrize(
    ("name", "value", "problem"),
    [
        ("RAFTCOORD_ADDRESS", "", "is empty"),
        ("RAFTCOORD_ADDRESS_FILE", " ", "is empty"),
        ("RAFTCOORD_ADRESS", CONFIGURED, "is set, but not RAFTCOORD_ADDRESS:"),
        ("RAFTCOORD_ADDR", CONFIGURED, "is set, but not RAFTCOORD_ADDRESS:"),
        ("RAFTCOORD_ADDRESSES", CONFIGURED, "is set, but not RAFTCOORD_ADDRESS:"),
        ("RAFT_COORD_ADDRESS", CONFIGURED, "is set, but not RAFTCOORD_ADDRESS:"),
        ("RAFTCOORD_ADRESS_FILE", "addresses", "is set, but not RAFTCOORD_ADDRESS_FILE:"),
    ],
)
def test_empty_or_misspelled_variable_forbids_local_cluster(monkeypatch, connect, name, value, problem):
    monkeypatch.delenv("RAFTCOORD_REQUIRE_ADDRESS")
    monkeypatch.setenv(name, value)
    with pytest.raises(RuntimeError, match=f"^{name} {problem}"):
        connect()
    monkeypatch.setenv("RAFTCOORD_REQUIRE_ADDRESS", "0")
    connect()


def test_other_variables_are_no_misspellings(monkeypatch):
    monkeypatch.delenv("RAFTCOORD_REQUIRE_ADDRESS")
    own = "MY_RAFTCOORD_ADDRESS", "RAFTCOORD_ADDRESS_2", "RAFTCOORD_ADDRESS_DEV", "RAFTCOORD_TEST_ADDRESS"
    for name in (*own, "RAFTCOORD_PORT", "RAFTCOORD_SERVICE_HOST", "RAFTCOORD_ADVERTISE", "RAFTCOORD_PEERS"):
        monkeypatch.setenv(name, CONFIGURED)
    assert Client(set_as_default=False).address == LOCAL
    monkeypatch.setenv("RAFTCOORD_ADRESS", LOCAL)
    monkeypatch.setenv("RAFTCOORD_ADDRESS", CONFIGURED)
    assert Client(set_as_default=False).address == CONFIGURED
