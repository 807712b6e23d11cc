"""Measures the leader's longest event loop step during bulk work and worst-case requests.

A replica serves no other request during a step, so the longest step is the latency that such work can add to
a call. Steps are measured in CPU time, which other processes do not affect.

`python -m benchmarks.scenarios.longest_step variable store` measures only the requests for those kinds of
object. Measuring all requests takes minutes; `python -m benchmarks.scenarios.longest_step work` skips them.
With `windows` as the first argument, it measures only full client windows of requests (`windows.py`).
With `backlog`, it measures only pipelined puts and the deletion of a long queue.
With `crowds`, it measures only the commands that unblock many waiters (`crowds.py`).

Invariants:
  1. The log is not empty when the work starts, because log compaction is part of every snapshot.
"""

import asyncio
import gc
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final
from unittest import mock

from benchmarks.harness import report
from benchmarks.harness.admin_actions import TIMEOUT_S, Operator
from benchmarks.harness.figures import Figure
from benchmarks.scenarios import windows
from benchmarks.scenarios.big_state import VARIABLES
from benchmarks.scenarios.crowds import Crowd, crowds
from benchmarks.scenarios.requests import worst
from raftcoord import aio
from raftcoord.backup.restore import bootstrap_from_state
from raftcoord.local.ports import reserve
from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.queue.operations import (
    GROUP_QUEUES_MAX,
    ClaimMany,
    Close,
    ConfigureTimed,
    Get,
    Put,
    PutTimed,
)
from raftcoord.objects.queue.options import TimedOptions
from raftcoord.objects.queue.replica.multi_queue import PLACES_MAX, slot_cost
from raftcoord.objects.store.operations import PARTS_MAX, CommitInOrder
from raftcoord.objects.variable.operations import Set
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import ExpireSessions, OpenSession
from raftcoord.protocol.values import pack_name, pack_value
from raftcoord.protocol.versions import THIS_RELEASE
from raftcoord.runtime.clock import wall_clock_ms
from raftcoord.server.__main__ import GC_THRESHOLDS
from raftcoord.server.config.settings import ServerConfig
from raftcoord.server.replica import ReplicaServer

WRITES: Final = 50_000
WRITES_IN_FLIGHT: Final = 500
NAMES: Final = 1_000_000  # the number of names to list
HELD: Final = 40_000  # objects held by one session (a quarter of each kind), or its pending waits
LONG_QUEUE: Final = 1_000_000  # items
BATCH: Final = 1000
VALUE: Final = b"x" * 100
DAY_MS: Final = 86_400_000
SHOWN: Final = 12


@contextmanager
def steps_ms() -> Iterator[list[float]]:
    """Record the CPU time of every event loop step inside the block."""
    run, steps = asyncio.Handle._run, list[float]()

    def measured(handle: asyncio.Handle) -> None:
        began = time.thread_time()
        run(handle)
        steps.append(1000 * (time.thread_time() - began))

    with mock.patch.object(asyncio.Handle, "_run", measured):
        yield steps


def _filled(count: int, operation: Callable[[int], Operation[Any]]) -> tuple[Machine, int]:
    """Return a state machine after `count` operations, and the id of the session that sent them."""
    machine = Machine(KINDS)
    begin = [RaiseVersion(THIS_RELEASE.max_version, THIS_RELEASE.name), OpenSession(bytes(16), 1000, "fill")]
    session = machine.apply(0, [Command(0, 0, 0, one) for one in begin]).results[-1][1]
    for first in range(0, count, BATCH):
        numbers = range(first, min(first + BATCH, count))
        machine.apply(0, [Command(session, number + 1, number, operation(number)) for number in numbers])
    return machine, session


def _fill(data_dir: Path, variables: int) -> None:
    """Create a data directory that holds the given number of variables."""
    value = pack_value(VALUE)
    machine, _ = _filled(variables, lambda number: Set(pack_name(f"variable-{number}"), value))
    bootstrap_from_state(machine, (5, 1), str(data_dir), "r1", wall_clock_ms())


def _batches_ms(machine: Machine, now_ms: int, *first: Command[Any]) -> list[float]:
    """Apply batches until nothing is due, and return their durations in ms, longest first."""
    steps, commands = [], list(first)
    while commands or machine.next_deadline_ms() in range(now_ms + 1):
        began = time.thread_time()
        machine.apply(now_ms, commands)
        steps.append(1000 * (time.thread_time() - began))
        commands = []
    return sorted(steps, reverse=True)


def _end_waits() -> list[float]:
    machine, session = _filled(HELD, lambda number: Get(pack_name(f"queue-{number}"), 1))
    return _batches_ms(machine, 0, Command(0, 0, 0, ExpireSessions([session])))


def _serve_groups() -> list[float]:
    """Time one put that serves the maximum number of multi-queue claims, which share only that queue."""

    def wait(number: int) -> ClaimMany:
        return ClaimMany([b"q", *(b"%d.%d" % (number, one) for one in range(GROUP_QUEUES_MAX - 1))], 1, [])

    count = PLACES_MAX // slot_cost(wait(0))
    machine, session = _filled(count, wait)
    return _batches_ms(machine, 0, Command(session, count + 1, 0, Put(b"q", [VALUE] * count)))


def _serve_crowd(crowd: Crowd) -> list[float]:
    count = len(crowd.before)
    machine, session = _filled(count, crowd.before.__getitem__)
    waiter_count = machine.waiter_count
    gc.collect()
    steps = _batches_ms(machine, 1, Command(session, count + 1, count, crowd.command))
    if machine.waiter_count or not waiter_count:
        raise RuntimeError(f"{crowd.what}: {machine.waiter_count} of {waiter_count} waiters were not served")
    return steps


def _expire_items() -> list[float]:
    machine, _ = _filled(HELD // BATCH, lambda number: PutTimed(b"q", [VALUE] * BATCH, ttl_ms=1))
    return _batches_ms(machine, 1)


def _keyed_put(number: int) -> PutTimed:
    key = b"%d" % number
    return PutTimed(b"q", [key + VALUE], key=key, once_for_ms=DAY_MS, ttl_ms=DAY_MS, wait=False)


def _pipeline_puts() -> list[float]:
    """Time the requests of a pipeline whose puts cannot be merged, because each has its own key."""
    machine, session = _filled(0, _keyed_put)
    steps = []
    for sequence, first in enumerate(range(0, HELD, PARTS_MAX), 1):
        commit = CommitInOrder([], list(map(_keyed_put, range(first, first + PARTS_MAX))))
        steps += _batches_ms(machine, 0, Command(session, sequence, sequence - 1, commit))
    return sorted(steps, reverse=True)


def _delete_queue(operation: Close | ConfigureTimed) -> list[float]:
    """Time the deletion of a long queue whose items are in every index, and the steps that free it."""
    machine, session = _filled(LONG_QUEUE, _keyed_put)
    gc.collect()
    steps = _batches_ms(machine, 0, Command(session, LONG_QUEUE + 1, LONG_QUEUE, operation))
    steps += _batches_ms(machine, 1)
    if machine.counts()["queues"]:
        raise RuntimeError(f"{operation.label} did not delete the queue")
    while machine.kind("queues").context.garbage.part_lists:
        began = time.thread_time()
        machine.free_garbage()
        steps.append(1000 * (time.thread_time() - began))
    return sorted(steps, reverse=True)


def _queue_figures() -> Iterator[Figure]:
    yield _longest("pipelined puts with their own keys", _pipeline_puts())
    yield _longest("`rm` or `delete()` of a queue with a million items", _delete_queue(Close(b"q")))
    expiring = ConfigureTimed(b"q", TimedOptions(unused_ttl_ms=1))
    yield _longest("`unused_ttl` of a queue with a million items", _delete_queue(expiring))


async def _write(client: aio.Client, numbers: Iterator[int]) -> None:
    for number in numbers:
        await aio.Variable(f"variable-{number}", client=client).set(VALUE)


async def _hold(client: aio.Client, numbers: Iterator[int]) -> None:
    permits, jobs = aio.Semaphore(HELD, "permits", client=client), aio.Queue("jobs", client=client)
    for number in numbers:
        await aio.Lock(f"lock-{number}", client=client).acquire()
        await permits.acquire()
        await aio.Variable(f"alive-{number}", client=client).set(VALUE, ephemeral=True)
        await jobs.put(VALUE)
        await jobs.claim()


async def _hold_and_crash(address: str) -> int:
    """Return the session id of a client that acquires many objects and is never closed."""
    client = aio.Client(address, session_ttl=TIMEOUT_S)
    numbers = iter(range(HELD // 4))
    await asyncio.gather(*(_hold(client, numbers) for _ in range(WRITES_IN_FLIGHT)))
    return client.session_id or 0


async def _measure(folder: Path, work: Callable[[Operator], None]) -> list[float]:
    """Return the durations of the leader's steps during `work` in ms, longest first."""
    ports = reserve([0, 0])
    listen, peer = (port.address for port in ports)
    config = ServerConfig(
        name="r1",
        data_dir=str(folder / "data"),
        listen=listen,
        peer_listen=peer,
        ops_listen="",
        bootstrap="auto",
    )
    server = ReplicaServer(config)
    await server.start()
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    try:
        async with aio.Client(listen) as client:
            numbers = iter(range(WRITES))
            await asyncio.gather(*(_write(client, numbers) for _ in range(WRITES_IN_FLIGHT)))
            with Operator(listen, {"peers": {"r1": peer}, "ops_listen": ""}, folder) as operator:
                if work is Operator.end_session:
                    operator.crashed = await asyncio.to_thread(asyncio.run, _hold_and_crash(listen))
                with steps_ms() as steps:
                    await asyncio.to_thread(work, operator)
                await asyncio.to_thread(operator.tidy_up)
    finally:
        await server.stop()
    return sorted(steps, reverse=True)


WORK: Final = (
    ("backup of 200,000 variables", Operator.backup, VARIABLES),
    ("adding a replica, 200,000 variables", Operator.join, VARIABLES),
    ("listing a million names", Operator.list_names, NAMES),
    ("ending a session that holds 40,000 objects", Operator.end_session, BATCH),
)


def _longest(what: str, steps: list[float]) -> Figure:
    longest = ", ".join(f"{step:.1f}" for step in steps[:5])
    print(f"{what}: {len(steps):,} steps; the longest took {longest} ms of CPU time")
    return Figure(name=what, unit="ms", section="steps", values=(steps[0],))


def _longest_requests(kinds: list[str]) -> Iterator[Figure]:
    print(f"the {SHOWN} slowest requests, each at its maximum size:")
    for row in worst(kinds)[:SHOWN]:
        print(f"{row.ms:8.1f} ms  {row.operation:26} {row.circumstances}")
        name = f"`{row.operation}`: {row.circumstances}".removesuffix(": ")
        yield Figure(name=name, unit="ms", section="requests", values=(row.ms,))


def _longest_windows(kinds: list[str]) -> Iterator[Figure]:
    rows = sorted(windows.rows(kinds))
    print(f"the longest turns in {len(rows)} scenarios with full client windows:")
    for row in sorted({row.operation: row for row in rows}.values(), reverse=True)[:SHOWN]:
        print(f"{row.ms:8.1f} ms  {row.operation:26} {row.circumstances}")
        yield Figure(
            name=f"`{row.operation}`: {row.circumstances}", unit="ms", section="windows", values=(row.ms,)
        )


def main() -> None:
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    kinds = sys.argv[1:]
    if kinds[:1] == ["windows"]:
        figures = list(_longest_windows(kinds[1:]))
        if not kinds[1:]:
            report.save_and_announce(figures, "windows")
        return
    has_requests = kinds not in (["work"], ["crowds"], ["backlog"])
    figures = [*_longest_requests(kinds), *_longest_windows(kinds)] if has_requests else []
    has_work = kinds in ([], ["work"])
    if has_work or "queue" in kinds:
        figures.append(_longest("one put that serves all claims waiting on 256 queues", _serve_groups()))
        figures.append(_longest("expiry of 40,000 items at once", _expire_items()))
    if has_work or kinds == ["backlog"]:
        figures += _queue_figures()
    if has_work or kinds == ["crowds"]:
        figures += [_longest(crowd.what, _serve_crowd(crowd)) for crowd in crowds()]
    if not has_work:
        return
    figures.append(_longest("ending a session with 40,000 pending waits", _end_waits()))
    for what, work, variables in WORK:
        with tempfile.TemporaryDirectory() as folder:
            _fill(Path(folder, "data"), variables)
            figures.append(_longest(what, asyncio.run(_measure(Path(folder), work))))
    report.save_and_announce(figures, "steps")


if __name__ == "__main__":
    main()
