"""The warning about clients that are never closed."""

import asyncio
from collections.abc import Iterator

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.client import client as aio_client
from raftcoord.client.process.leaks import WARN_AT_CLIENTS
from raftcoord.sync import client as sync_client


@pytest.fixture(autouse=True)
def without_a_cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    async def connect(*arguments: object) -> None:
        """These tests need no cluster."""

    monkeypatch.setattr(aio_client.AsyncClientBase, "connect", connect)
    yield
    aio_client.registry.forget_all()
    sync_client.registry.forget_all()


@pytest.mark.parametrize("kind", [raftcoord.Client, aio.Client])
def test_unclosed_client_warning_is_logged_once_with_source_line(
    kind: type, refused_address: str, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(WARN_AT_CLIENTS - 1):
        kind(refused_address)
    assert not caplog.messages
    for _ in range(100):
        kind(refused_address)
    [message] = caplog.messages
    assert message.startswith(f"clients_not_closed count={WARN_AT_CLIENTS} created_at={__file__}:")
    assert "one Client per process" in message


def test_unclosed_client_warning_ignores_closed_scoped_and_internal_clients(
    refused_address: str, caplog: pytest.LogCaptureFixture
) -> None:
    entered, kept = [], []
    for number in range(WARN_AT_CLIENTS):
        kept.append(raftcoord.Client(refused_address))
        kept[-1].close()
        entered.append(raftcoord.Client(refused_address).__enter__())
        kept.append(asyncio.run(aio.Client(refused_address).__aenter__()))
        kept.append(sync_client.client_for_address(refused_address, f"tenant {number}"))
    assert not caplog.messages
    for client in entered:
        client.__exit__()
