"""Schedule workload: each scheduled run enqueues one item, in order, even when client wall clocks jump.

No item is dequeued before the final read, so the queue records every run.
"""

import asyncio
import contextlib
import inspect
import math
import threading
import time
from collections.abc import Iterable, Sequence
from datetime import datetime
from itertools import pairwise
from typing import Any, Final
from unittest import mock

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from jepsen_tests.settings import BACKGROUND_SHARE, Settings
from jepsen_tests.workloads.queue import drain
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key
from raftcoord.protocol.errors import RaftcoordError, UnsupportedVersion

EVERY_MS: Final = 100
JUMPS_S: Final = (-30.0, -1.0, -0.2, 0.0, 0.0, 0.2, 1.0)  # offsets from the true time
_JUMP_SHARE: Final = 0.05  # the fraction of steps at which the clock jumps
_LAST: Final = "last_due"
_FINAL_DRAIN: Final = "drain_schedule_finally"


class _WallClock:
    """Patches `time.time` in a client process to add an adjustable offset."""

    def __init__(self) -> None:
        self.offset_s = 0.0
        self._real_time = time.time
        mock.patch.object(time, "time", self._now).start()

    def _now(self) -> float:
        return self._real_time() + self.offset_s


class Schedule:
    """Runs schedules with `missed="all"` on every client."""

    description = "schedules run by clients whose wall clocks jump"

    def __init__(self) -> None:
        self._clock: _WallClock | None = None

    async def step(self, worker: Worker) -> None:
        key = f"schedule{worker.thread}"
        self._clock = self._clock or _WallClock()
        if worker.rng.random() < _JUMP_SHARE:
            self._clock.offset_s = worker.rng.choice(JUMPS_S)
        running = worker.state.get(key)
        if running is None or running.done():  # it also stops when the client's token is revoked
            worker.state[key] = _run(await _schedule(worker, key))
        await _read(worker, key)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Drain each schedule's queue."""
        for key in sorted(keys.get(_LAST, set())):
            await _read(worker, key)
            await worker.call(_FINAL_DRAIN, key, _every_ms(worker.settings), _take_all(worker, key))

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        for key, key_calls in group_by_key(calls, {_LAST, _FINAL_DRAIN}).items():
            yield from _check_growth(key, key_calls)
            left = [call for call in key_calls if call.f == _FINAL_DRAIN and call.type == "ok"]
            if not left:
                yield Problem(what=key, text="the final drain of its queue failed", is_proven=False)
                continue
            due, every_ms = left[0].result, left[0].value or EVERY_MS
            for one, following in pairwise(due):
                if following != one + every_ms:
                    text = f"the item for {one} ms is followed by the item for {following} ms"
                    yield Problem(what=key, text=text, calls=left)
            last = max(
                (call.result for call in key_calls if call.f == _LAST and call.type == "ok"), default=0
            )
            is_outdated = any(call.f == _LAST and call.is_final and call.type != "ok" for call in key_calls)
            if due and (due[-1] < last or (due[-1] > last and not is_outdated)):
                text = f"the last item is for {due[-1]} ms, but the schedule reported a run at {last} ms"
                yield Problem(what=key, text=text, calls=left)


def _every_ms(settings: Settings) -> int:
    """Return the period of each schedule. In a live run, scheduled runs keep to their share of the rate."""
    if not settings.is_live:
        return EVERY_MS
    return max(EVERY_MS, math.ceil(1000 * settings.groups / (settings.rate * BACKGROUND_SHARE)))


def _run(schedule: Any) -> asyncio.Future[None]:
    """Run a schedule in a task or a thread, as an application would. The future completes when it stops."""
    if inspect.iscoroutinefunction(schedule.run):
        return asyncio.ensure_future(_until_refused(schedule.run()))
    loop = asyncio.get_running_loop()
    ended: asyncio.Future[None] = loop.create_future()

    def run() -> None:
        try:
            schedule.run()
        except RaftcoordError:
            loop.call_soon_threadsafe(ended.set_result, None)

    threading.Thread(target=run, daemon=True).start()
    return ended


async def _until_refused(running: Any) -> None:
    try:
        await running
    except RaftcoordError:
        return


async def _read(worker: Worker, key: str) -> None:
    """Read the time of the schedule's last run, if any."""
    schedule = await _schedule(worker, key)
    variable = await worker.objects.make_handle("Variable", key)

    async def last_ms() -> int:
        with contextlib.suppress(UnsupportedVersion):
            status = await worker.objects.invoke(schedule.status)
            if status is not None and status.last is not None:
                due: datetime = status.last
                return round(due.timestamp() * 1000)
        # On cluster version 2, the clients keep that time in a variable.
        return int(await worker.objects.invoke(variable.get, timeout=0))

    await worker.call(_LAST, key, None, last_ms())


async def _schedule(worker: Worker, key: str) -> Any:
    return await worker.objects.make_handle(
        "Schedule", key, f"{key}.items", every=_every_ms(worker.settings) / 1000, missed="all"
    )


async def _take_all(worker: Worker, key: str) -> list[int]:
    items = await drain(worker, await worker.objects.make_handle("Queue", f"{key}.items"))
    return [round(item["due"].timestamp() * 1000) for item in items]


def _check_growth(key: str, calls: Sequence[Call]) -> Iterable[Problem]:
    """Check that the time of the last run never decreases."""
    reads = [call for call in calls if call.f == _LAST and call.type == "ok"]
    answered = sorted(reads, key=lambda call: call.returned_at or 0)
    newest, place = None, 0
    for call in sorted(reads, key=lambda call: call.called_at):
        while (answered[place].returned_at or 0) < call.called_at:
            if newest is None or answered[place].result > newest.result:
                newest = answered[place]
            place += 1
        if newest is not None and call.result < newest.result:
            yield Problem(
                what=key, text=f"the last run went backwards: {call} followed {newest}", calls=[newest, call]
            )


WORKLOAD: Final = Schedule()
