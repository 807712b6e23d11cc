"""Transactions on a real replica."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import raftcoord
import raftcoord.aio
from raftcoord import CallTimeout, Client, Conflict, LockLost, Queue, Variable
from raftcoord.local.local_cluster import LocalCluster


def test_transaction_changes_nothing_if_one_operation_fails(client: Client) -> None:
    full, other = Queue("full", maxsize=1, client=client), Variable("other", client=client)
    full.put(1)

    def put(transaction: raftcoord.Transaction) -> None:
        transaction.set(other, 1)
        transaction.put(full, 2)

    with pytest.raises(CallTimeout, match="queue 'full' is full"):
        client.transact(put)

    def require(transaction: raftcoord.Transaction) -> None:
        transaction.set(Variable("another", client=client), 1)
        transaction.require(other, 5)

    with pytest.raises(
        Conflict, match="variable 'other' does not have the value that the transaction requires"
    ):
        client.transact(require)
    assert other.get(default=None) is None
    assert Variable("another", client=client).get(default=None) is None


def test_transaction_rejects_handle_of_wrong_kind(cluster: LocalCluster, client: Client) -> None:
    variable, queue = Variable("one name", client=client), Queue("one name", client=client)
    variable.set(1)
    queue.put(1)
    wrong: list[tuple[Callable[[Any], object], str]] = [
        (
            lambda transaction: transaction.set(queue, 2),
            "set takes a raftcoord.Variable, not raftcoord.Queue",
        ),
        (lambda transaction: transaction.delete(queue), "delete takes a raftcoord.Variable, not"),
        (lambda transaction: transaction.get("one name"), r"not str; pass Variable\('one name'\)"),
        (lambda transaction: transaction.require(variable._aio, 1), "not raftcoord.aio.Variable"),
        (lambda transaction: transaction.put(variable, 2), "put takes a raftcoord.Queue"),
        (lambda transaction: transaction.ack(queue), "ack takes a raftcoord.Claim"),
        (lambda transaction: transaction.publish(queue, 2), "publish takes a raftcoord.Pub"),
        (lambda transaction: transaction.set_event(variable), "set_event takes a raftcoord.Event"),
        (lambda transaction: transaction.clear_event(None), "clear_event takes a raftcoord.Event, not None"),
        (lambda transaction: transaction.hold(variable), "hold takes a lock, lease or claim"),
    ]
    for function, text in wrong:
        with pytest.raises(TypeError, match=text):
            client.transact(function)
    assert (variable.get(), queue.qsize()) == (1, 1)

    def change(transaction: Any) -> None:
        transaction.set(variable, 2)

    async def of_asyncio() -> None:
        async with raftcoord.aio.Client(cluster.address) as other:
            with pytest.raises(TypeError, match=r"takes a raftcoord.aio.Variable, not raftcoord.Variable"):
                await other.transact(change)

    asyncio.run(of_asyncio())


def test_transaction_rejects_async_function_and_use_after_end(client: Client) -> None:
    variable = Variable("kept", client=client)
    kept: list[raftcoord.Transaction] = []

    async def change(transaction: raftcoord.Transaction) -> None:
        transaction.set(variable, 1)

    with pytest.raises(TypeError, match=r"use raftcoord\.aio"):
        client.transact(change)  # type: ignore[unused-coroutine]
    client.transact(kept.append)
    with pytest.raises(RuntimeError, match="this transaction has ended"):
        kept[0].set(variable, 1)
    assert variable.get(default=None) is None


def test_transaction_changes_nothing_if_held_lock_is_lost(cluster: LocalCluster, client: Client) -> None:
    with Client(cluster.address, set_as_default=False) as short:
        lock, value = raftcoord.Lock("fenced", client=short), Variable("fenced", client=short)
        lock.acquire()

        def write(transaction: raftcoord.Transaction) -> None:
            transaction.hold(lock)
            transaction.set(value, "mine")
            if client.session_id:
                short.run(_lose(short))

        with pytest.raises(LockLost):
            short.transact(write)
    assert Variable("fenced", client=client).get(default=None) is None


async def _lose(client: Client) -> None:
    core = client.aio.core
    core.on_session_lost(core.session, "a test")


@pytest.mark.parametrize("kind", [None, int])
@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        ("add add", 14),
        ("add get add get", 14),
        ("get add add get", 14),
        ("set add get", 102),
        ("add set get", 100),
        ("get delete add get add", 4),
    ],
)
def test_transaction_add_composes_with_set_delete_and_get(
    client: Client, kind: Any, steps: str, expected: int
) -> None:
    counter = Variable(client=client, type=kind)
    counter.set(10)

    def run(transaction: raftcoord.Transaction) -> None:
        model = 10
        for step in steps.split():
            if step == "add":
                transaction.add(counter, 2)
                model += 2
            elif step == "set":
                transaction.set(counter, model := 100)
            elif step == "delete":
                transaction.delete(counter)
                model = 0
            else:
                assert transaction.get(counter) == model

    client.transact(run)
    assert counter.get() == expected


def test_transaction_add_does_not_conflict_with_concurrent_write(client: Client) -> None:
    counter, created = Variable(client=client), Variable(client=client)

    def run(transaction: raftcoord.Transaction) -> None:
        transaction.add(counter)
        transaction.add(created, 0.5, ttl="1h")
        counter.add(10)

    client.transact(run)
    assert (counter.get(), created.get()) == (11, 0.5)
    assert created.ttl() is not None


@pytest.mark.parametrize(
    ("value", "error"), [("a", raftcoord.WrongType), (2**63 - 1, raftcoord.NumberOverflow)]
)
@pytest.mark.parametrize("reads_first", [False, True])
def test_transaction_with_failed_add_changes_nothing(
    client: Client, value: Any, error: type[Exception], reads_first: bool
) -> None:
    counter, other = Variable(client=client), Variable(client=client)
    counter.set(value)

    def run(transaction: raftcoord.Transaction) -> None:
        transaction.set(other, 1)
        if reads_first:
            transaction.get(counter)
        transaction.add(counter)

    with pytest.raises(error):
        client.transact(run)
    assert (counter.get(), other.get(default=None)) == (value, None)


def test_asyncio_transaction_add_increments_variable(cluster: LocalCluster) -> None:
    async def main() -> None:
        async with raftcoord.aio.Client(cluster.address) as client:
            counter = raftcoord.aio.Variable(client=client, type=int)
            await client.transact(lambda transaction: transaction.add(counter, 3))
            assert await counter.get() == 3

    asyncio.run(main())
