"""The queue benchmark's workloads, and raftcoord's clients for them.

Invariants:
  1. Every client has its own process, and one connection to the leader, without TLS.
  2. A worker acknowledges every job that it has recorded before it returns, so that a turn can be verified.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from threading import Barrier
from typing import Any, Final, Literal, NamedTuple

import uvloop

from benchmarks.systems.servers import START_TIMEOUT_S
from raftcoord import Claim, Client, Queue, aio

NAME: Final = "bench"  # of the queue, the lock, the counter and PgQueuer's entrypoint
PADDING: Final = b"x" * 248  # after an 8-byte job number
_WARMUP_STEPS: Final = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class Workload:
    """What each client process does.

    Attributes:
        forms: the ways in which raftcoord runs it. Each is a row of the table.
        at_once: how many jobs a worker runs concurrently, or fetches in one batch.
        job_s: how long a job sleeps.
        backlog_share: the part of `--jobs` that a turn starts with. Slow workloads need less.
    """

    title: str
    operation: Literal["put", "jobs", "batch", "lock", "add"]
    forms: tuple[str, ...] = ("",)
    processes: tuple[int, ...] = (1,)
    at_once: int = 1
    job_s: float = 0
    backlog_share: float = 0

    @property
    def warmup_steps(self) -> int:
        return max(_WARMUP_STEPS, 2 * self.at_once)


def job_value(number: int) -> bytes:
    return number.to_bytes(8) + PADDING


def job_number(value: bytes) -> int:
    return int.from_bytes(value[:8])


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

    def wait_for_all(self) -> None:
        self._barrier.wait(START_TIMEOUT_S)

    async def start(self) -> None:
        """Wait for all processes, without blocking the event loop."""
        await asyncio.to_thread(self.wait_for_all)

    def record(self, result: object) -> None:
        self.results.append(result)
        if len(self.results) == self._warmup_steps:
            self._started = time.perf_counter()
        elif len(self.results) > self._warmup_steps and not self.is_over:
            self.timed_steps += 1
            self.elapsed_s = time.perf_counter() - self._started
            self.is_over = self.elapsed_s >= self._seconds or self.timed_steps >= self._steps_max

    async def repeat(self, step: Callable[[], Awaitable[object]]) -> None:
        await self.start()
        while not self.is_over:
            self.record(await step())

    async def run_job(self, value: bytes) -> None:
        if self.workload.job_s:
            await asyncio.sleep(self.workload.job_s)
        self.record(job_number(value))


class Contender(NamedTuple):
    """One way to run the workloads.

    Attributes:
        client: what each client process runs. It may be a coroutine function.
        reset: sets the counter to 0, and replaces the queue's contents with this many numbered jobs.
        stored: returns the number of unfinished jobs, and the counter.
    """

    address: str
    client: Callable[[str, Meter], Any]
    reset: Callable[[int], None]
    stored: Callable[[], tuple[int, int]]
    can_run: Callable[[Workload], bool] = lambda _: True


async def asyncio_client(address: str, meter: Meter, *, use_work: bool = False) -> None:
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
            await meter.start()
            if workload.operation == "batch":
                await loop(workload.at_once)
            elif use_work:
                await queue.work(handle, concurrency=workload.at_once)
            else:
                await asyncio.gather(*(loop() for _ in range(workload.at_once)))


def blocking_client(address: str, meter: Meter, *, use_work: bool = False) -> None:
    def handle(claim: Claim[bytes]) -> None:
        meter.record(job_number(claim.value))
        if meter.is_over:
            queue.stop_claims()

    with Client(address):
        queue = Queue[bytes](NAME)
        meter.wait_for_all()
        if use_work:
            queue.work(handle)
        else:
            for claim in queue.claims(prefetch=meter.workload.at_once):
                with claim:
                    handle(claim)


def run_client(client: Callable[[str, Meter], Any], address: str, meter: Meter) -> Meter:
    """Run a blocking client, or an asyncio client on uvloop."""
    if asyncio.iscoroutine(running := client(address, meter)):
        uvloop.run(running)
    return meter
