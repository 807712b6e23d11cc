"""What one client process does in each workload: on raftcoord, with hand-written SQL, and with PgQueuer.

Invariants:
  1. Every client uses asyncio on uvloop, and one connection without TLS. Statements are prepared.
  2. A worker acknowledges every job that it has recorded before it returns, so that a turn can be verified.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from threading import Barrier
from typing import Any, Final, Literal

from benchmarks.postgresql import database
from benchmarks.systems.servers import START_TIMEOUT_S
from raftcoord import aio

NAME: Final = "bench"  # of the queue, the lock, the counter and PgQueuer's entrypoint
PADDING: Final = b"x" * 248  # after an 8-byte job number
_WARMUP_STEPS: Final = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """What each client process does.

    Attributes:
        at_once: how many jobs a worker runs concurrently, or fetches in one batch.
        job_s: how long a job sleeps.
        backlog_share: the part of `--jobs` that a turn starts with. Slow workloads need less.
    """

    title: str
    operation: Literal["put", "jobs", "batch", "lock", "add"]
    processes: tuple[int, ...] = (1,)
    at_once: int = 1
    job_s: float = 0
    backlog_share: float = 0

    @property
    def warmup_steps(self) -> int:
        return max(_WARMUP_STEPS, 2 * self.at_once)


def job_value(number: int) -> bytes:
    return number.to_bytes(8) + PADDING


class Meter:
    """Records the steps of one process, and times those between the warm-up and the end of the turn.

    Attributes:
        results: the result of every step, timed or not.
        timed_steps, elapsed_s: the sample.
    """

    def __init__(self, workload: Workload, barrier: Barrier, seconds: float, steps_max: float) -> None:
        self.workload = workload
        self.results: list[Any] = []
        self.timed_steps, self.elapsed_s, self.is_over = 0, 0.0, False
        self._barrier, self._seconds, self._steps_max = barrier, seconds, steps_max
        self._warmup_steps, self._started = workload.warmup_steps, math.inf

    async def wait_for_all(self) -> None:
        await asyncio.to_thread(self._barrier.wait, START_TIMEOUT_S)

    def record(self, result: object) -> None:
        self.results.append(result)
        if len(self.results) == self._warmup_steps:
            self._started = time.perf_counter()
        elif len(self.results) > self._warmup_steps and not self.is_over:
            self.timed_steps += 1
            self.elapsed_s = time.perf_counter() - self._started
            self.is_over = self.elapsed_s >= self._seconds or self.timed_steps >= self._steps_max

    async def repeat(self, step: Callable[[], Awaitable[object]]) -> None:
        await self.wait_for_all()
        while not self.is_over:
            self.record(await step())

    async def run_job(self, value: bytes) -> None:
        if self.workload.job_s:
            await asyncio.sleep(self.workload.job_s)
        self.record(int.from_bytes(value[:8]))


async def raftcoord_client(address: str, meter: Meter, *, use_work: bool = False) -> None:
    workload = meter.workload

    async def lock_and_unlock() -> None:
        await lock.acquire()
        await lock.release()

    async def handle(claim: aio.Claim[bytes]) -> None:
        await meter.run_job(claim.value)
        if meter.is_over:
            queue.stop_claims()

    async def loop(prefetch: int | None = None) -> None:
        async for claim in queue.claims(prefetch=prefetch):
            async with claim:
                await handle(claim)

    async with aio.Client(address):
        queue, lock, value = aio.Queue[bytes](NAME), aio.Lock(NAME), job_value(0)
        if workload.operation == "put":
            await meter.repeat(lambda: queue.put(value))
        elif workload.operation == "lock":
            await meter.repeat(lock_and_unlock)
        elif workload.operation == "add":
            await meter.repeat(aio.Variable[int](NAME).add)
        else:
            await meter.wait_for_all()
            if workload.operation == "batch":
                await loop(workload.at_once)
            elif use_work:
                await queue.work(handle, concurrency=workload.at_once)
            else:
                await asyncio.gather(*(loop() for _ in range(workload.at_once)))


async def _take_with_row_locks(connection: Any, meter: Meter) -> None:
    take = await connection.prepare(database.TAKE.format(meter.workload.at_once))
    await meter.wait_for_all()
    await connection.execute("BEGIN")
    while not meter.is_over:
        for (body,) in await take.fetch():
            await meter.run_job(body)
        await connection.execute("COMMIT AND CHAIN")


async def _take_with_leases(connection: Any, meter: Meter) -> None:
    """Run jobs concurrently. Like `work`, acknowledge the finished jobs in the request for the next ones."""
    lease = await connection.prepare(database.LEASE)
    done: list[int] = []
    running: dict[int, asyncio.Task[None]] = {}
    freed = asyncio.Event()

    async def run(job_id: int, body: bytes) -> None:
        await meter.run_job(body)
        done.append(job_id)
        del running[job_id]
        freed.set()

    await meter.wait_for_all()
    while True:
        finished, done = done, []
        freed.clear()
        free = 0 if meter.is_over else meter.workload.at_once - len(running)
        for job_id, body in await lease.fetch(finished, free):
            running[job_id] = asyncio.create_task(run(job_id, body))
        if not running and not done:
            return
        await freed.wait()


async def sql_client(address: str, meter: Meter) -> None:
    workload, value = meter.workload, job_value(0)

    async def lock_and_unlock() -> None:
        await lock.fetchval()
        if not await unlock.fetchval():
            raise RuntimeError("the advisory lock was not held")

    async with contextlib.AsyncExitStack() as stack:
        connection = await database.connect(address)
        stack.push_async_callback(connection.close)
        if workload.operation == "put":
            insert = await connection.prepare("INSERT INTO jobs (body) VALUES ($1)")
            await meter.repeat(lambda: insert.fetchval(value))
        elif workload.operation == "lock":
            lock = await connection.prepare("SELECT pg_advisory_lock(1)")
            unlock = await connection.prepare("SELECT pg_advisory_unlock(1)")
            await meter.repeat(lock_and_unlock)
        elif workload.operation == "add":
            add = await connection.prepare("UPDATE counter SET n = n + 1 WHERE id = 0 RETURNING n")
            await meter.repeat(add.fetchval)
        elif workload.operation == "jobs" and workload.at_once > 1:
            await _take_with_leases(connection, meter)
        else:
            await _take_with_row_locks(connection, meter)


async def pgqueuer_client(address: str, meter: Meter) -> None:
    import pgqueuer

    workload, value = meter.workload, job_value(0)

    async def handle(job: Any) -> None:
        await meter.run_job(job.payload)
        if meter.is_over:
            manager.shutdown.set()

    async with contextlib.AsyncExitStack() as stack:
        connection = await database.connect(address)
        stack.push_async_callback(connection.close)
        queries = database.pgqueuer_queries(connection)
        if workload.operation == "put":
            await meter.repeat(lambda: queries.enqueue(NAME, value))
            return
        manager = pgqueuer.QueueManager(queries)
        manager.entrypoint(NAME)(handle)
        await meter.wait_for_all()
        if workload.operation == "batch":
            await manager.run(batch_size=workload.at_once)
        else:  # the largest batch that it allows for this concurrency
            await manager.run(batch_size=workload.at_once // 2, max_concurrent_tasks=workload.at_once)
