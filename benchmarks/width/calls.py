"""Rows for single calls: fenced writes, updates, rate limits and barriers."""

import asyncio
import contextlib
import itertools
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import raftcoord
from benchmarks.width.jobs import BATCH, VALUE, Jobs
from benchmarks.width.turn import Family, Row, Turn, blocking, on_loop
from raftcoord import aio


@dataclass(frozen=True)
class Line:
    product: str
    amount: int


@dataclass(frozen=True)
class Order:
    version: int
    lines: list[Line]


@on_loop
async def _write(turn: Turn, locks: int = 0, is_grouped: bool = False, other_holders: int = 0) -> None:
    """Write in batches of concurrent calls, where the cost of the round trip does not hide the client's."""
    variable: aio.Variable[bytes] = aio.Variable(turn.name)

    async def hold(lock: aio.Lock) -> None:  # a lock belongs to the task that calls `acquire`
        await lock.acquire()

    others = [aio.Lock(f"{turn.name}/other-{number}") for number in range(other_holders)]
    await asyncio.gather(*map(hold, others))
    async with contextlib.AsyncExitStack() as stack:
        for number in range(locks):
            await stack.enter_async_context(aio.Lock(f"{turn.name}/{number}"))
        if is_grouped:
            queue: aio.Queue[bytes] = aio.Queue(turn.name)
            await queue.put(VALUE, group=0)
            await stack.enter_async_context(queue.claim())
        with turn.timed():
            for first in range(0, turn.count, BATCH):
                await asyncio.gather(*(variable.set(VALUE) for _ in range(min(BATCH, turn.count - first))))
    assert await variable.get() == VALUE


@blocking
def _write_blocking(turn: Turn, locks: int = 0, is_grouped: bool = False) -> None:
    variable: raftcoord.Variable[bytes] = raftcoord.Variable(turn.name)
    with contextlib.ExitStack() as stack:
        for number in range(locks):
            stack.enter_context(raftcoord.Lock(f"{turn.name}/{number}"))
        if is_grouped:
            queue: raftcoord.Queue[bytes] = raftcoord.Queue(turn.name)
            queue.put(VALUE, group=0)
            stack.enter_context(queue.claim())
        with turn.timed():
            for _ in range(turn.count):
                variable.set(VALUE)
    assert variable.get() == VALUE


@on_loop
async def _write_in_batch(turn: Turn, size: int, is_grouped: bool = True) -> None:
    """Read a whole batch, then write and acknowledge job by job. Its open grouped claims fence each write."""
    variable: aio.Variable[bytes] = aio.Variable(turn.name)
    turn.count = turn.scaled(size)
    queue = await Jobs(groups=turn.count * is_grouped).fill(turn.name, turn.count)
    with turn.timed():
        async with await queue.claim_many(turn.count) as batch:
            for claim, value in [(claim, claim.value) for claim in batch]:
                await variable.set(value)
                await claim.ack()
    assert not await queue.unfinished()


@on_loop
async def _write_in_jobs(turn: Turn, is_grouped: bool, is_update: bool = False) -> None:
    """Write one variable in each job of `work`."""
    queue = await Jobs(groups=turn.count * is_grouped).fill(turn.name, turn.count)
    done = itertools.count()

    async def handle(claim: aio.Claim[Any]) -> None:
        variable: aio.Variable[int] = aio.Variable(f"{turn.name}/{next(done)}")
        await (variable.update(lambda total: total + 1, default=0) if is_update else variable.set(1))

    with turn.timed():
        await queue.work(handle, concurrency=50, timeout=0)
    assert (next(done), await queue.unfinished()) == (turn.count, 0)


@blocking
def _set_large_dict(turn: Turn, through_dask: bool) -> None:
    value = dict.fromkeys(map(str, range(turn.scaled(100_000))), 1)
    variable: Any = raftcoord.Variable(turn.name)
    if through_dask:
        from raftcoord.dask import Variable  # only this row needs Dask

        variable = Variable(turn.name, address=turn.cluster.address)
    variable.set({})  # opens the session
    with turn.timed():
        for _ in range(turn.count):
            variable.set(value)
    assert variable.get() == value
    variable.delete()


@on_loop
async def _update(
    turn: Turn, /, lines: int, is_typed: bool = False, has_unknown_fields: bool = False, **lifetime: Any
) -> None:
    unknown = {"note": "from a newer release"} if has_unknown_fields else {}
    line = {"product": "tea", "amount": 1, **unknown}
    untyped: aio.Variable[dict[str, Any]] = aio.Variable(turn.name)
    await untyped.set({"version": 0, "lines": [line] * lines, **unknown}, **lifetime)
    typed = aio.Variable(turn.name, type=Order)
    with turn.timed():
        for _ in range(turn.count):
            if is_typed:
                await typed.update(lambda order: replace(order, version=order.version + 1))
            else:
                await untyped.update(lambda order: order | {"version": order["version"] + 1})
    assert (await typed.get()).version == turn.count
    await typed.delete()


def _updates(lines: int) -> dict[str, Row]:
    row = partial(_update, lines=lines)
    return {
        "dict": row,
        "keeps a TTL": partial(row, ttl=600),
        "typed": partial(row, is_typed=True),
        "typed, keeps unknown fields": partial(row, is_typed=True, has_unknown_fields=True),
    }


@on_loop
async def _concurrently(turn: Turn, make_call: Callable[[str], Callable[[int], Awaitable[object]]]) -> None:
    call = make_call(turn.name)
    with turn.timed():
        for first in range(0, turn.count, BATCH):
            assert all(await asyncio.gather(*map(call, range(first, min(turn.count, first + BATCH)))))


def _counter(name: str) -> Callable[[int], Awaitable[object]]:
    counter: aio.Variable[int] = aio.Variable(name)
    return lambda _: counter.add()


def _rate_limit(name: str, periods: int = 1) -> Callable[[int], Awaitable[object]]:
    limits = [aio.RateLimit(name, 1_000_000, per=1 + period) for period in range(periods)]
    return lambda number: limits[number % periods].acquire()


def _rate_limit_per_user(name: str) -> Callable[[int], Awaitable[object]]:
    return lambda user: aio.RateLimit(f"{name}/{user}", 10).acquire()


@on_loop
async def _barrier(turn: Turn, parties: int, callers: int) -> None:
    """Pass a barrier in waves of `callers` concurrent calls. Those beyond `parties` wait for a later trip."""
    parties = min(parties, turn.count)
    turn.count -= turn.count % parties
    async with contextlib.AsyncExitStack() as stack:
        barriers = []
        for _ in range(min(callers, turn.count)):  # parties that share a session need no roll call
            client = await stack.enter_async_context(aio.Client(turn.cluster.address, set_as_default=False))
            barriers.append(aio.Barrier(parties, turn.name, client))
        with turn.timed():
            for first in range(0, turn.count, callers):
                places = await asyncio.gather(*(barrier.wait() for barrier in barriers[: turn.count - first]))
                assert set(places) == set(range(parties))


FAMILIES: Final = (
    Family(
        "concurrent write",
        3000,
        {
            "plain": _write,
            "under a lock": partial(_write, locks=1),
            "under two locks": partial(_write, locks=2),
            "under 100 locks": partial(_write, locks=100),
            "beside 100 holders": partial(_write, other_holders=100),
            "under a lock, beside 100 holders": partial(_write, locks=1, other_holders=100),
            "in a grouped job": partial(_write, is_grouped=True),
            "in a grouped job, beside 100 holders": partial(_write, is_grouped=True, other_holders=100),
        },
    ),
    Family(
        "blocking write",
        200,
        {
            "plain": _write_blocking,
            "under a lock": partial(_write_blocking, locks=1),
            "in a grouped job": partial(_write_blocking, is_grouped=True),
        },
    ),
    Family(
        "write in a batch",
        100,
        {
            "100 plain jobs": partial(_write_in_batch, size=100, is_grouped=False),
            "100 grouped jobs": partial(_write_in_batch, size=100),
            "1,000 grouped jobs": partial(_write_in_batch, size=1000),
        },
    ),
    *(
        Family(
            f"job with one {call}",
            1000,
            {
                "plain": partial(_write_in_jobs, is_grouped=False, is_update=call == "update"),
                "grouped": partial(_write_in_jobs, is_grouped=True, is_update=call == "update"),
            },
        )
        for call in ("set", "update")
    ),
    Family(
        "dict of 100,000 keys",
        10,
        {
            "set": partial(_set_large_dict, through_dask=False),
            "set through Dask": partial(_set_large_dict, through_dask=True),
        },
    ),
    Family("update of a small record", 150, _updates(lines=2)),
    Family("update of 1,000 records", 30, _updates(lines=1000)),
    Family(
        "permit",
        3000,
        {
            "Variable.add": partial(_concurrently, make_call=_counter),
            "rate limit": partial(_concurrently, make_call=_rate_limit),
            "rate limit, 8 periods": partial(_concurrently, make_call=partial(_rate_limit, periods=8)),
            "rate limit per user": partial(_concurrently, make_call=_rate_limit_per_user),
        },
    ),
    Family(
        "arrival",
        300,
        {
            "barrier of 10": partial(_barrier, parties=10, callers=10),
            "barrier of 100": partial(_barrier, parties=100, callers=100),
            "barrier of 10, 100 callers": partial(_barrier, parties=10, callers=100),
        },
    ),
)
