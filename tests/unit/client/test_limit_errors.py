"""Limit errors: they state the limit and the actual value, and are raised before much work is done."""

import itertools
import re
import tracemalloc
from contextlib import closing
from decimal import Decimal
from typing import Any

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.machine import context, machine, object_kind, session, wait_queue
from raftcoord.objects.queue.replica import multi_queue, queue
from raftcoord.protocol.errors import Code, LimitReached, ValueTooLarge
from raftcoord.protocol.operation import HOLDERS_MAX
from raftcoord.protocol.values import pack_value
from raftcoord.server.replica import ReplicaServer
from tests.support.fake_replica import Peer, answer, connected

LIMITS = {
    "too many sessions": [machine.SESSIONS_MAX],
    "too many unconfirmed sequences in this session": [session.OPEN_SEQUENCES_MAX],
    "too many objects of this kind": [object_kind.OBJECTS_PER_KIND_MAX],
    "too many waiters on this object": [wait_queue.WAIT_QUEUE_LENGTH_MAX],
    "too many calls wait for events, variables and topics": [
        wait_queue.BROADCAST_WAITERS_MAX,
        wait_queue.BROADCAST_WAITERS_MAX // 2,
        wait_queue.BROADCAST_EXEMPT_WAITERS,
    ],
    "too many locks, leases and claims in this session": [context.HOLDS_PER_SESSION_MAX],
    "too many calls wait for several queues": [multi_queue.PLACES_MAX],
    "too many claims on this queue": [HOLDERS_MAX],
    "too many keys that this queue takes once": [queue.ONCE_KEYS_MAX],
    "these items do not fit into one answer; ask for fewer": [queue.GET_BYTES_MAX],
}


@pytest.mark.parametrize("text", LIMITS)
@connected()
async def test_limit_reached_error_includes_numeric_limit(peer: Peer, client: aio.Client, text: str) -> None:
    peer.answers = lambda request: answer(request, Code.LIMIT, text)
    with pytest.raises(LimitReached, match=text) as raised:
        await aio.Queue("q", client=client).put(1)
    assert re.findall(r"\d[\d,]+\d", str(raised.value)) == [f"{limit:,}" for limit in LIMITS[text]]


async def test_batch_over_maxsize_error_names_both_sizes(server: ReplicaServer) -> None:
    async with aio.Client(server.config.listen):
        jobs = aio.Queue[int]("jobs", 2)
        for call in (jobs.put_many(range(3)), jobs.get(batch=3)):
            with pytest.raises(ValueTooLarge) as raised:
                await call
            assert raised.value.__notes__ == ["The batch has 3 items, and this handle has maxsize=2."]


async def test_empty_put_many_does_not_mark_queue_options_accepted(server: ReplicaServer) -> None:
    async with aio.Client(server.config.listen):
        await aio.Queue("jobs", 2).put(1)
        other = aio.Queue[int]("jobs", 5)
        await other.put_many([])
        with pytest.raises(raftcoord.InconsistentOptions):
            await other.put(2)


@pytest.mark.parametrize("kind", [raftcoord.Queue, raftcoord.Pub])
@pytest.mark.parametrize("value_type", [None, bytes])
@pytest.mark.parametrize(
    ("size", "read", "text"),
    [(1, 10_001, "10,000 items, not 10,001 or more"), (1_000_000, 9, "first 9 items have 9,000,090 bytes")],
)
def test_put_many_consumes_generator_only_up_to_limit(
    kind: Any, value_type: Any, size: int, read: int, text: str
) -> None:
    counter, value = itertools.count(), bytes(size)
    values = (value for _ in zip(range(2 * read), counter, strict=False))
    with closing(raftcoord.Client("127.0.0.1:1")), pytest.raises(ValueTooLarge, match=text):
        kind("x", type=value_type).put_many(values)
    assert next(counter) == read


@pytest.mark.parametrize(
    "value",
    [
        "x" * 1_000_000,
        [b"x" * 5000] * 200,
        [[0] * 1000] * 1000,
        [{"k" * 5000: 0}] * 200,
        [{0: "v" * 5000}] * 200,
        [("x" * 5000,)] * 200,
        [Decimal("1" * 5000)] * 200,
    ],
    ids=lambda value: repr(value)[:12],
)
def test_oversized_value_is_rejected_without_full_serialization(value: Any) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(ValueTooLarge, match=r"at least \d+ bytes exceeds the limit of 10000 bytes"):
            pack_value(value, 10_000)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 500_000


@pytest.mark.parametrize(
    "value", ["", [0] * 9, {"": ""}, [[[]]], ("é", {b"a"}), [Decimal(1)], {1: {2: None}}]
)
def test_value_of_exactly_size_limit_is_accepted(value: Any) -> None:
    blob = pack_value(value)
    assert pack_value(value, len(blob)) == blob
    with pytest.raises(ValueTooLarge):
        pack_value(value, len(blob) - 1)


async def test_transaction_has_separate_limits_for_reads_and_writes(server: ReplicaServer) -> None:
    async def fill(transaction: aio.Transaction) -> None:
        for variable in variables:
            await transaction.get(variable, 0)
        for variable in variables:
            transaction.set(variable, 1)
        transaction.set(variables[0], 2)  # replaces a write
        with pytest.raises(ValueError, match=r"limited to 64 writes.* 'extra' would be number 65"):
            transaction.set(extra, 1)
        with pytest.raises(ValueError, match=r"limited to 64 reads.* 'extra' would be number 65"):
            await transaction.get(extra, 0)

    async with aio.Client(server.config.listen) as client:
        variables, extra = [aio.Variable[int](number) for number in range(64)], aio.Variable[int]("extra")
        await client.transact(fill)
        assert [await variable.get() for variable in variables] == [2, *[1] * 63]
