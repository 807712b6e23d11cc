"""Calls of `update` and `transact` that keep conflicting on a variable retry one at a time."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from pathlib import Path
from threading import Barrier
from typing import Any

import pytest

import raftcoord
from raftcoord import aio
from raftcoord.objects.variable.operations import CompareAndSet, Delete, Set, Watch
from raftcoord.protocol.errors import Code
from raftcoord.protocol.permissions import Permissions
from raftcoord.protocol.values import pack_name
from raftcoord.server.api import retry_queues
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import jumping_loop, until
from tests.support.server_harness import (
    NAME,
    VALUE,
    RawClient,
    client_at_version,
    leader_and_followers,
    serving,
    serving_three,
)
from tests.support.token_helpers import (
    JOB,
    KEY,
    SECRET,
    _trust_claimed_principal,  # noqa: F401
    administrator,
    asked,
    connected,
)

CALLS = 30
PATIENCE_S = 20.0  # longer than any round trip in virtual time
JOIN = Watch(NAME, 0)

type Change = Callable[[int], Any]
type Form = Callable[[aio.Variable[int], Change], Awaitable[object]]


@pytest.fixture(autouse=True)
def _patient_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry_queues, "PATIENCE_S", PATIENCE_S)


@contextlib.contextmanager
def no_slot_expires() -> Iterator[None]:
    began_at = jumping_loop().time()
    yield
    assert jumping_loop().time() - began_at < PATIENCE_S


@contextlib.asynccontextmanager
async def counter_at(*servers: ReplicaServer) -> AsyncIterator[aio.Variable[int]]:
    addresses = [server.config.listen for server in servers]
    async with aio.Client(addresses, session_ttl=120, set_as_default=False) as client:
        counter = aio.Variable[int]("a name", client)
        await counter.set(0)
        yield counter


async def count_up(counter: aio.Variable[int], form: Form) -> int:
    """Run concurrent increments, and return the number of attempts."""
    seen: list[int] = []

    def increment(value: int) -> int:
        seen.append(value)
        return value + 1

    await asyncio.gather(*(form(counter, increment) for _ in range(CALLS)))
    assert await counter.get() == CALLS
    return len(seen)


async def update(counter: aio.Variable[int], change: Change) -> None:
    await counter.update(change)


async def update_with_ttl(counter: aio.Variable[int], change: Change) -> None:
    await counter.update(change, ttl=600)


async def transact(counter: aio.Variable[int], change: Change) -> None:
    async def function(transaction: aio.Transaction) -> None:
        await transaction.get(aio.Variable("quiet", counter.client), None)
        transaction.set(counter, change(await transaction.get(counter)))

    await counter.client.transact(function)


async def update_under_lock(counter: aio.Variable[int], change: Change) -> None:
    async with aio.Lock(client=counter.client):
        await counter.update(change)


async def update_in_grouped_job(counter: aio.Variable[int], change: Change) -> None:
    jobs = aio.Queue[None](client=counter.client)
    await jobs.put(None, group="g")
    async with await jobs.claim():
        await counter.update(change)


@pytest.mark.parametrize("version", [10, 11])
@pytest.mark.parametrize(
    "form", [update, update_with_ttl, transact, update_under_lock, update_in_grouped_job]
)
async def test_attempts_grow_linearly(tmp_path: Path, form: Form, version: int) -> None:
    async with client_at_version(tmp_path, version) as (server, _), counter_at(server) as counter:
        with no_slot_expires():
            assert await count_up(counter, form) <= 3 * CALLS
        await until(lambda: server.frontend.retry_queues.is_at_rest)


@pytest.mark.slow
@pytest.mark.parametrize("is_transaction", [False, True])
def test_attempts_of_threads_grow_linearly(is_transaction: bool) -> None:
    seen, have_read = [], Barrier(100)

    def increment(value: int) -> int:
        seen.append(value)
        if not value:
            have_read.wait(60)
        return value + 1

    with raftcoord.LocalCluster(1) as cluster, raftcoord.Client(cluster) as client:
        counter = raftcoord.Variable[int]("counter", client)
        counter.set(0)

        def call(_: int) -> None:
            if is_transaction:
                client.transact(
                    lambda transaction: transaction.set(counter, increment(transaction.get(counter)))
                )
            else:
                counter.update(increment)

        with ThreadPoolExecutor(have_read.parties) as pool:
            list(pool.map(call, range(have_read.parties)))
        assert counter.get() == have_read.parties
    assert len(seen) <= 10 * have_read.parties


async def test_transactions_that_write_nothing_delay_nobody(server: ReplicaServer) -> None:
    async def take(transaction: aio.Transaction) -> bool:
        if (sold := await transaction.get(counter)) < 5:
            transaction.set(counter, sold + 1)
        return sold < 5

    async with counter_at(server) as counter:
        with no_slot_expires():
            assert sum(await asyncio.gather(*(counter.client.transact(take) for _ in range(CALLS)))) == 5


async def test_waiting_call_gets_default_after_deletion(server: ReplicaServer) -> None:
    async def take_all(count: int) -> Any:
        return count + 1 if count < 4 else raftcoord.UNSET

    async with counter_at(server) as counter:
        with no_slot_expires():
            await asyncio.gather(*(counter.update(take_all, default=0) for _ in range(CALLS + 2)))
        assert await counter.get() == 2


@pytest.mark.parametrize("form", [update, transact])
async def test_calls_that_raise_delay_nobody(server: ReplicaServer, form: Form) -> None:
    def take(sold: int) -> int:
        if sold == 5:
            raise LookupError("sold out")
        return sold + 1

    async with counter_at(server) as counter:
        with no_slot_expires():
            results = await asyncio.gather(
                *(form(counter, take) for _ in range(CALLS)), return_exceptions=True
            )
    assert [type(result) for result in results].count(LookupError) == CALLS - 5


async def stalled_slot_holder(server: ReplicaServer) -> RawClient:
    holder = await RawClient.with_session(server, ttl_ms=60_000)
    assert (await holder.ask([-1, "retry", JOIN]))[1] == Code.OK
    return holder


async def update_that_loses(counter: aio.Variable[int], losses: int, timeout_s: float | None = None) -> int:
    """Update `counter`, while another call overwrites it during the first attempts."""

    async def increment(value: int) -> int:
        nonlocal losses
        if losses:
            losses -= 1
            await asyncio.create_task(counter.add(1), context=Context())
        return value + 1

    return await counter.update(increment, timeout_s)


async def queue_of(server: ReplicaServer, count: int) -> RawClient:
    """Return a client with `count` requests in the queue, whose ids go down from -2."""
    client = await stalled_slot_holder(server)
    for number in range(count):
        client.send([-2 - number, "retry", JOIN])
        await until(lambda queued=number + 1: len(server.frontend.retry_queues.by_name[NAME]) == queued)
    return client


async def test_first_conflict_is_retried_at_once(server: ReplicaServer) -> None:
    async with counter_at(server) as counter:
        await queue_of(server, 5)
        with no_slot_expires():
            assert await update_that_loses(counter, 1) == 2


async def test_call_with_timeout_stops_waiting_in_time(server: ReplicaServer) -> None:
    async with counter_at(server) as counter:
        await queue_of(server, 5)
        with no_slot_expires():
            assert await update_that_loses(counter, 2, timeout_s=PATIENCE_S / 2) == 3


async def test_cancelled_call_passes_its_slot_on(server: ReplicaServer) -> None:
    async with counter_at(server) as counter:
        other, queues = await queue_of(server, 2), server.frontend.retry_queues
        call = asyncio.create_task(update_that_loses(counter, 2))
        assert [(await other.receive())[0] for _ in range(2)] == [-2, -3]
        await until(lambda: len(queues.by_name[NAME]) == 1)
        call.cancel()
        other.send([-4, "retry", JOIN])
        await until(lambda: len(queues.by_name[NAME]) == 2)
        with no_slot_expires():
            await counter.set(9)
            assert (await other.receive())[0] == -4


async def test_calls_finish_after_leader_change(tmp_path: Path) -> None:
    async with serving_three(tmp_path) as servers, counter_at(*servers) as counter:
        leader, _ = await leader_and_followers(servers)
        await queue_of(leader, 5)
        call = asyncio.create_task(update_that_loses(counter, 2))
        await until(lambda: len(leader.frontend.retry_queues.by_name[NAME]) == 4)
        assert (await (await RawClient.observer(leader)).ask([-1, "transfer", None]))[1] == Code.OK
        with no_slot_expires():
            assert await call == 3
        await asyncio.sleep(PATIENCE_S)
        assert leader.frontend.retry_queues.is_at_rest


async def test_calls_finish_on_leader_without_retry_queues(server: ReplicaServer) -> None:
    del server.frontend._control._requests["retry"]
    async with counter_at(server) as counter:
        assert await count_up(counter, update) > 3 * CALLS


async def test_each_change_serves_one_waiter(server: ReplicaServer) -> None:
    client = await queue_of(server, 3)
    _, _, revision = await client.ask([1, 0, Set(NAME, VALUE)])
    assert await client.receive() == [-2, Code.OK, [VALUE, revision]]
    assert (await client.ask([2, 1, Set(pack_name("other"), VALUE)]))[0] == 2
    assert await client.ask([3, 2, CompareAndSet(NAME, None, VALUE)]) == [3, Code.CONFLICT, [VALUE, revision]]
    assert await client.ask([-9, "retry", Watch(NAME, 0, wait=False)]) == [-9, Code.OK, None]  # an old slot
    assert await client.ask([4, 3, Delete(NAME)]) == [4, Code.OK, True]
    assert await client.receive() == [-3, Code.OK, [None, 0]]


async def test_each_expired_slot_serves_twice_as_many(server: ReplicaServer) -> None:
    client, began_at = await queue_of(server, 7), jumping_loop().time()
    periods = []
    for _ in range(6):
        await client.receive()
        periods.append(round((jumping_loop().time() - began_at) / PATIENCE_S))
    assert periods == [1, 1, 2, 2, 2, 2]


async def test_closed_connection_gets_no_slot(server: ReplicaServer) -> None:
    await (await queue_of(server, 3)).close()
    await until(lambda: not list(server.frontend.connections))
    client = await RawClient.with_session(server, nonce=bytes(16))
    client.send([-1, "retry", JOIN])
    with no_slot_expires():
        assert (await client.ask([1, 0, Set(NAME, VALUE)]))[0] == 1
        assert (await client.receive())[:2] == [-1, Code.OK]


async def test_waiters_are_bounded_and_not_in_flight(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry_queues, "WAITERS_MAX", 42)
    async with serving(tmp_path, limits={"in_flight_max": 16}) as server:
        client = await queue_of(server, 40)
        other = await RawClient.with_session(server, nonce=bytes(16))
        client.send([-97, "retry", JOIN])
        other.send([-97, "retry", JOIN])
        await until(lambda: len(server.frontend.retry_queues.by_name[NAME]) == 42)
        assert (await client.ask([-98, "retry", Watch(JOB, 0)]))[:2] == [-98, Code.BUSY]
        assert (await other.ask([-1, "retry", JOIN]))[:2] == [-1, Code.BUSY]
        assert (await other.ask([-2, "retry", Watch(JOB, 0)]))[:2] == [-2, Code.OK]


async def test_only_sessions_that_may_write_get_slots(tmp_path: Path) -> None:
    async with serving(tmp_path, secret=SECRET) as server:
        admin, join = await administrator(server), Watch(JOB, 0)
        await asked(admin, "token_add", "reader", KEY, Permissions(("jobs/",), ()))
        for name in ("revoked", "writer"):
            await asked(admin, "token_add", name, KEY, Permissions((), ("jobs/",)))
        reader, revoked, writer = [
            (await connected(server, name))[0] for name in ("reader", "revoked", "writer")
        ]
        assert (await reader.ask([-1, "retry", join]))[1] == Code.BUSY
        assert (await admin.ask([-1, "retry", join]))[1] == Code.BUSY
        assert (await revoked.ask([-1, "retry", join]))[1] == Code.OK
        revoked.send([-2, "retry", join])
        await until(lambda: server.frontend.retry_queues.by_name[JOB])
        await asked(admin, "token_remove", "revoked")
        await writer.ask([1, 0, Set(JOB, VALUE)])
        assert -2 not in [message[0] for message in await revoked.rest()]
