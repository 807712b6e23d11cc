"""Measures many schedules firing at once while another client reads.

`python -m benchmarks.scenarios.due_schedules` prints the time until all items are enqueued, and the longest
read in that period. The clients and three replicas share this machine.
"""

import argparse
import asyncio
import tempfile
import time
from pathlib import Path
from typing import Final

import uvloop

from benchmarks.harness import report
from benchmarks.harness.clusters import raftcoord_cluster
from benchmarks.harness.figures import Figure
from raftcoord import aio

AT_ONCE: Final = 500  # how many schedules are created concurrently
EVERY_S: Final = 60
LOOK_EVERY_S: Final = 0.01


async def _longest_read_s(client: aio.Client, end: asyncio.Event) -> float:
    variable, longest_s = aio.Variable("other", client), 0.0
    await variable.set(1)
    while not end.is_set():
        began = time.perf_counter()
        await variable.get()
        longest_s = max(longest_s, time.perf_counter() - began)
        await asyncio.sleep(0.001)
    return longest_s


async def _measure(address: str, count: int, rounds: int) -> list[Figure]:
    times_s, reads_ms = [], []
    async with aio.Client(address) as client, aio.Client(address, set_as_default=False) as other:
        places, queue = asyncio.Semaphore(AT_ONCE), aio.Queue("due", client=client)

        async def start(number: int) -> None:
            async with places:
                await aio.Schedule(f"s/{number}", queue, every=EVERY_S, client=client).start()

        await asyncio.gather(*map(start, range(count)))
        for _ in range(rounds):
            due_s = (time.time() // EVERY_S + 1) * EVERY_S
            if due_s - time.time() < 5:  # let the log settle first
                due_s += EVERY_S
            await asyncio.sleep(due_s - time.time() - 1)
            while await queue.get(batch=True):
                pass
            end = asyncio.Event()
            reading = asyncio.create_task(_longest_read_s(other, end))
            await asyncio.sleep(due_s - time.time())
            size = 0
            while size < count and time.time() < due_s + EVERY_S / 2:
                await asyncio.sleep(LOOK_EVERY_S)
                size = await queue.qsize()
            took_s = time.time() - due_s
            end.set()
            times_s.append(took_s)
            reads_ms.append(await reading * 1000)
            print(f"{size:,} items after {took_s:.2f} s, longest read {reads_ms[-1]:.0f} ms", flush=True)
            if size < count:
                raise AssertionError(f"{count - size:,} items are missing")
    name = f"time to enqueue the items of {count:,} schedules that fire at once"
    return [
        Figure(name=name, unit="s", section="schedules", values=tuple(times_s)),
        Figure(name="longest concurrent read", unit="ms", section="schedules", values=tuple(reads_ms)),
    ]


def main() -> None:
    """Run the benchmark and save the results."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--schedules", type=int, default=10_000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder, raftcoord_cluster(Path(folder)) as cluster:
        figures = uvloop.run(_measure(cluster.address, options.schedules, options.rounds))
    report.save_and_announce(figures, "schedules")


if __name__ == "__main__":
    main()
