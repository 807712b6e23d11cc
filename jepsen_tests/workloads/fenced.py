"""Fenced lock workload: clients increment a variable with a read and a write, under a default lock.

Some holders pause in between, until their session has expired. If such a write took effect, two increments
would write the same number.

Each round uses new locks and variables. A killed holder keeps its lock for a session TTL, which starts again
at every leader change, so frequent failovers could otherwise block the workload for most of a run.
"""

import asyncio
import contextlib
import ctypes
from collections.abc import Iterable, Sequence
from typing import Any, Final

from jepsen_tests.clients.worker import Refused, Worker
from jepsen_tests.history import Call
from jepsen_tests.settings import SESSION_TTLS_S
from jepsen_tests.workloads.holding import WAIT_S, acquire, hold, release
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key
from raftcoord.protocol.errors import RaftcoordError

_PAUSE_S: Final = sorted(SESSION_TTLS_S)[1] + 0.5
_PAUSE_AFTER_S: Final = 1.5  # into a round; a pause blocks the lock, so other increments come first
_ROUND_S: Final = _PAUSE_AFTER_S + _PAUSE_S + 1  # the paused holder's successors must still use its lock


class Fenced:
    """Uses read-modify-write under fenced locks."""

    description = "read-modify-write under fenced locks, by clients that pause"

    async def step(self, worker: Worker) -> None:
        round_number = 0 if worker.settings.is_live else int(worker.elapsed_s / _ROUND_S)
        key = f"fenced{worker.thread}.{round_number}"
        await worker.call("increment", key, None, _increment(worker, key, round_number), requests=4)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Read every total. Also acquire every lock, because a new round would hide a stuck one."""
        for key in sorted(keys.get("increment", set())):
            await worker.call("read_total", key, None, _read(worker, key))
            lock = await worker.objects.make_handle("Lock", key)
            granted = await acquire(worker, lock, "acquire_fenced", key, lock.acquire, waits=False)
            if granted.is_ok:
                await release(worker, lock, "release_fenced", key, granted)

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        for key, key_calls in group_by_key(calls, {"increment", "read_total"}).items():
            yield from _check_counter(key, [call for call in key_calls if call.type == "ok"])


async def _read(worker: Worker, key: str) -> Any:
    variable = await worker.objects.make_handle("Variable", key, type=int)
    return await worker.objects.invoke(variable.get, default=0)


async def _increment(worker: Worker, key: str, round_number: int) -> int:
    objects = worker.objects
    lock = await objects.make_handle("Lock", key)
    variable = await objects.make_handle("Variable", key, type=int)
    if not await objects.invoke(lock.acquire, timeout=WAIT_S):
        raise Refused("the wait timed out")
    try:
        number: int = await _read(worker, key) + 1
        await (_pause(worker) if _claim_pause(worker, round_number) else hold(worker))
        await objects.invoke(variable.set, number)
        return number
    finally:
        with contextlib.suppress(RaftcoordError):  # an acknowledged write counts, whatever happens next
            await objects.invoke(lock.release)


def _claim_pause(worker: Worker, round_number: int) -> bool:
    """Return True for one holder per round, so that the other clients keep running."""
    if worker.settings.workload != "fenced":  # in `mixed`, it would starve the other workloads
        return False
    if worker.settings.is_live:  # it would look like an outage of the cluster
        return False
    if worker.session_ttl_s > _PAUSE_S:  # the holder would keep its lock, so the pause would test nothing
        return False
    if not _PAUSE_AFTER_S <= worker.elapsed_s - round_number * _ROUND_S <= _ROUND_S - _PAUSE_S:
        return False
    try:
        (worker.shared_dir / f"pause{round_number}").touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


async def _pause(worker: Worker) -> None:
    """Stop all threads of this process by holding the GIL. Usually, let the client notice afterwards."""
    ctypes.PyDLL(None).poll(None, 0, int(_PAUSE_S * 1000))
    if worker.rng.random() < 0.8:
        await asyncio.sleep(0.1)


def _check_counter(key: str, acknowledged: Sequence[Call]) -> Iterable[Problem]:
    """Yield the first lost update. It makes the following numbers repeat too."""
    written: dict[int, Call] = {}
    for call in acknowledged:
        if call.f == "increment" and (other := written.setdefault(call.result, call)) is not call:
            text = f"{key}: two increments wrote {call.result}"
            yield Problem(what="no lost update", text=text, calls=[other, call], lost=other)
            return
    highest = max(written, default=0)
    for call in acknowledged:
        if call.f == "read_total" and call.result < highest:
            text = f"{key} ended at {call.result}, although an increment wrote {highest}"
            yield Problem(
                what="no lost update", text=text, calls=[written[highest], call], lost=written[highest]
            )


WORKLOAD: Final = Fenced()
