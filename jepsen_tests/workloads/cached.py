"""Cached read workload: clients increment counters, and read them with `max_age`.

A counter only grows. So a read must return at least the result of every increment that its own client
completed before the read started, and of every call that completed more than `max_age` before. Some readers
pause with a read in flight, so that its response is already old when they receive it.
"""

import asyncio
import bisect
import ctypes
import itertools
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from jepsen_tests.settings import CLOCK_DRIFT_MAX
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key
from raftcoord.protocol.errors import CallTimeout

INCREMENT: Final = "cached_increment"
READ: Final = "cached_read"  # the value is `max_age` in seconds
SHORT_MAX_AGES_S: Final = (0.0, 0.05)
MAX_AGES_S: Final = (*SHORT_MAX_AGES_S, 0.2, 2.0)
_PAUSE_S: Final = 0.3
_PAUSE_SHARE: Final = 0.03


class Cached:
    """Reads counters through the client's read cache."""

    description = "counters that clients read with max_age"

    async def step(self, worker: Worker) -> None:
        key, choice = f"cached{worker.thread}", worker.rng.random()
        # In `mixed` or on a live cluster, pauses would look like outages, and long ages would hide them.
        is_alone = worker.settings.workload == "cached" and not worker.settings.is_live
        if choice < 0.3:
            counter = await worker.objects.make_handle("Variable", key, needs=("add",))
            await worker.call(INCREMENT, key, None, worker.objects.invoke(counter.add))
        elif is_alone and choice > 1 - _PAUSE_SHARE:
            await worker.call(READ, key, 0.0, _read_across_pause(worker, key))
            await worker.call(READ, key, 0.05, _read(worker, key, 0.05))
        else:
            max_age_s = worker.rng.choice(MAX_AGES_S if is_alone else SHORT_MAX_AGES_S)
            await worker.call(READ, key, max_age_s, _read(worker, key, max_age_s))

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        for key in sorted(keys.get(INCREMENT, set())):
            await worker.call(READ, key, 0.0, _read(worker, key, 0.0))

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        for key_calls in group_by_key(calls, {INCREMENT, READ}).values():
            yield from itertools.islice(_stale_reads([call for call in key_calls if call.type == "ok"]), 1)


async def _read(worker: Worker, key: str, max_age_s: float) -> Any:
    counter = await worker.objects.make_handle("Variable", key)
    try:
        return await worker.objects.invoke(counter.get, 0, max_age=max_age_s)  # Dask has no `default`
    except TimeoutError as error:
        if type(error) is CallTimeout:  # not a subclass, which means that no leader responded
            return 0
        raise


async def _read_across_pause(worker: Worker, key: str) -> Any:
    """Start a read, and then stop all threads of this process by holding the GIL."""
    read = asyncio.ensure_future(_read(worker, key, 0.0))
    await asyncio.sleep(0)
    ctypes.PyDLL(None).poll(None, 0, int(_PAUSE_S * 1000))
    return await read


def _stale_reads(acknowledged: Sequence[Call]) -> Iterator[Problem]:
    ordered = sorted(acknowledged, key=_returned_at)
    highest = list(itertools.accumulate(ordered, _higher))
    for read in acknowledged:
        if read.f != READ:
            continue
        due_at = read.called_at - read.value * (1 + CLOCK_DRIFT_MAX) * 1e9
        due, started = (bisect.bisect_left(ordered, at, key=_returned_at) for at in (due_at, read.called_at))
        if due and (newer := highest[due - 1]).result > read.result:
            age_s = (read.called_at - _returned_at(newer)) / 1e9
            text = (
                f"{read.key}: a read with max_age={read.value:g} returned {read.result}, although a call had "
                f"returned {newer.result} {age_s:.3f} s before it started"
            )
            yield Problem(what="cached read age", text=text, calls=[newer, read])
        for own in ordered[due:started]:
            if own.f == INCREMENT and own.client == read.client and own.result > read.result:
                text = f"{read.key}: a read returned {read.result} after its own client wrote {own.result}"
                yield Problem(what="read your writes", text=text, calls=[own, read])


def _higher(first: Call, second: Call) -> Call:
    return second if second.result > first.result else first


def _returned_at(call: Call) -> int:
    return call.returned_at or 0


WORKLOAD: Final = Cached()
