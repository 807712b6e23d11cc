"""Busy holder workload: clients with default options hold the GIL for three session TTLs under a lock.

During some pauses, the holder is stopped, or its keeper is stopped or killed. The `clients` nemesis also
kills and stops holders. Any holder may lose its lock that way, but it must know: right after its pause, it
reads `lock.fence`, which must raise if a later fencing token has been granted by then.

A stopped keeper resumes after the session has expired, and before the pause ends. So it sends renewals that
the leader refuses, and a keeper that counted them would deceive its holder.
"""

import asyncio
import ctypes
import os
from collections.abc import Iterable, Sequence
from typing import Any, Final

from benchmarks.harness.host import keeper_of
from jepsen_tests.clients.objects import AioObjects
from jepsen_tests.clients.worker import Refused, Worker
from jepsen_tests.history import Call
from jepsen_tests.settings import CLOCK_DRIFT_MAX
from jepsen_tests.workloads.holding import acquire, check_releases, check_shares, hold, release
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key
from raftcoord.protocol.errors import LockLost
from simulator.kinds import lock as checks

_LOCKS: Final = 8  # a pause can block two of them, because a client has two workers
_WAITING_SHARE: Final = 0.03  # workers that wait for a busy holder cannot notice another lock's loss
_ROUND_S: Final = 2.0  # one pause starts in each round
_PAUSE_TTLS: Final = 3
_FAULT_WITHIN_TTLS: Final = 0.5
_STOP_TTLS: Final = 1.8
_NONE, _STOP_KEEPER, _KILL_KEEPER, _STOP_HOLDER = "none", "stop keeper", "kill keeper", "stop holder"
_FAULTS: Final = (_NONE, _STOP_KEEPER, _NONE, _KILL_KEEPER, _STOP_KEEPER, _NONE, _STOP_HOLDER)  # by round


class Busy:
    """Uses locks whose holders depend on their keepers."""

    description = "locks whose holders keep the GIL for several session TTLs"

    async def step(self, worker: Worker) -> None:
        key = f"busy{worker.rng.randrange(_LOCKS)}"
        lock = await worker.objects.make_handle("Lock", key)
        granted = await acquire(
            worker, lock, "acquire", key, lock.acquire, waits=worker.rng.random() < _WAITING_SHARE
        )
        if not granted.is_ok:
            return
        if fault := _claim_pause(worker):
            await _pause(worker, lock, key, granted.result, fault)
        else:
            await hold(worker)
        await release(worker, lock, "release", key, granted)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Acquire every lock once more, to check that no keeper still renews a dead holder's session."""
        for key in sorted(keys.get("acquire", set())):
            lock = await worker.objects.make_handle("Lock", key)
            granted = await acquire(worker, lock, "acquire", key, lock.acquire, waits=False)
            if granted.is_ok:
                await release(worker, lock, "release", key, granted)

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        yield from check_releases(calls)
        yield from check_shares(calls, {"acquire": checks.KIND.grants["acquire"]})
        succeeded = [call for call in calls if call.type == "ok"]
        for key_calls in group_by_key(succeeded, {"acquire", "pause"}).values():
            yield from _check_beliefs(key_calls)
        is_backup = any(call.f == "restore" for call in calls)  # its history may end before the first pause
        if not (is_backup or _has_kept_lock(succeeded)):
            text = "no holder kept its lock through a pause longer than its session TTL"
            yield Problem(what="busy holders", text=text, is_proven=False)


def _claim_pause(worker: Worker) -> str | None:
    """Return the round's fault to one holder per round, so that the other clients keep running."""
    round_number = int(worker.elapsed_s / _ROUND_S)
    fault = _FAULTS[round_number % len(_FAULTS)]
    # A synchronous client's thread may learn of the loss before the holder looks, which would hide a bug.
    if fault == _STOP_KEEPER and not isinstance(worker.objects, AioObjects):
        return None
    try:
        (worker.shared_dir / f"pause{round_number}").touch(exist_ok=False)
    except FileExistsError:
        return None
    return fault


async def _pause(worker: Worker, lock: Any, key: str, fence: int, fault: str) -> None:
    """Record a pause. Its result is a time in seconds at which the holder still believed in its lock."""
    ttl_s, nemesis = worker.session_ttl_s, worker.settings.nemesis

    def hold_gil_and_look() -> float:
        ctypes.PyDLL(None).poll(None, 0, int(_PAUSE_TTLS * ttl_s * 1000))
        looked_at_s = worker.elapsed_s
        try:
            _ = lock.fence
        except LockLost:
            raise Refused("the lock was lost") from None
        return looked_at_s

    async def work() -> float:
        if isinstance(worker.objects, AioObjects):
            return hold_gil_and_look()
        return float(await worker.objects.invoke(hold_gil_and_look))

    pid = os.getpid() if fault in (_NONE, _STOP_HOLDER) else keeper_of(os.getpid())
    if pid is None:  # the keeper was killed, and is not replaced yet
        fault = _NONE
    script = f"sleep {worker.rng.uniform(0, _FAULT_WITHIN_TTLS * ttl_s):.3f}; " + {
        _NONE: "true",
        _KILL_KEEPER: f"kill -KILL {pid}",
    }.get(fault, f"kill -STOP {pid}; sleep {_STOP_TTLS * ttl_s:.3f}; kill -CONT {pid}")
    # Revoking a token ends sessions at once, and a fast clock ends them slightly early.
    grace_s = ttl_s if "tokens" in nemesis else CLOCK_DRIFT_MAX * ttl_s * ("clocks" in nemesis)
    value = {"fence": fence, "fault": fault, "ttl_s": ttl_s, "grace_s": grace_s}
    injector = await asyncio.create_subprocess_shell(script)  # no thread of ours runs during the pause
    await worker.call("pause", key, value, work())
    await injector.wait()


def _check_beliefs(calls: Sequence[Call]) -> Iterable[Problem]:
    """Yield a problem for each holder that believed in its lock after a successor had acquired it."""
    grants = [call for call in calls if call.f == "acquire"]
    for pause in (call for call in calls if call.f == "pause"):
        fence, limit_ns = pause.value["fence"], (pause.result - pause.value["grace_s"]) * 1e9
        for grant in grants:
            if grant.result > fence and grant.returned_at is not None and grant.returned_at < limit_ns:
                text = (
                    f"{pause.key}: {pause.client} still believed in fencing token {fence} at "
                    f"{pause.result:.3f} s, but {grant.client} got {grant.result} at "
                    f"{grant.returned_at / 1e9:.3f} s"
                )
                yield Problem(what="one holder", text=text, calls=[pause, grant])
                break


def _has_kept_lock(succeeded: Sequence[Call]) -> bool:
    """Whether a pause outlasted its TTL, and a successful release proves that the lock was kept."""
    released = {(call.key, call.value) for call in succeeded if call.f == "release"}
    return any(
        call.result - call.called_at / 1e9 > call.value["ttl_s"]
        and (call.key, call.value["fence"]) in released
        for call in succeeded
        if call.f == "pause"
    )


WORKLOAD: Final = Busy()
