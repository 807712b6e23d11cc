"""Transaction isolation: the function reads a consistent snapshot, or its effects are discarded.

The fake replica is backed by a real state machine, which another client changes while the function runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.objects.client.transaction_handle import ReadConflict
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.store.operations import Commit, CommitInOrder, ReadTogether
from raftcoord.objects.topic.operations import Publish
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import CallTimeout, Code, UnsupportedVersion
from raftcoord.protocol.values import pack_name, pack_value, unpack_value
from tests.support.fake_replica import Answers, Peer, Request, answer, threaded, unconnected, welcome
from tests.support.machine_harness import Harness, by_leader

A, B = pack_name("a"), pack_name("b")


class NotEnough(Exception):
    pass


class Bank:
    """Two accounts that total 100, and another client that atomically moves the whole balance."""

    def __init__(self, peer: Peer, version: int) -> None:
        self.harness = Harness()
        for one in range(2, version + 1):
            self.harness.apply(by_leader(RaiseVersion(one, f"0.{one}.0")))
        self.program, self.other = self.harness.open(), self.harness.open()
        self.version = version
        self.moves = 0
        self.move()
        peer.hello = lambda number, options: welcome(version=version)
        peer.answers = self.answers

    def answers(self, request: Request) -> Answers:
        operation = request.operation
        if type(operation).since > self.version:
            code = Code.UNKNOWN_OPERATION if operation.is_read else Code.UPGRADE_NEEDED
            return answer(request, code)
        result = self.harness.ask(operation) if operation.is_read else self.program.send(operation)
        return answer(request, *(result or (Code.WAITING, None)))

    def move(self, *, only_b: bool = False) -> None:
        self.moves += 1
        for name, value in ((A, 100 * (self.moves % 2)), (B, 100 * ((self.moves + 1) % 2))):
            if name == B or not only_b:
                self.other.send(variables.Set(name, pack_value(value)))


def accounts(client: aio.Client) -> tuple[aio.Variable[int], aio.Variable[int]]:
    return aio.Variable("a", client), aio.Variable("b", client)


VERSIONS = pytest.mark.parametrize("version", [2, 3])


@VERSIONS
@unconnected()
async def test_transaction_propagates_exception_only_from_consistent_snapshot(
    peer: Peer, client: aio.Client, version: int
) -> None:
    bank, (a, b), sums = Bank(peer, version), accounts(client), []

    async def pay(transaction: aio.Transaction) -> None:
        first = await transaction.get(a)
        if len(sums) < 3 and bank.moves < 4:
            bank.move()
        sums.append(first + await transaction.get(b))
        if sums[-1] != 100:
            raise NotEnough(sums[-1])

    await client.transact(pay)
    assert bank.moves == 4
    if version > 2:
        assert sums == [100], "the function never sees another sum"

    async def fail(transaction: aio.Transaction) -> None:
        raise NotEnough(await transaction.get(a) + await transaction.get(b))

    with pytest.raises(NotEnough, match="100"):
        await client.transact(fail)


@VERSIONS
def test_sync_transaction_retries_function_on_read_conflict(version: int) -> None:
    @threaded(hello=lambda number, options: welcome(version=version))
    def pay(peer: Peer, client: raftcoord.Client) -> None:
        bank, caught = Bank(peer, version), []
        a, b = raftcoord.Variable("a", client), raftcoord.Variable("b", client)

        def work(transaction: raftcoord.Transaction) -> None:
            first = transaction.get(a)
            if bank.moves < 3:
                bank.move()
            try:
                raise NotEnough(first + transaction.get(b))
            except ReadConflict as error:
                caught.append(error)
                raise

        with pytest.raises(NotEnough, match="100"):
            client.transact(work)
        assert len(caught) == (2 if version > 2 else 0)

    pay()


@unconnected()
async def test_read_only_transaction_needs_no_retry_if_unread_variable_changes(
    peer: Peer, client: aio.Client
) -> None:
    bank, (a, b), calls = Bank(peer, 3), accounts(client), []

    async def read(transaction: aio.Transaction) -> int:
        calls.append(1)
        first = await transaction.get(a)
        bank.move(only_b=True)
        return first + await transaction.get(b)

    await client.transact(read)
    assert len(calls) == 1
    assert [len(one.conditions) for one in peer.asked(ReadTogether)] == [0, 0, 1]
    assert not peer.asked(Commit), "a read-only transaction needs no log entry"


@VERSIONS
@unconnected()
async def test_transaction_retries_even_if_function_swallows_read_conflict(
    peer: Peer, client: aio.Client, version: int
) -> None:
    bank, (a, b), results = Bank(peer, version), accounts(client), []

    async def pay(transaction: aio.Transaction) -> int:
        total = 0
        try:
            total = await transaction.get(a)
            if bank.moves < 3:
                bank.move()
            total += await transaction.get(b)
        except BaseException:
            results.append("caught")
        transaction.set(aio.Variable("total", client), total)
        return total

    assert await client.transact(pay) == 100
    assert unpack_value(bank.harness.ask(variables.Get(pack_name("total")))[1][0]) == 100
    assert results == (["caught", "caught"] if version > 2 else [])


@unconnected()
async def test_concurrent_reads_in_transaction_see_one_snapshot(peer: Peer, client: aio.Client) -> None:
    bank, (a, b) = Bank(peer, 3), accounts(client)

    async def pay(transaction: aio.Transaction) -> int:
        async with asyncio.TaskGroup() as group:
            one = group.create_task(transaction.get(a))
            two, again = group.create_task(transaction.get(b)), group.create_task(transaction.get(a))
            await one
            if bank.moves < 3:
                bank.move()
        async with asyncio.TaskGroup() as group:
            group.create_task(transaction.get(aio.Variable("c", client), None))
        assert again.result() == one.result()
        return one.result() + two.result()

    assert await client.transact(pay) == 100


@unconnected()
async def test_cancelled_transaction_is_not_retried(peer: Peer, client: aio.Client) -> None:
    bank, (a, b), calls = Bank(peer, 2), accounts(client), []

    async def pay(transaction: aio.Transaction) -> None:
        calls.append(1)
        await transaction.get(a)
        bank.move()
        await transaction.get(b)
        await asyncio.sleep(3600)

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await client.transact(pay)
    assert calls == [1]
    assert not peer.asked(Commit)


@VERSIONS
@unconnected()
async def test_transaction_times_out_under_constant_conflicts(
    peer: Peer, client: aio.Client, version: int
) -> None:
    bank, (a, b) = Bank(peer, version), accounts(client)

    async def pay(transaction: aio.Transaction) -> None:
        await transaction.get(a)
        bank.move()
        await asyncio.sleep(0.1)
        await transaction.get(b)
        raise NotEnough

    with pytest.raises(CallTimeout):
        await client.transact(pay, "1s")


def changes(client: aio.Client) -> dict[str, Callable[[Any], object]]:
    jobs, news, event = (
        aio.Queue("jobs", client=client),
        aio.Pub("news", client=client),
        aio.Event("e", client),
    )
    return {
        "items": lambda one: (one.put(jobs, 1), one.put(jobs, 2), one.put(jobs, 3)),
        "messages": lambda one: (one.publish(news, 1), one.publish(news, 2)),
        "priorities": lambda one: (one.put(jobs, 1), one.put(jobs, 2, priority=3)),
        "keys": lambda one: (one.put(jobs, 1, key="k"), one.put(jobs, 2, key="l")),
        "pulse": lambda one: (one.set_event(event), one.clear_event(event)),
    }


@pytest.mark.parametrize("is_known", [True, False])
@VERSIONS
@unconnected()
async def test_transaction_on_older_cluster_merges_puts_or_raises_unsupported(
    peer: Peer, client: aio.Client, version: int, is_known: bool
) -> None:
    Bank(peer, version)
    if is_known:
        await client.connect()
    for what, change in changes(client).items():
        if version == 3 or what in ("items", "messages"):
            await client.transact(change)
            continue
        with pytest.raises(
            UnsupportedVersion, match=r"(queue 'jobs'|event 'e') has several .* `raftcoord upg"
        ):
            await client.transact(change)
    asked = peer.asked(Commit)
    if version == 3:
        assert {type(one) for one in asked} == {CommitInOrder}
        return
    assert [type(one) for one in asked] == [CommitInOrder] * (not is_known) + [Commit, Commit]
    items, messages = asked[-2:]
    assert [type(one) for one in (*items.changes, *messages.changes)] == [queues.Put, Publish]
    assert list(map(unpack_value, items.changes[0].values)) == [1, 2, 3]


@unconnected()
async def test_transaction_put_with_new_maxsize_loses_no_item_on_older_cluster(
    peer: Peer, client: aio.Client
) -> None:
    bank = Bank(peer, 2)
    bank.other.send(queues.Put(pack_name("q"), [pack_value(1)] * 5))
    bounded = aio.Queue("q", 3, client)
    await client.connect()
    await client.transact(lambda transaction: transaction.put(bounded, 2))
    assert bank.harness.ask(queues.Size(pack_name("q"))) == (Code.OK, 6)
