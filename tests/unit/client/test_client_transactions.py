"""Transactions read their own writes, and the synchronous wrapper forwards every argument."""

import inspect
import time
from typing import Any
from unittest import mock

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.client.deadline import Deadline
from raftcoord.objects.client import sync_transaction
from raftcoord.objects.queue.handles.declarations import ItemOptions
from raftcoord.objects.store.operations import Commit, ReadTogether
from raftcoord.protocol.errors import CallTimeout
from raftcoord.protocol.values import pack_value, unpack_value
from tests.support.fake_replica import Peer, connected, ok, scripted


@connected(answers=scripted({ReadTogether: lambda request: ok(request, [1, pack_value(100), 1]), Commit: ok}))
async def test_transaction_reads_its_own_writes(peer: Peer, client: aio.Client) -> None:
    account = aio.Variable("account", client)

    async def pay_twice(transaction: aio.Transaction) -> None:
        for amount in (5, 7):
            transaction.set(account, await transaction.get(account) + amount)

    await client.transact(pay_twice)
    [commit] = peer.asked(Commit)
    assert unpack_value(commit.changes[-1].value) == 112

    async def replace(transaction: aio.Transaction) -> int:
        transaction.delete(account)
        return await transaction.get(account, 0)

    assert await client.transact(replace) == 0


@pytest.mark.parametrize(
    ("name", "kind", "options"),
    [
        ("set", raftcoord.Variable, inspect.getfullargspec(aio.Transaction.set).kwonlyargs),
        ("put", raftcoord.Queue, [*ItemOptions.__annotations__]),
    ],
)
def test_sync_transaction_forwards_every_option(name: str, kind: Any, options: list[str]) -> None:
    client = raftcoord.Client("127.0.0.1:1", set_as_default=False)
    transaction = sync_transaction.Transaction(client, Deadline(None, time.monotonic, "a transaction"))
    with mock.patch.object(transaction, "_aio") as passed_on:
        getattr(transaction, name)(kind("an object", client=client), 1, **dict.fromkeys(options, "given"))
    assert getattr(passed_on, name).call_args.kwargs == dict.fromkeys(options, "given") != {}


def test_transaction_deadline_is_shared_across_calls() -> None:
    now = iter([0.0, 4.0, 9.0, 10.0])
    deadline = Deadline(10, lambda: next(now), "a transaction")
    assert [deadline.left_s(), deadline.left_s()] == [6.0, 1.0]
    with pytest.raises(CallTimeout):
        deadline.left_s()
