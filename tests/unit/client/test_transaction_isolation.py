"""Transaction isolation: the function reads a consistent snapshot, or its effects are discarded.

The fake replica is backed by a real state machine, which another client changes while the function runs.
"""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.objects.client.transaction import ReadConflict
from raftcoord.objects.store.operations import Commit, CommitInOrder, CommitWithPartial, ReadTogether
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.errors import CallTimeout, Code
from raftcoord.protocol.values import pack_name, pack_value, unpack_value
from tests.support.fake_replica import Answers, Peer, Request, answer, threaded, unconnected
from tests.support.machine_replica import harness_at

A, B = pack_name("a"), pack_name("b")


class NotEnough(Exception):
    pass


class Bank:
    """Two accounts that total 100, and another client that atomically moves the whole balance."""

    def __init__(self, peer: Peer) -> None:
        self.harness = harness_at()
        self.program, self.other = self.harness.open(), self.harness.open()
        self.moves = 0
        self.move()
        peer.answers = self.answers

    def answers(self, request: Request) -> Answers:
        operation = request.operation
        result = self.harness.ask(operation) if operation.is_read else self.program.send(operation)
        return answer(request, *(result or (Code.WAITING, None)))

    def move(self, *, only_b: bool = False) -> None:
        self.moves += 1
        for name, value in ((A, 100 * (self.moves % 2)), (B, 100 * ((self.moves + 1) % 2))):
            if name == B or not only_b:
                self.other.send(variables.Set(name, pack_value(value)))


def accounts(client: aio.Client) -> tuple[aio.Variable[int], aio.Variable[int]]:
    return aio.Variable("a", client), aio.Variable("b", client)


@unconnected()
async def test_transaction_propagates_exception_only_from_consistent_snapshot(
    peer: Peer, client: aio.Client
) -> None:
    bank, (a, b), sums = Bank(peer), accounts(client), []

    async def pay(transaction: aio.Transaction) -> None:
        first = await transaction.get(a)
        if len(sums) < 3 and bank.moves < 4:
            bank.move()
        sums.append(first + await transaction.get(b))
        if sums[-1] != 100:
            raise NotEnough(sums[-1])

    await client.transact(pay)
    assert bank.moves == 4
    assert sums == [100], "the function never sees another sum"

    async def fail(transaction: aio.Transaction) -> None:
        raise NotEnough(await transaction.get(a) + await transaction.get(b))

    with pytest.raises(NotEnough, match="100"):
        await client.transact(fail)


def test_sync_transaction_retries_function_on_read_conflict() -> None:
    @threaded()
    def pay(peer: Peer, client: raftcoord.Client) -> None:
        bank, caught = Bank(peer), []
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
        assert len(caught) == 2

    pay()


@unconnected()
async def test_read_only_transaction_needs_no_retry_if_unread_variable_changes(
    peer: Peer, client: aio.Client
) -> None:
    bank, (a, b), calls = Bank(peer), accounts(client), []

    async def read(transaction: aio.Transaction) -> int:
        calls.append(1)
        first = await transaction.get(a)
        bank.move(only_b=True)
        return first + await transaction.get(b)

    await client.transact(read)
    assert len(calls) == 1
    assert [len(one.conditions) for one in peer.asked(ReadTogether)] == [0, 0, 1]
    assert not peer.asked(Commit), "a read-only transaction needs no log entry"


@unconnected()
async def test_transaction_retries_even_if_function_swallows_read_conflict(
    peer: Peer, client: aio.Client
) -> None:
    bank, (a, b), results = Bank(peer), accounts(client), []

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
    assert results == ["caught", "caught"]


@unconnected()
async def test_concurrent_reads_in_transaction_see_one_snapshot(peer: Peer, client: aio.Client) -> None:
    bank, (a, b) = Bank(peer), accounts(client)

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
    bank, (a, b), calls = Bank(peer), accounts(client), []

    async def pay(transaction: aio.Transaction) -> None:
        calls.append(1)
        await transaction.get(a)
        await transaction.get(b)
        bank.move()
        await asyncio.sleep(3600)

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await client.transact(pay)
    assert calls == [1]
    assert not peer.asked(Commit)


@unconnected()
async def test_transaction_times_out_under_constant_conflicts(peer: Peer, client: aio.Client) -> None:
    bank, (a, b) = Bank(peer), accounts(client)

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


@unconnected()
async def test_transaction_changes_one_object_several_times(peer: Peer, client: aio.Client) -> None:
    Bank(peer)
    for change in changes(client).values():
        await client.transact(change)
    assert [type(one) for one in peer.asked(Commit)] == [
        CommitInOrder,
        CommitWithPartial,
        *[CommitInOrder] * 3,
    ]
