"""The application of `worker_command.py`. It prints how long its JOBS jobs took.

Run as a module, with a handler's name and the concurrency, it calls `work` directly.
"""

import asyncio
import itertools
import os
import signal
import sys
import time
from typing import Final

from raftcoord import Queue, aio

_JOBS: Final = int(os.environ.get("JOBS", "0"))
_numbers: Final = itertools.count(1)
_started_at: Final[list[float]] = []


def handle(claim: object) -> None:
    if (number := next(_numbers)) == 1:
        _started_at.append(time.perf_counter())
    elif number == _JOBS:
        print(time.perf_counter() - _started_at[0], flush=True)


async def handle_async(claim: object) -> None:
    handle(claim)


async def _work_async(concurrency: int) -> None:
    queue: aio.Queue[bytes] = aio.Queue("jobs")
    signal.signal(signal.SIGTERM, lambda *_: queue.stop_claims())
    await queue.work(handle_async, concurrency=concurrency)
    await queue.client.close()


def _work(concurrency: int) -> None:
    queue: Queue[bytes] = Queue("jobs")
    signal.signal(signal.SIGTERM, lambda *_: queue.stop_claims())
    queue.work(handle, concurrency=concurrency)


if __name__ == "__main__":
    if sys.argv[1] == "handle":
        _work(int(sys.argv[2]))
    else:
        asyncio.run(_work_async(int(sys.argv[2])))
