"""Rate limit workload: no interval grants more permits than one full bucket plus the refill.

A permit is granted between its call's invocation and response, so an interval certainly contains the permits
of the calls that lie entirely within it. Calls with an unknown outcome are not counted. Cluster time pauses
without a leader, which only slows the refill, so the history gives no lower bound for the rate.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Final

from jepsen_tests.clients.worker import Refused, Worker
from jepsen_tests.history import Call
from jepsen_tests.settings import CLOCK_DRIFT_MAX, FINAL_TIMEOUT_S
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key

PERMIT: Final = "permit"  # the value is [cost, timeout in seconds]
PERMITS_PER_S: Final = 20
BURST: Final = 5
COSTS: Final = (1, 1, 2, 3)
WAITS_S: Final = (0.0, 0.0, 0.5)
# A waiter that is served late counts from when it was due, up to 100 ms earlier. Cluster time is in whole ms.
_LATENESS_S: Final = 0.102


class Limit:
    """Takes permits from token buckets, with and without waiting."""

    description = "rate limits"

    async def step(self, worker: Worker) -> None:
        await _take(worker, worker.key("limit", 0.2), worker.rng.choice(COSTS), worker.rng.choice(WAITS_S))

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Take a full bucket from every limit, which a leftover waiter would block."""
        for key in sorted(keys.get(PERMIT, set())):
            await _take(worker, key, BURST, FINAL_TIMEOUT_S)

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        for key_calls in group_by_key(calls, {PERMIT}).values():
            yield from islice(chain(_excess_permits(key_calls), _needless_refusals(key_calls)), 1)


async def _take(worker: Worker, key: str, cost: int, wait_s: float) -> None:
    limit = await worker.objects.make_handle("RateLimit", key, PERMITS_PER_S, burst=BURST)

    async def work() -> int:
        if not await worker.objects.invoke(limit.acquire, cost, timeout=wait_s):
            raise Refused("the bucket has too few permits")
        return cost

    await worker.call(PERMIT, key, [cost, wait_s], work())


def _excess_permits(calls: Sequence[Call]) -> Iterator[Problem]:
    """Check every interval from the invocation of a successful call to the response of another."""
    granted = sorted((call for call in calls if call.type == "ok"), key=lambda call: call.returned_at or 0)
    for first in granted:
        within = [call for call in granted if call.called_at >= first.called_at]
        permits = 0
        for count, last in enumerate(within, 1):
            permits += last.value[0]
            length_s = ((last.returned_at or 0) - first.called_at) / 1e9
            allowed = BURST + PERMITS_PER_S * (length_s * (1 + CLOCK_DRIFT_MAX) + _LATENESS_S)
            if permits > allowed:
                text = f"{permits} permits were granted in {length_s:.3f} s, but the limit is {int(allowed)}"
                yield Problem(what=first.key, text=text, calls=within[:count])


def _needless_refusals(calls: Sequence[Call]) -> Iterator[Problem]:
    """Check that the bucket starts full, so that the first calls succeed without waiting."""
    for call in calls:
        if call.is_refused and not call.value[1]:
            earlier = [other for other in calls if other.called_at <= (call.returned_at or 0)]
            if sum(other.value[0] for other in earlier) <= BURST:
                text = f"refused although all calls so far fit into one bucket: {call}"
                yield Problem(what=call.key, text=text, calls=earlier)


WORKLOAD: Final = Limit()
