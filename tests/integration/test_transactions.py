"""Transactions on a real replica."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

import raftcoord
import raftcoord.aio
from raftcoord import CallTimeout, Client, Conflict, LockLost, Queue, Variable
from raftcoord.local.local_cluster import LocalCluster

pytest_plugins = ["cluster_fixtures"]


def test_nothing_is_changed_if_one_part_is_refused(client: Client) -> None:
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


def test_an_object_of_another_kind_is_refused_though_its_name_is_taken(
    cluster: LocalCluster, client: Client
) -> None:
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


def test_a_function_that_would_change_nothing_is_refused(client: Client) -> None:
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


def test_a_lost_lock_changes_nothing(cluster: LocalCluster, client: Client) -> None:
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
