"""Short waits on objects that are known to be ready, so that every negative result is false.

On a shared object, most negative results cannot be judged from the history. Another client's timed-out call
may briefly hold a lock, a permit or an item, or may break a barrier, and the history does not show that. So
each probe has an object of its own.
"""

from collections.abc import Iterable, Sequence
from typing import Any, Final, NamedTuple

from jepsen_tests.clients.worker import Refused, Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.workload import Problem

PREPARE: Final = "make_ready"
PROBE: Final = "wait_while_ready"
TIMEOUTS_S: Final = (0.001, 0.001, 0.01, 0.1)
OUTAGE_NS: Final = 900_000_000  # just under the grace period, after which an outage may cause False
# Calls whose success shows that the client was connected to a leader.
_NEED_LEADER: Final = frozenset({PREPARE, PROBE, "count_down", "set_event", "clear_event", "reset_barrier"})
_NAME: Final = object()


class _Probe(NamedTuple):
    """Each field is a class or method name, followed by its arguments."""

    handle: tuple[Any, ...]
    prepare: tuple[Any, ...]
    wait: tuple[Any, ...]


_PROBES: Final = {  # by the negative result
    "unset": _Probe(("Variable", _NAME), ("set", 1), ("get",)),
    "unchanged": _Probe(("Variable", _NAME), ("set", 1), ("next_change", 0)),
    "empty": _Probe(("Queue", _NAME), ("put", 1), ("get",)),
    "full": _Probe(("Queue", _NAME), ("qsize",), ("put", 1)),
    "unfinished": _Probe(("Queue", _NAME), ("qsize",), ("join",)),
    "held": _Probe(("Lock", _NAME), ("holder",), ("acquire",)),
    "no lease": _Probe(("Semaphore", 1, _NAME), ("get_value",), ("acquire",)),
    "denied": _Probe(("RateLimit", _NAME, 10), ("retry_after",), ("acquire",)),
    "broken": _Probe(("Barrier", 1, _NAME), ("status",), ("wait",)),
}


async def probe(worker: Worker) -> None:
    """Make a new object ready, and wait for it with a short timeout."""
    negative, ((kind, *arguments), prepare, wait) = worker.rng.choice([*_PROBES.items()])
    key, invoke = f"ready.{worker.new_value()}", worker.objects.invoke
    arguments = [key if argument is _NAME else argument for argument in arguments]
    handle = await worker.objects.make_handle(kind, *arguments, needs=(prepare[0], wait[0]))

    async def call(method: str, *values: Any, **options: Any) -> None:
        result = await invoke(getattr(handle, method), *values, **options)
        if method == "acquire" and not result:
            raise Refused("the wait timed out")

    if (await worker.call(PREPARE, key, None, call(*prepare))).is_ok:
        waited = await worker.call(PROBE, key, negative, call(*wait, timeout=worker.rng.choice(TIMEOUTS_S)))
        if waited.is_ok and kind in ("Lock", "Semaphore"):
            await worker.call(PREPARE, key, None, call("release"))


def check_probes(calls: Sequence[Call]) -> Iterable[Problem]:
    """Yield a problem for each probe with a negative result."""
    definite = definite_refusals(calls)
    for call in calls:
        # A lost session may still hold the grant for which the call then waits in its next session.
        if call.f == PROBE and call.session == call.session_before:
            is_refused = id(call) in definite or (call.is_refused and call.value == "denied")
            if is_refused or call.was_not_ready or (call.error or "").startswith("BarrierBroken"):
                text = f"{call.key} was ready, but the result was {call.value!r}: {call.error}"
                yield Problem(what="negative results", text=text, calls=[call])


def definite_refusals(calls: Sequence[Call]) -> set[int]:
    """Return the `id` of each call that returned False too soon after a success to blame an outage."""
    connected_at: dict[int, int] = {}
    found = set()
    for call in sorted(calls, key=lambda call: call.called_at):
        if call.type == "ok" and call.f in _NEED_LEADER:
            connected_at[call.process] = call.called_at
        elif (
            call.is_refused
            and (call.returned_at or 0) - connected_at.get(call.process, -OUTAGE_NS) < OUTAGE_NS
        ):
            found.add(id(call))
    return found
