"""Helpers for authorization tests: clients that connect as a given principal."""

from typing import Any

import pytest

from raftcoord.protocol.errors import Code
from raftcoord.protocol.tokens import SECRET_PRINCIPAL
from raftcoord.protocol.values import pack_name
from raftcoord.server.auth.authenticator import Authenticator
from raftcoord.server.net.connection import Connection
from raftcoord.server.replica import ReplicaServer
from tests.support.server_harness import (
    RawClient,
    session_options,
)

SECRET = "a secret of replicas"
KEY = bytes(range(32))
JOB, CONFIG = pack_name("jobs/1"), pack_name("config/x")


@pytest.fixture(autouse=True)
def _trust_claimed_principal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Accept the principal that a client claims. Authentication has its own tests."""

    def authenticate(self: Authenticator, connection: Connection, options: Any) -> bool:
        connection.principal = options.get("as", "")
        return True

    monkeypatch.setattr(Authenticator, "authenticate", authenticate)


async def connected(server: ReplicaServer, principal: str, **options: Any) -> tuple[RawClient, list[Any]]:
    """Return a client with a session, and the hello response."""
    client = await RawClient.connect(server)
    nonce = options.pop("nonce", principal.encode().ljust(16, b"."))
    answer = await client.hello("session", {**session_options(nonce, **options), "as": principal})
    if answer[2] == Code.OK:
        client.session = answer[3]["session"]
    return client, answer


async def administrator(server: ReplicaServer, principal: str = SECRET_PRINCIPAL) -> RawClient:
    client = await RawClient.connect(server)
    assert (await client.hello("observer", {"as": principal}))[2] == Code.OK
    return client


async def asked(client: RawClient, request: str, *arguments: Any) -> Any:
    """Send an admin request that must succeed, and return its result."""
    _, code, payload = await client.ask([-1, request, *arguments])
    assert code == Code.OK, (request, payload)
    return payload
