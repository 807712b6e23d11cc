"""Counts the round trips of each call: from the client to the leader, and from the leader to followers.

Each call is timed twice on real replicas: once with a delay on the client's link, and once with a delay
between the replicas. The latency divided by the delay is the count. The delay is long enough that all other
costs are a fraction of it, even on a busy machine.

Invariants:
  1. A "first" call is the first from a newly connected client. Another client has prepared the objects.
  2. "Later" calls run back to back, so they include anything that the previous call left in flight.
  3. There is no contention: locks are free, and queues are not empty.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeAlias

import uvloop

from benchmarks.harness.figures import Figure
from benchmarks.systems.raftcoord_replicas import MEMBERS
from benchmarks.systems.servers import Servers
from benchmarks.systems.zones import addresses, in_zones, run_relay
from raftcoord import aio

SECTION: Final = "trips"
WAY_MS: Final = 50
EARLY: Final = 0.1  # the fraction by which the delay may fall short; other errors only add time
CLIENTS: Final = 2  # each makes a first call, and the fastest counts, because noise only adds time
LATER: Final = 2
TO_LEADER: Final = "client to leader"
TO_FOLLOWERS: Final = "leader to followers"
WAYS: Final = (TO_LEADER, TO_FOLLOWERS)
MOMENTS: Final = ("first", "later")
CONNECT: Final = "`Client.connect`, after the TCP and TLS handshakes"

Call: TypeAlias = Callable[[], Awaitable[object]]


@dataclass(frozen=True, slots=True)
class _Objects:
    """The objects that one client uses, under a common name prefix."""

    client: aio.Client
    name: str

    def of(self, kind: Callable[..., Any], *more: Any) -> Any:
        return kind(f"{self.name}/{kind.__name__}", *more, client=self.client)

    async def prepare(self) -> None:
        await self.of(aio.Variable).set(0)
        await self.of(aio.Queue).put_many(range(2 * (1 + LATER)))


def _variable(objects: _Objects) -> Iterator[dict[str, Call]]:
    variable = objects.of(aio.Variable)
    yield {"`Variable.get`": variable.get}
    yield {"`Variable.set`": lambda: variable.set(1)}
    yield {"`Variable.add`": variable.add}
    yield {"`Variable.update`": lambda: variable.update(lambda number: number + 1)}


def _queue(objects: _Objects) -> Iterator[dict[str, Call]]:
    queue, claims = objects.of(aio.Queue), []

    async def claim() -> None:
        claims.append(await queue.claim())

    async def work(loop: AsyncIterator[Any]) -> None:
        async with await anext(loop):
            pass

    yield {"`Queue.put`": lambda: queue.put(1)}
    yield {"`Queue.get`": queue.get}
    yield {"`Queue.claim`": claim, "`Claim.ack`": lambda: claims.pop().ack()}
    yield {"`Queue.claims`, per item": partial(work, queue.claims())}
    yield {"`Queue.claims(ack_with_next=True)`, per item": partial(work, queue.claims(ack_with_next=True))}


def _others(objects: _Objects) -> Iterator[dict[str, Call]]:
    lock = objects.of(aio.Lock)
    event = objects.of(aio.Event)
    pub = objects.of(aio.Pub)
    semaphore = aio.Semaphore(2, f"{objects.name}/Semaphore", client=objects.client)
    yield {"`Lock.acquire`": lock.acquire, "`Lock.release`": lock.release}
    yield {"`Semaphore.acquire`": semaphore.acquire, "`Semaphore.release`": semaphore.release}
    yield {"`Event.set`": event.set, "`Event.wait`, already set": event.wait, "`Event.clear`": event.clear}
    yield {"`RateLimit.acquire`": objects.of(aio.RateLimit, 1000).acquire}
    yield {"`Pub.put`": lambda: pub.put(1)}


def _transactions(objects: _Objects) -> Iterator[dict[str, Call]]:
    variable, queue = objects.of(aio.Variable), objects.of(aio.Queue)

    def change(transaction: aio.Transaction) -> None:
        transaction.set(variable, 1)
        transaction.put(queue, 1)

    async def read_and_change(transaction: aio.Transaction) -> None:
        await transaction.get(variable)
        change(transaction)

    yield {"`Client.transact` with two writes": lambda: objects.client.transact(change)}
    yield {"`Client.transact` with one read and two writes": lambda: objects.client.transact(read_and_change)}


def _groups(objects: _Objects) -> list[dict[str, Call]]:
    """Return the calls in groups. The calls in a group run in sequence, repeatedly."""
    return [group for kind in (_variable, _queue, _others, _transactions) for group in kind(objects)]


async def _least_ms(address: str) -> dict[tuple[str, str], float]:
    """Return the minimum latency of each call, keyed by its name and "first" or "later"."""
    least: dict[tuple[str, str], float] = {}

    async def measure(name: str, moment: str, call: Call) -> None:
        began = time.perf_counter()
        await call()
        took_ms = 1000 * (time.perf_counter() - began)
        least[name, moment] = min(took_ms, least.get((name, moment), took_ms))

    async with aio.Client(address, set_as_default=False) as other:
        for group in range(len(_groups(_Objects(other, "")))):
            for number in range(CLIENTS):
                name = f"{group}-{number}"
                await _Objects(other, name).prepare()
                client = aio.Client(address, set_as_default=False)
                async with contextlib.AsyncExitStack() as stack:
                    stack.push_async_callback(client.close)
                    await measure(CONNECT, MOMENTS[0], client.connect)
                    calls = _groups(_Objects(client, name))[group]
                    for moment in (MOMENTS[0], *[MOMENTS[1]] * LATER):
                        for title, call in calls.items():
                            await measure(title, moment, call)
    return least


def measure(sections: set[str], *, folder: Path, say: Callable[[str], None]) -> list[Figure]:
    """Run `trips` if it is in `sections`, and return its figures."""
    if SECTION not in sections:
        return []
    with in_zones("raftcoord", MEMBERS, folder) as cluster, Servers("distance", folder) as relay:
        (far,) = addresses(1)
        run_relay(relay, WAY_MS, {far: cluster.address.partition(",")[0]})
        times = {TO_LEADER: uvloop.run(_least_ms(far))}
    with in_zones("raftcoord", MEMBERS, folder, WAY_MS) as cluster:
        times[TO_FOLLOWERS] = uvloop.run(_least_ms(cluster.address.partition(",")[0]))
    figures = []
    for way, least in times.items():
        counts = {call: int(ms / WAY_MS + EARLY) for call, ms in least.items()}
        rest = max(ms / WAY_MS - counts[call] for call, ms in least.items())
        say(f"trips, {way}: overhead of up to {rest:.1f} round trips (counts may be too high if near 1)")
        figures += [
            Figure(name=f"{name}: {moment}: {way}", unit="", section=SECTION, values=(count,))
            for (name, moment), count in counts.items()
        ]
    return figures
