"""Service discovery: lookups, their cost, and refused registrations."""

import asyncio
import logging

import pytest

from raftcoord import aio
from raftcoord.objects.store import operations as store
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.errors import AccessDenied, CallTimeout, Code, NotConnected
from raftcoord.protocol.values import pack_name, pack_value
from raftcoord.runtime import Runtime
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.fake_replica import (
    Answers,
    Peer,
    Request,
    answer,
    connected,
    lose_session,
    nothing,
    ok,
    scripted,
    unconnected,
)

ADDRESS = pack_name(f"web/{7:032x}")
OTHER = pack_name(f"web/{8:032x}")


def entry(name: bytes, value: str, revision: int) -> list[object]:
    return [name, "variables", 0, revision, [], 0, pack_value(value), [], None, None, 0, 0]


def listed(request: Request) -> Answers:
    return ok(request, [5, None, [entry(ADDRESS, "a", 5)]])


@connected(answers=scripted({store.List: listed, store.Changes: lambda request: ok(request, [9, []])}))
async def test_service_pick_costs_one_incremental_read(peer: Peer, client: aio.Client) -> None:
    web = aio.Service("web", client)
    assert [await web.pick() for _ in range(3)] == ["a"] * 3
    assert [type(operation) for operation in peer.asked()] == [store.List, store.Changes, store.Changes]
    assert [changes.seen for changes in peer.asked(store.Changes)] == [5, 9]


async def test_service_lookup_sees_all_earlier_registrations(server: ReplicaServer) -> None:
    options = {"set_as_default": False, "runtime": Runtime(clock=LoopClock())}
    async with aio.Client(server.config.listen, **options) as client:
        web, offers = aio.Service("web", client), [aio.Service("web", client) for _ in range(5)]
        for number, offer in enumerate(offers):
            await offer.register(number)
            assert sorted(await web.addresses()) == [*range(number + 1)]
        await aio.Service("web/admin", client).register("of another service")
        await aio.Variable("web/limit", client).set(100)
        assert len(await web.addresses()) == len(await aio.Service("web", client).addresses()) == 5
        for number, offer in enumerate(offers):
            await offer.leave()
            assert await asyncio.gather(*(web.addresses() for _ in range(3))) == [[*range(number + 1, 5)]] * 3
        with pytest.raises(CallTimeout, match="had no registered instance within 1 s"):
            await web.pick("1s")
        with pytest.raises(CallTimeout, match=r"had no registered instance \(timeout=0\)"):
            await web.pick(0)
        picking = asyncio.ensure_future(web.pick())
        await let_pass(20)
        await offers[0].register("new")
        assert await picking == "new"


@connected()
async def test_service_lookup_fetches_more_after_truncated_change_list(
    peer: Peer, client: aio.Client
) -> None:
    changed = {5: [7, [[ADDRESS, None, 7]]], 7: [9, [[OTHER, pack_value("b"), 8]]]}
    changes = lambda request: ok(request, changed[request.operation.seen])  # noqa: E731
    peer.answers = scripted({store.List: listed, store.Changes: changes})
    web = aio.Service("web", client)
    assert await web.addresses() == ["a"]
    assert await web.addresses() == ["b"]


@pytest.mark.parametrize("changes", [[9, None], [3, []]], ids=["forgotten", "another store"])
@connected()
async def test_service_lookup_relists_when_change_history_is_gone(
    peer: Peer, client: aio.Client, changes: list[object]
) -> None:
    peer.answers = scripted({store.List: listed, store.Changes: lambda request: ok(request, changes)})
    web = aio.Service("web", client)
    for _ in range(2):
        assert await web.addresses() == ["a"]
    assert len(peer.of(store.List)) == 2


@connected(answers=scripted({store.List: lambda request: answer(request, Code.DENIED, "not for you")}))
async def test_concurrent_service_picks_each_raise_access_denied(client: aio.Client) -> None:
    web = aio.Service("web", client)
    errors = await asyncio.gather(*(web.pick() for _ in range(5)), return_exceptions=True)
    assert [type(error) for error in errors] == [AccessDenied] * 5


@unconnected(timeout="1s")
async def test_concurrent_service_picks_each_raise_not_connected(client: aio.Client) -> None:
    web = aio.Service("web", client)
    errors = await asyncio.gather(*(web.pick() for _ in range(5)), return_exceptions=True)
    assert [type(error) for error in errors] == [NotConnected] * 5


@connected(answers=scripted({store.List: listed, store.Changes: nothing}))
async def test_service_pick_uses_cached_address_during_outage(
    peer: Peer, client: aio.Client, caplog: pytest.LogCaptureFixture
) -> None:
    web, loop = aio.Service("web", client), asyncio.get_running_loop()
    assert await web.pick() == "a"
    peer.hello = lambda number, options: None
    peer.connections[-1].transport.abort()
    started_at = loop.time()
    assert [await web.pick() for _ in range(100)] == ["a"] * 100
    assert loop.time() - started_at < 4
    assert caplog.text.count("service_not_asked") == 1
    with pytest.raises(CallTimeout):
        await web.addresses("1s")


@connected()
async def test_rejected_service_reregistration_is_retried(
    peer: Peer, client: aio.Client, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    web = aio.Service("web", client)
    await web.register("a")
    refusals = {variables.Set: lambda request: answer(request, Code.STORE_FULL)}
    peer.answers = scripted(refusals)
    await lose_session(peer, client, session=8)
    await until(lambda: len(peer.of(variables.Set)) > 8)
    peer.answers = scripted({})
    await until(lambda: "works_again" in caplog.text)
    assert caplog.text.count("refused_for_now") == 1
    sent = len(peer.of(variables.Set))
    peer.connections[-1].transport.abort()  # the session survives
    await until(lambda: len(peer.connections) == 4)
    await let_pass(60)
    assert len(peer.of(variables.Set)) == sent

    peer.answers = scripted(refusals)
    await lose_session(peer, client, session=9)
    await until(lambda: len(peer.of(variables.Set)) > sent)
    await client.close()
    assert asyncio.all_tasks() == {asyncio.current_task()}


def listed_with_ports(request: Request) -> Answers:
    return ok(request, [5, None, [entry(ADDRESS, {"ports": [80]}, 5)]])


@connected(answers=scripted({store.List: listed_with_ports, store.Changes: lambda each: ok(each, [9, []])}))
async def test_service_hands_out_copies_of_its_addresses(client: aio.Client) -> None:
    web = aio.Service("web", client)
    (await web.pick())["ports"].append(1)
    (await web.addresses())[0]["ports"].append(2)
    assert await web.addresses() == [{"ports": [80]}]
