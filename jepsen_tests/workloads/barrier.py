"""Barrier workload: no client passes a barrier alone, and latches and events are linearizable.

Parties in different processes meet through the roll call. Every few seconds, a worker also kills a waiting
party and takes its place, which must not open the barrier. The workload also runs the probes of `ready.py`.
"""

import asyncio
import contextlib
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from jepsen_tests.clients.worker import Refused, Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads import ready
from jepsen_tests.workloads.workload import Finding, LinearizabilityCheck, Problem, group_by_key
from raftcoord import BarrierBroken, RaftcoordError
from raftcoord.protocol.versions import ROLL_CALL_SINCE
from raftcoord.testing import models
from raftcoord.testing.linearizability import Operation

PARTIES: Final = 2
BARRIER: Final = f"p{PARTIES}"
COUNT: Final = 8
WAIT_S: Final = 0.4
FINAL_WAIT_S: Final = 4.0  # for latches and events that are already open
_INVITATION: Final = "party-at-barrier"  # a file in the clients' shared directory
RESTART_EVERY_S: Final = 4  # in the whole run, because it starts a process
_PARTY: Final = """
import sys, raftcoord
address, namespace, name, ttl_s = sys.argv[1:]
with raftcoord.Client(address, namespace=namespace or None, session_ttl=float(ttl_s)):
    raftcoord.Barrier(name, 2).wait(timeout=10)
"""
_LATCH: Final = frozenset({"count_down", "count", "latch_wait"})
_EVENT: Final = frozenset({"set_event", "clear_event", "is_set", "event_wait"})


class Barrier:
    """Uses two-party barriers, latches with an initial count of 8, and events."""

    description = "barriers, latches and events"

    async def step(self, worker: Worker) -> None:
        choice = worker.rng.random()
        if choice < 0.02:
            with contextlib.suppress(RaftcoordError):  # a fault makes the attempt inconclusive
                await _restart_party(worker)
        elif choice < 0.2:
            await _use_barrier(worker)
        elif choice < 0.4:
            await ready.probe(worker)
        elif choice < 0.7:
            await _use_latch(worker)
        else:
            await _use_event(worker)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Read each latch and event, then open it and wait on it."""
        ask = worker.objects.invoke
        for key in sorted(set().union(*(keys.get(f, set()) for f in _LATCH))):
            latch = await worker.objects.make_handle("Latch", COUNT, key)
            await worker.call("count", key, None, ask(latch.count))
            await worker.call("count_down", key, COUNT, ask(latch.count_down, COUNT))
            await worker.call("latch_wait", key, None, _wait(worker, latch.wait, FINAL_WAIT_S))
        for key in sorted(set().union(*(keys.get(f, set()) for f in _EVENT))):
            event = await worker.objects.make_handle("Event", key)
            await worker.call("is_set", key, None, ask(event.is_set))
            await worker.call("set_event", key, None, ask(event.set))
            await worker.call("event_wait", key, None, _wait(worker, event.wait, FINAL_WAIT_S))

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        yield from _check_barrier([call for call in calls if call.f == "barrier_wait"])
        for call in calls:
            if call.f == "restarted_party" and call.value:
                yield Problem(what="barriers", text=f"{call} passed with a killed party", calls=[call])
        yield from ready.check_probes(calls)
        definite = ready.definite_refusals(calls)
        for key, key_calls in group_by_key(calls, _LATCH).items():
            yield from _check_open_latch(key_calls, definite)
            kept = [call for call in key_calls if call.type != "fail"]
            operations = [_latch_operation(call) for call in kept]
            yield LinearizabilityCheck(
                what=key, model=models.LatchModel(COUNT), operations=operations, calls=kept
            )
        for key, key_calls in group_by_key(calls, _EVENT).items():
            kept = [call for call in key_calls if call.type != "fail" or id(call) in definite]
            operations = [_event_operation(call) for call in kept]
            yield LinearizabilityCheck(what=key, model=models.EventModel(), operations=operations, calls=kept)


async def join_waiting_party(worker: Worker) -> bool:
    """Go to the barrier if another worker has just gone there. Return whether this worker did.

    When few steps use the barrier, two parties would rarely meet by chance.
    """
    try:
        (worker.shared_dir / _INVITATION).unlink()  # succeeds for only one worker
    except FileNotFoundError:
        return False
    await _wait_at_barrier(worker)
    return True


async def _use_barrier(worker: Worker) -> None:
    invitation = worker.shared_dir / _INVITATION
    invitation.touch()
    await _wait_at_barrier(worker)
    invitation.unlink(missing_ok=True)


async def _wait_at_barrier(worker: Worker) -> None:
    barrier = await worker.objects.make_handle("Barrier", PARTIES, BARRIER)
    left = await worker.call(
        "barrier_wait", BARRIER, None, worker.objects.invoke(barrier.wait, timeout=worker.timeout_s(WAIT_S))
    )
    if not left.is_ok:  # the barrier is now broken for all parties
        await worker.call("reset_barrier", BARRIER, None, worker.objects.invoke(barrier.reset))


async def _restart_party(worker: Worker) -> None:
    """Kill a process that waits at a new barrier, and wait there as its restarted process would."""
    key, ask = f"restart{int(worker.elapsed_s // RESTART_EVERY_S)}", worker.objects.invoke
    barrier = await worker.objects.make_handle("Barrier", PARTIES, key)
    client = getattr(barrier.client, "aio", barrier.client)
    if (client.cluster_version or 0) < ROLL_CALL_SINCE:
        return
    try:
        (worker.shared_dir / key).touch(exist_ok=False)  # succeeds for only one worker
    except FileExistsError:
        return
    arguments = client.address, client.namespace or "", key, str(worker.session_ttl_s)
    party = await asyncio.create_subprocess_exec(
        sys.executable, "-c", _PARTY, *arguments, stderr=asyncio.subprocess.DEVNULL
    )
    until_s, has_arrived = worker.elapsed_s + RESTART_EVERY_S, False
    try:
        while not has_arrived and party.returncode is None and worker.elapsed_s < until_s:
            await asyncio.sleep(0.1)
            has_arrived = (await ask(barrier.status)).waiting > 0
    finally:
        with contextlib.suppress(ProcessLookupError):
            party.kill()
        await party.wait()
    if has_arrived:
        until_s, has_passed = worker.elapsed_s + WAIT_S, False
        with contextlib.suppress(BarrierBroken):
            await ask(barrier.wait, timeout=WAIT_S)
            has_passed = worker.elapsed_s < until_s  # a call sent after its timeout holds no roll call
        worker.note("restarted_party", key, has_passed)
    await ask(barrier.reset)


async def _use_latch(worker: Worker) -> None:
    key = worker.key("latch", 0.3)
    if not worker.take_call_budget(key):
        return
    latch = await worker.objects.make_handle("Latch", COUNT, key)
    choice = worker.rng.random()
    if choice < 0.5:
        await worker.call("count_down", key, 1, worker.objects.invoke(latch.count_down, 1))
    elif choice < 0.8:
        await worker.call("count", key, None, worker.objects.invoke(latch.count))
    else:
        await worker.call("latch_wait", key, None, _wait(worker, latch.wait))


async def _use_event(worker: Worker) -> None:
    key = worker.key("event", 0.3)
    if not worker.take_call_budget(key):
        return
    event = await worker.objects.make_handle("Event", key)
    f, method = worker.rng.choice(
        (
            ("set_event", event.set),
            ("clear_event", event.clear),
            ("is_set", event.is_set),
            ("event_wait", None),
        )
    )
    work = _wait(worker, event.wait) if method is None else worker.objects.invoke(method)
    await worker.call(f, key, None, work)


async def _wait(worker: Worker, method: Callable[..., Any], timeout_s: float | None = None) -> None:
    if not await worker.objects.invoke(method, timeout=timeout_s or worker.timeout_s(WAIT_S)):
        raise Refused("the wait timed out")


def _check_barrier(waits: Sequence[Call]) -> Iterable[Problem]:
    """Yield the first successful wait that overlaps too few waits. A wait without a response never ends."""
    starts = sorted(call.called_at for call in waits)
    ends = sorted(call.returned_at for call in waits if call.returned_at is not None)
    for call in waits:
        if call.type == "ok":
            overlapping = bisect_left(starts, call.returned_at or 0) - bisect_right(ends, call.called_at)
            if overlapping < PARTIES or not 0 <= call.result < PARTIES:
                text = f"{call} left before {PARTIES} parties had arrived"
                yield Problem(what="barriers", text=text, calls=[call])
                return


def _check_open_latch(calls: Sequence[Call], definite: set[int]) -> Iterable[Problem]:
    """Yield a problem for each definite refusal that began after a client had seen the latch open."""
    seen_open = (call.returned_at or 0 for call in calls if call.type == "ok" and not call.result)
    open_at = min(seen_open, default=float("inf"))
    for call in calls:
        if id(call) in definite and call.called_at > open_at:
            yield Problem(what="negative results", text=f"{call} timed out on an open latch", calls=[call])


def _latch_operation(call: Call) -> Operation:
    if call.f == "count_down":
        return call.to_operation(models.CountDown(call.value), call.result)
    return call.to_operation(models.Count(), 0 if call.f == "latch_wait" else call.result)


def _event_operation(call: Call) -> Operation:
    if call.f == "set_event":
        return call.to_operation(models.SetEvent(), call.result)
    if call.f == "clear_event":
        return call.to_operation(models.ClearEvent(), call.result)
    return call.to_operation(models.IsSet(), not call.is_refused if call.f == "event_wait" else call.result)


WORKLOAD: Final = Barrier()
