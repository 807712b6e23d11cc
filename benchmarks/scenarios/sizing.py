"""Sizing benchmarks: a replica's memory per object, and the latency that a CPU-bound thread adds to calls.

Invariants:
  1. Memory is the growth of one replica's resident set, after a snapshot. It includes what the allocator
     keeps of freed log entries, as an operator would see it.
  2. Each kind of object gets a fresh replica.
"""

from __future__ import annotations

import statistics
import tempfile
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Final, TypeAlias

import uvloop

from benchmarks.harness.admin_actions import TIMEOUT_S
from benchmarks.harness.clusters import raftcoord_cluster
from benchmarks.harness.figures import Figure, Series, run_sections
from benchmarks.harness.host import resident_bytes
from benchmarks.scenarios.scale import SMALL, take_snapshot
from raftcoord import Client, LocalCluster, Variable, aio

QUOTA: Final = "counted by the quota"
CALLS: Final = 200

Write: TypeAlias = Callable[[aio.Client, aio.Pipeline, str], Awaitable[None]]

# How to create one object of each kind, given a unique 20-byte name.
KINDS: Final[dict[str, Write]] = {
    "variable": lambda client, writes, name: writes.set(aio.Variable(name, client=client), SMALL),
    "variable with a TTL": lambda client, writes, name: writes.set(
        aio.Variable(name, client=client), SMALL, ttl="1h"
    ),
    "queue item": lambda client, writes, _: writes.put(aio.Queue("jobs", client=client), SMALL),
    "delayed queue item with a deduplication key": lambda client, writes, name: writes.put(
        aio.Queue("jobs", client=client), SMALL, delay="1h", key=name, once_for="1h"
    ),
    "queue with one item": lambda client, writes, name: writes.put(aio.Queue(name, client=client), SMALL),
    "topic with one message": lambda client, writes, name: writes.publish(
        aio.Pub(name, client=client), SMALL
    ),
    "retained topic message": lambda client, writes, _: writes.publish(
        aio.Pub("events", client=client, retention_count=1_000_000, retention_bytes=2**30), SMALL
    ),
}


async def _create(address: str, write: Write, count: int) -> None:
    async with aio.Client(address, set_as_default=False) as client, client.pipeline(TIMEOUT_S) as writes:
        for number in range(count):
            await write(client, writes, f"object/{number:013}")


def _bytes_per_object(write: Write, count: int, folder: Path) -> tuple[float, float]:
    """Return the resident bytes per object, and the bytes that the quota counts."""
    with tempfile.TemporaryDirectory(dir=folder) as own, LocalCluster(1, own) as local:
        pid = local.pid(0)
        assert pid is not None

        def usage() -> tuple[int, int]:
            take_snapshot(local.address)
            return resident_bytes(pid), local.status(0, TIMEOUT_S)["store_bytes"]

        before = usage()
        uvloop.run(_create(local.address, write, count))
        after = usage()
    return (after[0] - before[0]) / count, (after[1] - before[1]) / count


def _objects(count: int, folder: Path) -> Iterator[Figure]:
    for name, write in KINDS.items():
        resident, counted = _bytes_per_object(write, count, folder)
        others = {QUOTA: Series(values=(counted,))}
        yield Figure(name=name, unit="B", section="objects", values=(resident,), others=others)


def _median_ms(call: Callable[[], object]) -> float:
    durations_s = []
    for _ in range(CALLS):
        began = time.perf_counter()
        call()
        durations_s.append(time.perf_counter() - began)
    return 1000 * statistics.median(durations_s)


def _spin(stop: threading.Event) -> None:
    while not stop.is_set():
        pass


def _gil(folder: Path) -> Iterator[Figure]:
    with raftcoord_cluster(folder) as cluster, Client(cluster.address) as client:
        variable, stop = Variable("counter", client=client), threading.Event()
        alone_ms = _median_ms(lambda: variable.set(SMALL))
        spinner = threading.Thread(target=_spin, args=(stop,))
        spinner.start()
        try:
            beside_ms = _median_ms(lambda: variable.set(SMALL))
        finally:
            stop.set()
            spinner.join()
    for name, value in ("alone", alone_ms), ("beside one CPU-bound thread", beside_ms):
        yield Figure(name=f"`Variable.set`, {name}", unit="ms", section="gil", values=(value,))


def measure(sections: set[str], *, count: int, folder: Path, say: Callable[[str], None]) -> Iterator[Figure]:
    """Run the scenarios that are in `sections`, with `count` objects of each kind."""
    return run_sections({"objects": _objects(count, folder), "gil": _gil(folder)}, sections, say)
