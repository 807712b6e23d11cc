"""Groups workload: at most `group_limit` items of a group are in progress, and none overtakes past the limit.

An item is *ahead* of a delivery of its group if it was put before the delivered item, or was itself delivered
earlier. It then holds one of the group's slots until it is acknowledged, also while it waits for a retry. So
a delivery must have fewer than `group_limit` unfinished items ahead, which with a limit of 1 is FIFO order.

An item is certainly unfinished until an ack of its last delivery is invoked. Fencing tokens order deliveries.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from jepsen_tests.clients.worker import Outcome, Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key
from raftcoord import CallTimeout, NotConnected, UnsupportedVersion

PUT: Final = "put_grouped"  # the value is [group, items]
PUT_UNGROUPED: Final = "put_ungrouped"  # the same, with the group None
CLAIM: Final = "claim_grouped"  # the result is [item, fencing token, group]
ACK: Final = "ack_grouped"  # the value is the result of the claim
NACK: Final = "nack_grouped"
FINAL_DRAIN: Final = "drain_grouped_finally"  # the result has a list of claims for each batch
LIMITS: Final = {"ordered": 1, "limited": 2}  # by the queue's name prefix
UNGROUPED: Final = "ungrouped"  # the name prefix of the queues that stand in before cluster version 9
GROUPS: Final = ("a", "a", "a", "b", "b", "c")  # uneven, so that one group has a backlog
WAIT_S: Final = 0.1
WORK_S: Final = (0.0, 0.0, 0.02, 0.1)
RETRY_DELAYS_S: Final = (0.0, 0.02, 0.1)
_FUNCTIONS: Final = frozenset({PUT, PUT_UNGROUPED, CLAIM, ACK, NACK, FINAL_DRAIN})
_DRAIN_WAIT_S: Final = 5.0  # far beyond any retry delay
_DRAINED_AT: Final = 2**62  # after every call; the history of a restored cluster has a clock of its own


class Groups:
    """Puts, claims and retries grouped items, on queues with a limit of 1 and of 2."""

    description = "grouped items, delivered in order and within their limit"

    async def step(self, worker: Worker) -> None:
        act = _put if worker.rng.random() < 0.45 else _claim
        prefix = worker.rng.choice(sorted(LIMITS))
        key = worker.key(prefix)  # a step makes up to two calls, on one of two queues
        if not worker.take_call_budget(key):
            return
        options: dict[str, Any] = {"group_limit": LIMITS[prefix], "retry_delay": 0}
        outcome = await act(worker, await worker.objects.make_handle("Queue", key, **options), key)
        if isinstance(outcome.result, UnsupportedVersion):  # keep up the load until the cluster is upgraded
            key = worker.key(UNGROUPED)
            await act(worker, await worker.objects.make_handle("Queue", key, retry_delay=0), key)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Drain every queue."""
        for key in sorted(set().union(*(keys.get(f, set()) for f in _FUNCTIONS))):
            await worker.call(FINAL_DRAIN, key, None, _drain(await worker.objects.make_handle("Queue", key)))

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        for key, key_calls in group_by_key(calls, _FUNCTIONS).items():
            drains = [call for call in key_calls if call.f == FINAL_DRAIN and call.type == "ok"]
            if drains:
                yield from _Checker(key_calls, drains[0]).problems()
            else:
                yield Problem(what=key, text="the final drain failed", is_proven=False)


async def _put(worker: Worker, queue: Any, key: str) -> Outcome:
    group = None if key.startswith(UNGROUPED) else worker.rng.choice(GROUPS)
    items = [worker.new_value()]
    if worker.rng.random() < 0.2 and hasattr(queue, "put_many"):  # the HTTP API has no `put_many`
        items.append(worker.new_value())
        work = worker.objects.invoke(queue.put_many, items, group=group)
    else:
        work = worker.objects.invoke(queue.put, items[0], group=group)
    return await worker.call(PUT if group else PUT_UNGROUPED, key, [group, items], work)


async def _claim(worker: Worker, queue: Any, key: str) -> Outcome:
    """Claim an item, hold it briefly, and then acknowledge or retry it."""
    objects, rng = worker.objects, worker.rng
    claim: Any = None

    async def take() -> list[Any]:
        nonlocal claim
        claim = await objects.invoke(queue.claim, timeout=worker.timeout_s(WAIT_S))
        return [await objects.get_attribute(claim, name) for name in ("value", "fence", "group")]

    claimed = await worker.call(CLAIM, key, None, take())
    if claimed.is_ok:
        await asyncio.sleep(rng.choice(WORK_S))
        if rng.random() < 0.75:
            await worker.call(ACK, key, claimed.result, objects.invoke(claim.ack))
        else:
            work = objects.invoke(claim.nack, rng.choice(RETRY_DELAYS_S))
            await worker.call(NACK, key, claimed.result, work)
    return claimed


async def _drain(queue: Any) -> list[list[Any]]:
    """Claim whatever is ready and acknowledge it, until nothing is left or the rest is stuck.

    `get` refuses grouped items, and old cluster versions lack `claim_many`. The final client uses asyncio.
    """
    batches = []
    while await queue.qsize():
        claims: list[Any] = []
        try:
            while True:
                claims.append(await queue.claim(timeout=0 if claims else _DRAIN_WAIT_S))
        except CallTimeout as error:
            if isinstance(error, NotConnected):  # it says nothing about the queue
                raise
        if not claims:
            break
        batches.append([[claim.value, claim.fence, claim.group] for claim in claims])
        await asyncio.gather(*(claim.ack() for claim in claims))
    return batches


class _Delivery(NamedTuple):
    """One claim of an item. `granted_by` is a time by which the claim had been granted."""

    item: int
    fence: int
    group: str | None
    granted_by: int
    call: Call


def _delivery_of(claim: Call) -> _Delivery:
    item, fence, group = claim.result
    return _Delivery(item, fence, group, claim.returned_at or 0, claim)


@dataclass(slots=True)
class _Item:
    """What the history says about one item.

    Attributes:
        position: its index in its put.
        fences: the fencing tokens of its known deliveries.
        unfinished_until: when the first ack that may have finished it was invoked.
    """

    put: Call
    position: int
    fences: set[int] = field(default_factory=set)
    unfinished_until: float = math.inf

    def was_put_before(self, other: _Item) -> bool:
        if self.put is other.put:
            return self.position < other.position
        return self.put.returned_at is not None and self.put.returned_at < other.put.called_at


class _Checker:
    """The checker for all calls on one queue."""

    def __init__(self, calls: Sequence[Call], final: Call) -> None:
        self._final = final
        self._limit = next((LIMITS[one] for one in LIMITS if final.key.startswith(one)), math.inf)
        self._items = {
            item: _Item(call, position)
            for call in calls
            if call.f in (PUT, PUT_UNGROUPED) and call.type != "fail"
            for position, item in enumerate(call.value[1])
        }
        self._acks = [call for call in calls if call.f == ACK and call.type != "fail"]
        claims = [call for call in calls if call.f == CLAIM and call.type == "ok"]
        drained = [
            _Delivery(item, fence, group, _DRAINED_AT + 2 * number, final)
            for number, batch in enumerate(final.result)
            for item, fence, group in batch
        ]
        self._deliveries = [*map(_delivery_of, claims), *drained]
        for delivery in self._deliveries:
            if item := self._items.get(delivery.item):
                item.fences.add(delivery.fence)
        # An ack proves no delivery: in a history that ends at a backup, the backup may lack its claim.
        endings = [(ack.value[0], ack.value[1], ack.called_at) for ack in self._acks]
        endings += [(one.item, one.fence, one.granted_by + 1) for one in drained]  # after the whole batch
        for number, fence, invoked_at in endings:
            if (item := self._items.get(number)) and fence >= max(item.fences, default=0):
                item.unfinished_until = min(item.unfinished_until, invoked_at)

    def problems(self) -> Iterator[Problem]:
        """Yield the first problem, if any. The later checks rely on `_strays`."""
        yield from islice(chain(self._strays(), self._redeliveries(), self._overruns(), self._losses()), 1)

    def _strays(self) -> Iterator[Problem]:
        for one in self._deliveries:
            if one.item not in self._items or self._items[one.item].put.value[0] != one.group:
                yield self._problem(
                    f"{one.item} came from group {one.group}, but was never put there", one.call
                )

    def _redeliveries(self) -> Iterator[Problem]:
        for ack in self._acks:
            item, fence, _ = ack.value
            if ack.type == "ok" and fence < max(self._items[item].fences):
                yield self._problem(f"{item} was delivered again although it was acknowledged", ack)

    def _overruns(self) -> Iterator[Problem]:
        for one in sorted(self._deliveries, key=lambda one: one.fence):
            delivered = self._items[one.item]
            ahead = {
                number: item
                for number, item in self._items.items()
                if item is not delivered
                and item.put.value[0] == one.group
                and (item.was_put_before(delivered) or min(item.fences, default=math.inf) < one.fence)
                and (item.unfinished_until > one.granted_by or max(item.fences, default=0) > one.fence)
            }
            if len(ahead) >= self._limit:
                text = (
                    f"{one.item} of group {one.group} was delivered while {sorted(ahead)} ahead of it "
                    f"had not finished; the limit is {self._limit}"
                )
                yield self._problem(text, *(item.put for item in ahead.values()), delivered.put, one.call)

    def _losses(self) -> Iterator[Problem]:
        """A leaked slot shows here too, because the final client cannot claim the group's items."""
        for number, item in self._items.items():
            # A put is atomic, so one item proves that a put with an unknown outcome took effect.
            has_effect = item.put.type == "ok" or any(self._items[one].fences for one in item.put.value[1])
            if has_effect and item.unfinished_until == math.inf:
                text = f"{number} is lost, or its group is stuck: it was neither acknowledged nor drained"
                yield Problem(what=item.put.key, text=text, calls=[item.put, self._final], lost=item.put)

    def _problem(self, text: str, *calls: Call) -> Problem:
        return Problem(what=self._final.key, text=text, calls=[*calls])


WORKLOAD: Final = Groups()
