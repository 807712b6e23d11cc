"""The part of the queue workload that covers claim time limits and cancellation.

Invariants:
  1. A cancelled item was put, is never acknowledged, and is not delivered after its cancellation.
  2. Only an item's last delivery can be acknowledged.
  3. A refused ack is a definite failure, so it does not account for a missing item.
"""

import asyncio
from collections.abc import Iterator, Sequence
from typing import Any, Final

from jepsen_tests.clients.worker import Refused, Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.workload import Problem
from raftcoord.protocol.errors import LockLost, NotApplied

TIMED: Final = "timed"  # the name prefix of the queues with a time limit
CANCEL: Final = "cancel_item"  # the value is the item
TIME_LIMIT_S: Final = 0.2
OVERRUN_S: Final = 0.5
TIMED_WORK_S: Final = (0.0, 0.0, 0.02, TIME_LIMIT_S, OVERRUN_S)
# Without a retry delay, another worker can get a timed-out item before its first worker acknowledges it.
TIMED_OPTIONS: Final[dict[str, Any]] = {"time_limit": TIME_LIMIT_S, "retry_delay": 0}
LATE_ACKS_MIN: Final = 10  # a few may all meet faults: a time limit does not run without a leader
_PAUSES_S: Final = (0.0, 0.02, 0.3)
_TIMED_OUT: Final = "timed out or was taken back"


async def put_and_cancel(worker: Worker, queue: Any, key: str) -> None:
    """Put an item with a unique key. Half of the time, cancel it while other workers compete for it."""
    value, invoke = worker.new_value(), worker.objects.invoke
    work = invoke(queue.put, value, key=str(value), delay=worker.rng.choice(_PAUSES_S))
    await worker.call("put_once", key, [value], work)

    async def cancel() -> int:
        if not await invoke(queue.cancel, key=str(value)):
            raise Refused("the item is not waiting")
        return value

    if worker.rng.random() < 0.5:
        await asyncio.sleep(worker.rng.choice(_PAUSES_S))
        await worker.call(CANCEL, key, value, cancel())


async def acknowledge(worker: Worker, claim: Any) -> None:
    """Acknowledge a claim (invariant 3). After the loss of a session, the outcome remains unknown."""
    try:
        await worker.objects.invoke(claim.ack)
    except LockLost as error:
        if _TIMED_OUT in str(error):
            raise NotApplied(str(error)) from error
        raise


def possibly_cancelled(calls: Sequence[Call]) -> set[int]:
    """Return the items that a cancellation may have removed."""
    return {call.value for call in calls if call.f == CANCEL and call.type != "fail"}


def check_cancellations(calls: Sequence[Call], final_drain: Call) -> Iterator[Problem]:
    """Check invariant 1 on the calls of one queue."""
    put = {call.value[0] for call in calls if call.f == "put_once" and call.type != "fail"}
    for cancel in calls:
        if cancel.f != CANCEL or cancel.type != "ok":
            continue
        if cancel.value not in put:
            yield Problem(what=cancel.key, text=f"a cancelled item was never put: {cancel}", calls=[cancel])
        for call in calls:
            if call.type == "ok" and (fate := _forbidden_fate(cancel, call, final_drain)):
                text = f"a cancelled item was {fate}: {cancel} and {call}"
                yield Problem(what=cancel.key, text=text, calls=[cancel, call])


def _forbidden_fate(cancel: Call, call: Call, final_drain: Call) -> str | None:
    """Return what a successful call did to the cancelled item, if the cancellation rules that out."""
    if call.f == "ack" and call.value == cancel.value:
        return "acknowledged"
    if call is final_drain and cancel.value in call.result:
        return "still in its queue"
    # A concurrent claim may have come first, and have timed out before the cancellation.
    if call.f == "claim" and call.result[0] == cancel.value and call.called_at > (cancel.returned_at or 0):
        return "delivered"
    return None


def check_acks(calls: Sequence[Call]) -> Iterator[Problem]:
    """Check invariant 2 on the calls of one queue. Delivery counts order the claims of an item."""
    claims = [call for call in calls if call.f == "claim" and call.type == "ok"]
    last = {claim.result[0]: claim for claim in sorted(claims, key=lambda claim: claim.result[1])}
    for claim, ack in _acks(calls):
        later = last[claim.result[0]]
        if ack.type == "ok" and later.result[1] > claim.result[1]:
            text = f"an ack was accepted although its item was delivered again: {ack} and {later}"
            yield Problem(what=ack.key, text=text, calls=[claim, later, ack])


def check_time_limit_coverage(calls: Sequence[Call]) -> Iterator[Problem]:
    """Yield an inconclusive result if many claims overran their time limit, and no late ack was refused."""
    late = [
        ack
        for claim, ack in _acks(calls)
        if ack.key.startswith(TIMED)
        and not ack.is_http  # the gateway's `lease_lost` does not always tell whether the ack took effect
        and ack.called_at - (claim.returned_at or 0) >= OVERRUN_S * 1e9
    ]
    if len(late) >= LATE_ACKS_MIN and not any(ack.type == "fail" for ack in late):
        yield Problem(what="time limits", text=f"none of {len(late)} late acks was refused", is_proven=False)


def _acks(calls: Sequence[Call]) -> Iterator[tuple[Call, Call]]:
    """Yield each ack as (claim, ack). A process holds one claim at a time."""
    held: dict[int, Call] = {}
    for call in calls:
        if call.f == "claim" and call.type == "ok":
            held[call.process] = call
        elif call.f == "ack" and call.process in held:
            yield held.pop(call.process), call
