"""An event loop whose time jumps: when nothing is left to do, its clock moves on to the next timer.

Sockets, files and threads are real; only waiting is not. Timeouts of minutes therefore pass at once, and
nothing depends on how fast the machine is, or on whether it stands still for a moment.
"""

from __future__ import annotations

import asyncio
import math
import random
import selectors
import socket
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor
from contextlib import AsyncExitStack
from typing import Any, TypeVar, TypeVarTuple, Unpack
from unittest import mock

from raftcoord.runtime import SystemRng

_T = TypeVar("_T")
_Ts = TypeVarTuple("_Ts")
_THREAD_POLL_S = 0.05
_TURN_S = 0.00002  # what a turn of the loop takes of its time
_FOREVER_S = 60.0
_STEPS_PER_S = 1 << 20  # a power of two, so that times add up and compare exactly


class _JumpingSelector(selectors.DefaultSelector):
    """Keeps the loop's time: a turn takes always the same, and an idle wait jumps to its end.

    While a thread works for the loop, waiting is real: disk work must not look as if it took seconds.
    """

    now_s = 1000.0
    threads_at_work = 0

    def __init__(self) -> None:
        super().__init__()
        self._echo = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)  # connected with itself
        self._echo.bind(("127.0.0.1", 0))
        self._echo.connect(self._echo.getsockname())
        self._echo.settimeout(_FOREVER_S)

    def close(self) -> None:
        super().close()
        self._echo.close()

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if self.threads_at_work:
            asked = really = _THREAD_POLL_S if timeout is None else min(timeout, _THREAD_POLL_S)
        elif timeout is None:
            asked = really = _FOREVER_S
        else:
            asked, really = timeout, 0
        ready = super().select(really)
        if not ready and asked > really:
            # A busy system may deliver late what was sent on the loopback interface, but in order.
            self._echo.send(b".")
            self._echo.recv(1)
            ready = super().select(0)
        assert ready or really < _FOREVER_S, "the test waits for what never happens"
        passed = _TURN_S if ready else max(asked, _TURN_S)
        self.now_s = math.ceil((self.now_s + passed) * _STEPS_PER_S) / _STEPS_PER_S
        return list(ready)


class JumpingLoop(asyncio.SelectorEventLoop):
    """An event loop whose time jumps to the next timer when nothing else happens.

    Work takes none of it, and neither does a machine that stands still for a moment: a test may compare times
    exactly.
    """

    def __init__(self) -> None:
        self._jumping = _JumpingSelector()
        super().__init__(self._jumping)
        self.ending = AsyncExitStack()  # what a test leaves open is closed on the loop on which it was opened
        self.failures: list[dict[str, Any]] = []
        self.set_exception_handler(lambda loop, context: self.failures.append(context))

    def time(self) -> float:
        return self._jumping.now_s

    def run_in_executor(
        self, executor: Executor | None, func: Callable[[Unpack[_Ts]], _T], *args: *_Ts
    ) -> asyncio.Future[_T]:
        future = super().run_in_executor(executor, func, *args)
        self._jumping.threads_at_work += 1
        future.add_done_callback(self._thread_done)
        return future

    def _thread_done(self, future: asyncio.Future[Any]) -> None:
        self._jumping.threads_at_work -= 1

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        # From Python 3.12 on, this has a timeout, which would pass at once.
        self._jumping.threads_at_work += 1
        try:
            await super().shutdown_default_executor()
        finally:
            self._jumping.threads_at_work -= 1

    def stall(self, seconds: float) -> None:
        """Let time pass as if the whole process had been stopped."""
        self._jumping.now_s += seconds


class LoopClock:
    """The time of the running loop, and that for which the machine was suspended."""

    suspended_s = 0.0

    def now(self) -> float:
        return asyncio.get_running_loop().time() + self.suspended_s


def run(work: Coroutine[Any, Any, _T]) -> _T:
    """Run a test on a `JumpingLoop`; whatever went wrong inside the loop fails it.

    Pauses of random length are the same in every run.
    """

    async def with_cleanup() -> _T:
        async with loop.ending:
            return await work

    loop, dice = JumpingLoop(), random.Random(0)
    same_pauses = mock.patch.object(SystemRng, "random", side_effect=dice.random)
    with same_pauses, asyncio.Runner(loop_factory=lambda: loop) as runner:
        result = runner.run(with_cleanup())
    assert not loop.failures, loop.failures
    return result


async def let_pass(seconds: float) -> None:
    """Let the loop's time move on; it takes no real time unless there is work to do."""
    await asyncio.sleep(seconds)


async def until(condition: Callable[[], object]) -> None:
    """Let things go on until the condition holds; fail after a minute of the loop's time.

    It looks every 10 ms, and after half a second whenever another fiftieth of the time has passed.
    """
    began = asyncio.get_running_loop().time()
    while not condition():
        passed_s = asyncio.get_running_loop().time() - began
        assert passed_s < 60, "the condition never held"
        await let_pass(max(0.01, passed_s / 50))


def jumping_loop() -> JumpingLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, JumpingLoop)
    return loop
