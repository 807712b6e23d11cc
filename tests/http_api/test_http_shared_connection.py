"""Calls with a lease while the token's shared connection is down or backlogged.

The calls run in this process, so that a test decides when that connection fails.
"""

import asyncio
import contextlib

import pytest

from raftcoord.client.addresses import KnownReplicas
from raftcoord.http_api import token_clients
from raftcoord.http_api.capacity import Capacity
from raftcoord.http_api.errors import ApiError
from raftcoord.http_api.executor import Context, Executor
from raftcoord.http_api.routes.base import LEASE_TTL_MS_MIN, Namespace
from raftcoord.http_api.routes.locks import LockAcquire
from raftcoord.http_api.routes.queue_control import ClaimExtend
from raftcoord.http_api.routes.sessions import LeaseRelease, LeaseRenew
from raftcoord.http_api.token_clients import TokenClient
from raftcoord.objects.store.operations import TimeOfDay
from raftcoord.protocol.errors import Code
from raftcoord.runtime import Runtime

pytestmark = pytest.mark.slow


@contextlib.asynccontextmanager
async def connected(cluster):
    client = TokenClient("", KnownReplicas([cluster.address]), Runtime(), Capacity(), lambda *_: None)
    try:
        await client.core.connect(60)
        yield client
    finally:
        await client.close()


async def execute(client, call):
    context = Context(client, Namespace(), None, client.runtime.clock.now())
    return await Executor().handlers[type(call)](call, context)


def disconnect(client):
    client.core.dispatcher.connection.close()
    assert client.core.dispatcher.connection is None


def intercept_next_response(client, handler, skipped=0):
    """Pass the sequence number of the next response to `handler`, instead of delivering the response."""
    dispatcher = client.core.dispatcher

    def on_response(sequence, code, payload):
        del dispatcher.on_response
        if skipped:
            intercept_next_response(client, handler, skipped - 1)
            dispatcher.__class__.on_response(dispatcher, sequence, code, payload)
        else:
            handler(sequence)

    dispatcher.on_response = on_response


def reject_as_busy(client):
    dispatcher = client.core.dispatcher
    intercept_next_response(client, lambda sequence: dispatcher.on_response(sequence, Code.BUSY, ""))


def lose_response(client, skipped=0):
    intercept_next_response(client, lambda _: disconnect(client), skipped)


@pytest.mark.parametrize("fault", [disconnect, reject_as_busy, lose_response])
def test_release_of_an_ended_lease_fails(cluster, gateway, name, fault):
    lease = gateway.ok("lock/acquire", {"name": name})["lease"]
    gateway.ok("lease/release", {"lease": lease})

    async def main():
        async with connected(cluster) as client:
            fault(client)
            with pytest.raises(ApiError) as caught:
                await execute(client, LeaseRelease(lease=lease))
            assert caught.value.body.error == "lease_lost"

    asyncio.run(main())


@pytest.mark.parametrize("skipped", [0, 1], ids=["check", "close"])
def test_release_succeeds_if_a_response_was_lost(cluster, gateway, name, skipped):
    lease = gateway.ok("lock/acquire", {"name": name, "ttl_ms": 60_000})["lease"]

    async def main():
        async with connected(cluster) as client:
            first = client.core.dispatcher.connection
            lose_response(client, skipped)
            await execute(client, LeaseRelease(lease=lease))
            assert not first.is_open

    asyncio.run(main())
    assert gateway.ok("lock/holders", {"name": name})["holders"] == []


def test_only_the_first_release_of_a_fresh_lease_skips_the_check(cluster, name, monkeypatch):
    monkeypatch.setattr(token_clients, "FRESH_LEASE_S", 60)

    async def main():
        async with connected(cluster) as client:
            lease = (await execute(client, LockAcquire(name=name, ttl_ms=60_000))).lease
            lose_response(client, skipped=1)
            first = client.core.dispatcher.connection
            await execute(client, LeaseRelease(lease=lease))
            assert first.is_open, "the release took two requests"
            with pytest.raises(ApiError, match="lease_lost"):
                await execute(client, LeaseRelease(lease=lease))
            assert not first.is_open

    asyncio.run(main())


def test_release_of_a_fresh_lease_fails_after_its_ttl(cluster, gateway, name, monkeypatch):
    monkeypatch.setattr(token_clients, "FRESH_LEASE_S", 60)

    async def main():
        async with connected(cluster) as client:
            lease = (await execute(client, LockAcquire(name=name, ttl_ms=LEASE_TTL_MS_MIN))).lease
            await asyncio.to_thread(gateway.ok, "lock/acquire", {"name": name, "wait_ms": 50_000})
            lose_response(client)
            with pytest.raises(ApiError, match="lease_lost"):
                await execute(client, LeaseRelease(lease=lease))

    asyncio.run(main())


@pytest.mark.parametrize("route", [LeaseRenew, ClaimExtend])
def test_claim_is_kept_alive_past_the_backlog_of_the_shared_connection(cluster, gateway, name, route):
    gateway.ok("queue/put", {"name": name, "value": 1})
    lease = gateway.ok("queue/claim", {"name": name, "ttl_ms": 60_000})["lease"]

    async def main():
        async with connected(cluster) as client:
            connection = client.core.dispatcher.connection
            connection.pause_writing()
            backlog = asyncio.create_task(client.request(TimeOfDay()))
            try:
                await execute(client, route(lease=lease))
                assert not backlog.done()
            finally:
                connection.resume_writing()
                await backlog

    asyncio.run(main())
    gateway.ok("claim/ack", {"lease": lease})
