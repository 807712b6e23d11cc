"""An admin request reuses the connection that got the replica's status, and never reaches another cluster."""

import asyncio

import pytest

from raftcoord import Admin, RaftcoordError
from raftcoord.admin import discovery
from raftcoord.admin.observer import ReplicaConnection
from tests.support.server_harness import leader_and_followers, serving


@pytest.fixture
def requests(monkeypatch):
    """The operations that each connection has carried. All connections must be closed in the end."""
    sent, send = {}, ReplicaConnection.send

    def record(connection, operation, *arguments, **options):
        sent.setdefault(connection, []).append(operation)
        return send(connection, operation, *arguments, **options)

    monkeypatch.setattr(ReplicaConnection, "send", record)
    monkeypatch.setattr(discovery, "STATUS_TIMEOUT_S", 60)  # a slow replica would be asked again
    yield sent
    assert [connection for connection in sent if connection._socket.fileno() != -1] == []


def after_first_scan(monkeypatch, action):
    """Call `action` with the results of the first search for the leader, before the request is sent."""
    select = discovery._select_targets

    def select_once(cluster, results, problems):
        monkeypatch.setattr(discovery, "_select_targets", select)
        action(results)
        return select(cluster, results, problems)

    monkeypatch.setattr(discovery, "_select_targets", select_once)


def admin_of(*servers):
    return Admin(",".join(server.config.listen for server in servers))


async def test_request_to_the_leader_reuses_the_connection_of_its_status(servers, requests):
    await leader_and_followers(servers)
    await asyncio.to_thread(admin_of(*servers).quotas)
    assert sorted(requests.values()) == [["status"], ["status"], ["status", "quota_list"]]


async def test_request_to_each_replica_reuses_the_connection_of_its_status(servers, requests):
    await leader_and_followers(servers)
    assert len(await asyncio.to_thread(admin_of(*servers).ask_each, "subscribers")) == 3
    assert [*requests.values()] == [["status", "subscribers"]] * 3


async def test_other_connections_are_closed_before_the_leader_gets_the_request(
    servers, requests, monkeypatch
):
    receive, open_counts = ReplicaConnection.receive, []

    def count(connection, *arguments):
        if "quota_list" in requests[connection]:
            open_counts.append(sum(each._socket.fileno() != -1 for each in requests))
        return receive(connection, *arguments)

    monkeypatch.setattr(ReplicaConnection, "receive", count)
    await leader_and_followers(servers)
    await asyncio.to_thread(admin_of(*servers).quotas)
    assert open_counts == [1]


async def test_replica_that_was_elected_after_its_status_is_asked_for_its_term(server, requests, monkeypatch):
    """With the older term, a slow request would be taken back from the leader that is executing it."""
    after_first_scan(monkeypatch, lambda results: results[server.config.listen].update(role="follower"))
    await asyncio.to_thread(admin_of(server).quotas)
    assert [*requests.values()] == [["status"], ["status", "quota_list"]]


@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_cluster_that_takes_over_the_only_address_gets_no_request(
    tmp_path, requests, monkeypatch, role
):
    loop = asyncio.get_running_loop()

    async def replace():
        await first.stop(graceful=False)
        await loop.ending.enter_async_context(serving(tmp_path / "second", listen=first.config.listen))

    def take_over(results):
        results[first.config.listen]["role"] = role
        asyncio.run_coroutine_threadsafe(replace(), loop).result()

    async with serving(tmp_path / "first", heartbeat_ms=20, election_timeout_ms=100) as first:
        after_first_scan(monkeypatch, take_over)
        with pytest.raises(RaftcoordError, match="different clusters"):
            await asyncio.to_thread(admin_of(first).set_quota, "shop/", "1GB", timeout=120)
        assert not any(each.quota_bytes for each in await asyncio.to_thread(admin_of(first).quotas))
