"""`python -P timed_replica.py FILE ARGUMENT…`: a replica that appends its long event loop steps to FILE.

A timer fires every millisecond, and each line has the monotonic time and the loop's CPU time in ms since the
previous firing. That is an upper bound for the steps in between, which other processes do not affect.
"""

import asyncio
import sys
import time
from functools import partial
from typing import Final, TextIO
from unittest import mock

import uvloop

from raftcoord.server.__main__ import main

TICK_S: Final = 0.001
LONG_MS: Final = 2.0


def _timed_loop(file: TextIO) -> asyncio.AbstractEventLoop:
    loop = uvloop.Loop()

    def tick(previous_s: float) -> None:
        now_s = time.thread_time()
        if (step_ms := 1000 * (now_s - previous_s)) > LONG_MS:
            file.write(f"{time.monotonic()} {step_ms}\n")
        loop.call_later(TICK_S, tick, now_s)

    loop.call_soon(tick, time.thread_time())
    return loop


if __name__ == "__main__":
    with (
        open(sys.argv[1], "a", buffering=1, encoding="ascii") as steps,
        mock.patch.object(uvloop, "new_event_loop", partial(_timed_loop, steps)),
    ):
        sys.exit(main(sys.argv[2:]))
