"""Failover beside etcd and NATS, for a leader that is shut down (SIGTERM), killed or frozen (SIGSTOP).

A frozen process closes no connection, so it stands in for a lost machine. Each fault gets a new cluster, and
the systems alternate. A writer writes continuously. A consumer is already blocked when the fault occurs, and
a producer sends it an item immediately afterward.

Invariants:
  1. raftcoord has one group of these clients for each session TTL, and all groups see the same fault. The
     slowest group counts.
  2. etcd gets its best case. Its writers try the next member after 100 ms. It has no blocking dequeue, so its
     consumer is a watch on a follower, which never has to reconnect.
  3. So does NATS. Its clients are connected to a follower, and retry after 100 ms. Its consumer pulls from a
     work queue.
  4. A client that does not recover within the timeout counts as infinitely slow.
  5. The benchmark fails if raftcoord has lost the last acknowledged write.
"""

import asyncio
import contextlib
import itertools
import math
import os
import signal
import time
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

import uvloop

from benchmarks.harness.figures import OWN, Figure, Series
from benchmarks.harness.writer import SETTLE_S, Writer, longest_pause_s
from benchmarks.systems import nats_server
from benchmarks.systems.etcd import ATTEMPT_S, EtcdDriver
from benchmarks.systems.system import Step, System
from benchmarks.systems.zones import Zones
from raftcoord import aio

SECTION: Final = "failover"
FAULTS: Final = {"shut down": signal.SIGTERM, "killed": signal.SIGKILL, "frozen": signal.SIGSTOP}
ROLES: Final = ("writer's pause", "blocked consumer's wait")
VALUE: Final = b"x" * 256
NATS_RETRY_S: Final = 0.002  # without a leader, a request can fail at once


class _Clients(NamedTuple):
    write: Step
    produce: Step
    consume: Step
    check: Step | None = None


async def _raftcoord_clients(stack: contextlib.AsyncExitStack, address: str, ttl: str) -> _Clients:
    client, producer, consumer = [
        await stack.enter_async_context(aio.Client(address, session_ttl=ttl, set_as_default=False))
        for _ in range(3)
    ]
    writer = Writer(aio.Variable(f"written-{ttl}", client=client))
    return _Clients(
        write=writer.write,
        check=writer.check,
        produce=partial(aio.Queue(f"items-{ttl}", client=producer).put, VALUE),
        consume=aio.Queue(f"items-{ttl}", client=consumer).get,
    )


async def _etcd_clients(stack: contextlib.AsyncExitStack, address: str) -> _Clients:
    from benchmarks.systems.etcd_wire import EtcdConnection

    writer, producer = EtcdDriver(address), EtcdDriver(address)
    follower = EtcdConnection(address.rpartition(",")[2])
    for client in writer, producer, follower:
        stack.push_async_callback(client.close)
        await client.connect()

    async def consume() -> None:
        await anext(follower.watch(b"items"))

    write = await writer.prepare("failover", "written", VALUE)
    return _Clients(write, await producer.prepare("failover", "items", VALUE), consume)


async def _nats_clients(stack: contextlib.AsyncExitStack, address: str) -> _Clients:
    from nats.errors import Error

    follower = address.rpartition(",")[2]
    writer, producer, consumer = [
        (await stack.enter_async_context(await nats_server.connect(follower))).jetstream(timeout=ATTEMPT_S)
        for _ in range(3)
    ]

    async def retry(step: Step) -> Any:
        while True:
            with contextlib.suppress(Error, TimeoutError):
                return await step()
            await asyncio.sleep(NATS_RETRY_S)

    bucket = await retry(partial(writer.key_value, nats_server.BUCKET))
    items = await consumer.pull_subscribe_bind(nats_server.CONSUMER, nats_server.QUEUE)
    return _Clients(
        write=partial(retry, partial(bucket.put, "written", VALUE)),
        produce=partial(retry, partial(producer.publish, nats_server.QUEUE, VALUE)),
        consume=partial(retry, partial(items.fetch, timeout=ATTEMPT_S)),
    )


_OTHERS: Final = {"etcd": _etcd_clients, "nats": _nats_clients}


async def _write_through(write: Step, fault: asyncio.Future[float]) -> float:
    """Return the longest pause until a write that began well after the fault is acknowledged."""
    answered_at = [time.perf_counter()]
    while not fault.done() or len(answered_at) < 2 or answered_at[-2] < fault.result() + SETTLE_S:
        await write()
        answered_at.append(time.perf_counter())
    return longest_pause_s(answered_at, fault.result())


async def _consume_through(clients: _Clients, fault: asyncio.Future[float]) -> float:
    """Return the time from the fault until the consumer has the item."""

    async def produce() -> None:
        await fault
        await clients.produce()

    async with asyncio.TaskGroup() as group:
        group.create_task(produce())
        await clients.consume()
        return time.perf_counter() - fault.result()


async def _one_fault(
    name: str, cluster: Zones, signum: int, ttls: Sequence[str], timeout_s: float
) -> list[float]:
    """Return the times in ms, for each role."""
    fault = asyncio.Future[float]()
    async with contextlib.AsyncExitStack() as stack:
        if name == OWN:
            groups = [await _raftcoord_clients(stack, cluster.address, ttl) for ttl in ttls]
        else:
            groups = [await _OTHERS[name](stack, cluster.address)]
        tasks = [
            asyncio.create_task(role)
            for clients in groups
            for role in (_write_through(clients.write, fault), _consume_through(clients, fault))
        ]
        await asyncio.sleep(SETTLE_S)
        leader = await asyncio.to_thread(cluster.leader_pid)
        fault.set_result(time.perf_counter())
        os.kill(leader, signum)
        done, late = await asyncio.wait(tasks, timeout=timeout_s)
        for task in late:
            task.cancel()
        await asyncio.wait(tasks)
        if signum == signal.SIGSTOP:
            os.kill(leader, signal.SIGKILL)  # so that closing a client does not wait for a frozen process
        for clients in groups:
            if clients.check and not late:
                await clients.check()
    times_ms = [1000 * task.result() if task in done else math.inf for task in tasks]
    return [max(times_ms[role :: len(ROLES)]) for role in range(len(ROLES))]


def measure(
    systems: Iterable[System],
    *,
    rounds: int,
    ttls: Sequence[str],
    timeout_s: float,
    folder: Path,
    say: Callable[[str], None],
) -> list[Figure]:
    """Run each fault `rounds` times on raftcoord, and on etcd and NATS if they are in `systems`."""
    found: dict[str, dict[str, list[float]]] = {}
    compared = [system for system in systems if system.name in (OWN, *_OTHERS)]
    for number, fault, system in itertools.product(range(rounds), FAULTS, compared):
        with system.start(folder) as cluster:
            assert isinstance(cluster, Zones)
            times_ms = uvloop.run(_one_fault(system.name, cluster, FAULTS[fault], ttls, timeout_s))
        shown = " ".join(f"{each:.0f}" for each in times_ms)
        say(f"round {number + 1}/{rounds} {system.name}, leader {fault}: {shown} ms")
        for role, time_ms in zip(ROLES, times_ms, strict=True):
            found.setdefault(f"leader {fault}: {role}", {}).setdefault(system.name, []).append(time_ms)
    return [
        Figure(
            name=name,
            unit="ms",
            section=SECTION,
            values=tuple(series[OWN]),
            others={other: Series(values=tuple(series[other])) for other in series if other != OWN},
        )
        for name, series in found.items()
    ]
