"""Stale reads of a replica's local state: their reported age, authorization, and use without a leader."""

from pathlib import Path
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.objects.client.names import NameListing
from raftcoord.objects.lock import operations as lock
from raftcoord.objects.store.operations import Entry, Find, List
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import CallTimeout, Code
from tests.support.autojump_loop import let_pass, until
from tests.support.server_harness import NAME, VALUE, RawClient, leader_and_followers, serving, serving_three

EVERYTHING = List(None, "", None, "", 1000)


async def test_stale_read_works_on_every_replica_and_reports_age(tmp_path: Path) -> None:
    async with serving_three(tmp_path) as servers:
        leader, followers = await leader_and_followers(servers)
        client = await RawClient.with_session(leader)
        assert (await client.ask([1, 0, variable.Set(NAME, VALUE)]))[1] == Code.OK
        observers = [await RawClient.observer(server) for server in (leader, *followers)]
        ages = []
        for server, observer in zip((leader, *followers), observers, strict=True):
            await until(lambda server=server: server._machine.query(Find([NAME]))[1])  # type: ignore[misc]
            identifier, code, (age_ms, entries) = await observer.ask([-1, "look", Find([NAME])])
            assert (identifier, code, [entry[:2] for entry in entries]) == (-1, 0, [[NAME, "variables"]])
            ages.append(age_ms)
        assert ages[0] == 0
        assert all(0 <= age_ms < 5000 for age_ms in ages[1:])
        # Without a quorum, the last replica still serves its local state.
        for server in (leader, followers[0]):
            await server.stop(graceful=False)
        await let_pass(60)
        _, code, (age_ms, (_, _, entries)) = await observers[-1].ask([-2, "look", EVERYTHING])
        assert (code, len(entries)) == (Code.OK, 1)
        assert 60_000 <= age_ms < 70_000


async def test_stale_read_reports_time_since_change_on_idle_cluster(tmp_path: Path) -> None:
    async with serving_three(tmp_path) as servers:
        leader, followers = await leader_and_followers(servers)
        client = await RawClient.with_session(leader)
        assert (await client.ask([1, 0, variable.Set(NAME, VALUE)]))[1] == Code.OK
        await let_pass(60)  # no entries are logged meanwhile
        for server in (leader, *followers):
            observer = await RawClient.observer(server)
            _, _, (_, [entry]) = await observer.ask([-1, "look", Find([NAME])])
            assert 55_000 <= Entry(*entry).changed_ms_ago < 70_000  # type: ignore[operator]


async def test_stale_read_never_blocks_and_rejects_writes(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        observer = await RawClient.observer(server)
        assert await observer.ask([-1, "look", variable.Get(NAME)]) == [-1, Code.EMPTY, None]
        assert (await observer.ask([-2, "look", lock.Acquire([NAME])]))[1] == Code.UNKNOWN_OPERATION
        assert (await observer.ask([-3, "look"]))[1] == Code.MALFORMED
        assert await observer.ask([-4, "rights"]) == [-4, Code.OK, [[], ["*"], True]]


async def test_stale_listing_reports_holders_and_waiters(tmp_path: Path) -> None:
    async with serving(tmp_path) as server:
        address = server.config.listen
        async with (
            aio.Client(address, name="holder", set_as_default=False) as holder,
            aio.Client(address, name="next", set_as_default=False) as other,
        ):
            await aio.Lock("a/1", client=holder).acquire()
            waiting = other.core.loop.create_task(aio.Lock("a/1", client=other).acquire())
            queue = aio.Queue("a/2", client=holder, deliveries_max=3, dead_letter="a/failed")
            await queue.put_many([1, 2])
            await until(lambda: server._machine.counts()["waiters"] == 1)
            names = NameListing(other, allow_stale=True)
            found: list[Any] = [info async for info in names]
            assert [(one.name, one.kind, one.length, one.dead_letters) for one in found] == [
                ("a/1", "lock", None, None),
                ("a/2", "queue", 2, "a/failed"),
            ]
            assert [client.name for client in found[0].holders + found[0].waiters] == ["holder", "next"]
            assert (found[0].waiting, names.age_s) == (1, 0)
            waited_for = NameListing(other, waited_for=True, allow_stale=True)
            assert [info.name async for info in waited_for] == ["a/1"]
            await aio.Variable("a/0", client=holder).set("free")
            await aio.Variable("a/3", client=holder).set("bound", ephemeral=True)
            held = NameListing(other, held=True, allow_stale=True)
            assert [info.name async for info in held] == ["a/1", "a/3"]
            waiting.cancel()


async def test_stale_listing_times_out_without_reachable_replica(refused_address: str) -> None:
    client = aio.Client(refused_address, set_as_default=False)
    with pytest.raises(CallTimeout):
        await NameListing(client, timeout=2, allow_stale=True).next_page()
    await client.close()
