"""Checks the negative results of timed waits, as the application receives them.

Most cannot be checked as reads in a linearizability search: loans, delays, pauses and earlier waiters all
hide a queue's items, and a free lock may be reserved for a waiter. The oracle knows these rules, so this
check only ties each result to a request that the oracle has verified.

Not checked here:
  - `NoAnswer` and `NotConnected`, which say nothing about the object.
  - Calls with a timeout of 0, whose result is a single response that the oracle checks.
  - Timeouts of `update`, transactions and pipelines, which may also mean that their retries took too long.
  - Dask objects, whose shared client is not observed. `kinds/variable.py` checks their "unset".

Checked invariants:
  1. A call reports that its object was not ready only if, during the call, the cluster found that for a
     request of the same process to the same kind of object.
  2. As an exception, `acquire` returns False once an outage has outlasted its grace period or its session.
"""

import asyncio
import math
from collections.abc import Container
from dataclasses import dataclass
from typing import Any, Final

from raftcoord.client.session.call import Call
from raftcoord.client.session.dispatcher import Dispatcher
from raftcoord.client.timeouts import CANCEL_GRACE_S
from raftcoord.objects.barrier.handle import BarrierBroken
from raftcoord.protocol.errors import Code
from simulator.records import Record
from simulator.scenarios.scenario import Step

# For each `Record.kind`, the prefixes of its operations' labels.
_LABELS: Final = {
    kind: tuple(labels.split())
    for labels, kinds in {
        "variable": "get watch",
        "queue": (
            "put put_later put_once put_ranked put_for_once put_brief put_grouped "
            "take take_batch claim claim_many"
        ),
        "queue_unfinished": "join",
        "lock": "acquire acquire_read acquire_write acquire_many",
        "semaphore": "acquire_lease",
        "event": "event_wait",
        "latch": "latch_wait",
        "topic": "read_topic",
        "barrier": "barrier_wait",
        "limit variable_reserve": "take_turn reserve",
    }.items()
    for kind in kinds.split()
}
_FALSE_IN_OUTAGE: Final = frozenset({"lock", "semaphore"})
_NOT_READY: Final = frozenset({Code.UNSET, Code.EMPTY, Code.FULL, Code.HELD, Code.CLOSED})
_GRACE_S_MIN: Final = 0.99 * CANCEL_GRACE_S


@dataclass(slots=True)
class _Request:
    started_at: float
    session: int = 0
    was_not_ready: bool = False


class NegativeResults:
    """Observes one process's dispatcher. Times are those of the process's event loop.

    Args:
        waited: the session and sequence number of every request that the log has made wait.
    """

    def __init__(self, dispatcher: Dispatcher, waited: Container[tuple[int, int]]) -> None:
        self._waited = waited
        self._now = now = asyncio.get_running_loop().time
        self._requests: dict[Call, _Request] = {}
        self._outages: dict[float, float] = {}  # start -> end
        self._session_lost_at = -math.inf
        start, respond, deliver = dispatcher._start, dispatcher.on_response, dispatcher._deliver
        attach, detach, replace_session = dispatcher.attach, dispatcher.detach, dispatcher.replace_session
        note_discovery = dispatcher.note_discovery

        def watched_start(*arguments: Any) -> Call:
            call = start(*arguments)
            self._requests[call] = _Request(now())
            return call

        def watched_response(sequence: int, code: int, payload: Any) -> None:
            call = dispatcher.session.state.find(sequence)
            if call is not None and (request := self._requests.get(call.target or call)):
                request.session = dispatcher.session.id
            respond(sequence, code, payload)

        def watched_deliver(call: Call, code: int, payload: Any) -> None:
            if request := self._requests.get(call):
                request.was_not_ready = _says_not_ready(call, code, payload)
            deliver(call, code, payload)

        def watched_attach(*arguments: Any) -> None:
            self._outages = {since: min(until, now()) for since, until in self._outages.items()}
            attach(*arguments)

        def watched_detach() -> None:
            self._outages[now()] = math.inf
            detach()

        def watched_discovery(*, is_failover: bool) -> None:
            if is_failover and dispatcher._is_first_discovery:  # a new client has found no leader
                self._outages[now()] = math.inf
            note_discovery(is_failover=is_failover)

        def watched_replace(*arguments: Any) -> None:
            self._session_lost_at = now()
            replace_session(*arguments)

        vars(dispatcher).update(
            _start=watched_start,
            on_response=watched_response,
            _deliver=watched_deliver,
            attach=watched_attach,
            detach=watched_detach,
            note_discovery=watched_discovery,
            replace_session=watched_replace,
        )

    def is_unfounded(self, step: Step, record: Record, started_at: float) -> bool:
        """Whether a call that has just ended violates the invariants."""
        labels = _LABELS.get(record.kind)
        if labels is None or step.timeout_ms == 0 or step.kind.startswith("dask_"):
            return False
        is_false = isinstance(record.result, int) and not record.result
        if is_false and labels[0] in _FALSE_IN_OUTAGE:
            if self._was_outage(started_at, (step.timeout_ms or math.inf) / 1000):
                return False
        elif not (
            record.was_not_ready
            or isinstance(record.result, BarrierBroken)
            or (is_false and labels[0] in ("limit", "event", "latch"))
        ):
            return False
        return not any(
            request.was_not_ready or (request.session, call.sequence) in self._waited
            for call, request in self._requests.items()
            if request.started_at >= started_at and call.operation.label.startswith(labels)
        )

    def _was_outage(self, started_at: float, timeout_s: float) -> bool:
        """Whether invariant 2 applies. In a failover, the grace period counts from the disconnect."""
        disconnects = [since for since, until in self._outages.items() if until >= started_at]
        grace_s = self._now() - min([started_at + timeout_s, *disconnects])
        return grace_s >= _GRACE_S_MIN or self._session_lost_at >= started_at


def _says_not_ready(call: Call, code: int, payload: Any) -> bool:
    if call.operation.label in ("queue_unfinished", "latch_left"):
        return code == Code.OK and bool(payload)
    if call.operation.label == "event_is_set":
        return code == Code.OK and not payload
    if call.operation.label == "barrier_arrive" and call.rejections:
        return True  # a busy leader turned the party away, so it did not arrive in time
    return code in _NOT_READY
