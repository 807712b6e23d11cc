"""Batch workload: `claim_many` on a `QueueGroup` loses no item, and gives an item to one consumer at a time.

A claim that is acknowledged or nacked successfully was held until that call, so its item was not delivered
again earlier. Any other claim may have ended at any time, with its session or with its batch. Fencing tokens
order the deliveries of an item.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Final, NamedTuple

from jepsen_tests.clients.worker import Worker
from jepsen_tests.history import Call
from jepsen_tests.workloads.job_ids import Sighting, check_job_ids, job_id_of
from jepsen_tests.workloads.queue import drain
from jepsen_tests.workloads.workload import Finding, Problem, group_by_key

PUT: Final = "put_many"  # the value is [queue, priority, items]
CLAIM: Final = "claim_many"  # the value is [queues, count], and the result is a list of `Delivery`
ACK: Final = "ack_batched"  # the value is [item, fencing token]
NACK: Final = "nack_batched"
FINAL_DRAIN: Final = "drain_group_finally"  # the result maps each queue to its items
QUEUES: Final = ("a", "b", "c")
PRIORITIES: Final = (0, 0, 1, 5)
WAIT_S: Final = 0.3
WORK_S: Final = (0.0, 0.0, 0.02, 0.2)
_PUT_ITEMS_MAX: Final = 3
_CLAIMED_ITEMS_MAX: Final = 6
_ENDINGS: Final = (ACK, ACK, ACK, ACK, NACK, None)  # None leaves the item for the batch to requeue


class Delivery(NamedTuple):
    """One claim of a batch."""

    queue: str
    item: int
    fence: int
    deliveries: int
    job_id: str | None = None


class Batches:
    """Claims batches from two or three queues, which each call lists in its own order."""

    description = "claim_many on several queues"

    async def step(self, worker: Worker) -> None:
        key = worker.key("group")
        if worker.take_call_budget(key):
            await (_put if worker.rng.random() < 0.6 else _claim)(worker, key)

    async def final_read(self, worker: Worker, keys: dict[str, set[str]]) -> None:
        """Drain every queue."""
        for key in sorted(keys.get(PUT, set()) | keys.get(CLAIM, set())):
            await worker.call(FINAL_DRAIN, key, None, _drain_all(worker, key))

    def check(self, calls: Sequence[Call]) -> Iterable[Finding]:
        claims = (call for call in calls if call.f == CLAIM and call.type == "ok")
        deliveries = ((call, Delivery(*fields)) for call in claims for fields in call.result)
        yield from check_job_ids(Sighting(call, one.item, one.job_id) for call, one in deliveries)
        for key, key_calls in group_by_key(calls, {PUT, CLAIM, ACK, NACK, FINAL_DRAIN}).items():
            drains = [call for call in key_calls if call.f == FINAL_DRAIN and call.type == "ok"]
            if drains:
                yield from _Group(key_calls, drains[0]).problems()
            else:
                yield Problem(what=key, text="the final drain failed", is_proven=False)


async def _queue(worker: Worker, key: str, name: str) -> Any:
    return await worker.objects.make_handle("Queue", f"{key}.{name}", needs=("claim_many",))


async def _put(worker: Worker, key: str) -> None:
    name, priority = worker.rng.choice(QUEUES), worker.rng.choice(PRIORITIES)
    items = [worker.new_value() for _ in range(worker.rng.randint(1, _PUT_ITEMS_MAX))]
    queue = await _queue(worker, key, name)
    work = worker.objects.invoke(queue.put_many, items, priority=priority)
    await worker.call(PUT, key, [name, priority, items], work)


async def _claim(worker: Worker, key: str) -> None:
    """Claim a batch, hold it briefly, end most of its claims, and leave its block."""
    objects, rng = worker.objects, worker.rng
    names, count = rng.sample(QUEUES, rng.randint(2, len(QUEUES))), rng.randint(1, _CLAIMED_ITEMS_MAX)
    group = await objects.make_handle("QueueGroup", [f"{key}.{name}" for name in names])
    batch: Any = None

    async def take() -> list[Delivery]:
        nonlocal batch
        batch = await objects.invoke(group.claim_many, count, timeout=worker.timeout_s(WAIT_S))
        return [await _describe(worker, claim) for claim in batch]

    claimed = await worker.call(CLAIM, key, [names, count], take(), requests=2)
    if claimed.is_ok:
        await asyncio.sleep(rng.choice(WORK_S))
        for claim, delivery in zip(batch, claimed.result, strict=True):
            if f := rng.choice(_ENDINGS):
                work = objects.invoke(claim.ack) if f == ACK else objects.invoke(claim.nack, 0)
                if not (await worker.call(f, key, [delivery.item, delivery.fence], work)).is_ok:
                    break
    if batch is not None:
        await objects.invoke(getattr(batch, "__aexit__", None) or batch.__exit__, None, None, None)


async def _describe(worker: Worker, claim: Any) -> Delivery:
    attributes = "name", "value", "fence", "deliveries"
    name, item, fence, deliveries = [await worker.objects.get_attribute(claim, one) for one in attributes]
    return Delivery(name.rpartition(".")[2], item, fence, deliveries, job_id_of(claim))


async def _drain_all(worker: Worker, key: str) -> dict[str, list[int]]:
    return {name: await drain(worker, await _queue(worker, key, name)) for name in QUEUES}


class _Group:
    """The checker for all calls on one set of queues."""

    def __init__(self, calls: Sequence[Call], final: Call) -> None:
        self._final = final
        self._calls = [call for call in calls if call.type != "fail"]
        self._puts = {item: call for call in self._calls if call.f == PUT for item in call.value[2]}
        self._batches = [
            (call, [Delivery(*fields) for fields in call.result])
            for call in self._calls
            if call.f == CLAIM and call.type == "ok"
        ]
        self._left = Counter(chain(*final.result.values()))

    def problems(self) -> Iterator[Problem]:
        """Yield the first problem, if any. The later checks rely on `_strays`."""
        yield from islice(
            chain(self._strays(), self._wrong_batches(), self._redeliveries(), self._losses()), 1
        )

    def _strays(self) -> Iterator[Problem]:
        seen = [(call, one.queue, one.item) for call, batch in self._batches for one in batch]
        seen += [(self._final, name, item) for name, items in self._final.result.items() for item in items]
        for call, name, item in seen:
            if item not in self._puts or self._puts[item].value[0] != name:
                yield self._problem(f"{item} came from {name}, but was never put there", call)
            elif self._left[item] > 1:
                yield self._problem(f"{item} is in {name} {self._left[item]} times", self._puts[item])

    def _wrong_batches(self) -> Iterator[Problem]:
        for call, batch in self._batches:
            names, count = call.value
            is_in_group = all(one.queue in names for one in batch)
            if not (is_in_group and 1 <= len({one.item for one in batch}) == len(batch) <= count):
                yield self._problem(f"expected 1 to {count} different items from {names}: {call}", call)
                continue
            ranks = [(-self._puts[one.item].value[1], names.index(one.queue)) for one in batch]
            if ranks != sorted(ranks):
                puts = [self._puts[one.item] for one in batch]
                yield self._problem(f"not ordered by priority, then by queue: {call}", *puts, call)

    def _redeliveries(self) -> Iterator[Problem]:
        """Check what happened to each item after a successful `ack` or `nack`."""
        deliveries: dict[int, list[tuple[Call, Delivery]]] = {}
        for call, batch in self._batches:
            for one in batch:
                deliveries.setdefault(one.item, []).append((call, one))
        for end in (call for call in self._calls if call.f in (ACK, NACK) and call.type == "ok"):
            item, fence = end.value
            if end.f == ACK and item in self._left:
                yield self._problem(f"{item} was acknowledged, but is still in its queue", end)
            counted = max((one.deliveries for _, one in deliveries[item] if one.fence == fence), default=0)
            for call, one in deliveries[item]:
                if one.fence <= fence:
                    continue
                if end.f == ACK or (call.returned_at or 0) < end.called_at:
                    yield self._problem(
                        f"{item} was delivered although it was held or acknowledged", end, call
                    )
                elif one.deliveries <= counted:
                    yield self._problem(f"a nacked delivery of {item} was not counted", end, call)
        for item, some in deliveries.items():
            if len({one.fence for _, one in some}) < len(some):
                calls = [call for call, _ in some]
                yield self._problem(f"{item} was delivered twice with the same fencing token", *calls)

    def _losses(self) -> Iterator[Problem]:
        acknowledged = {call.value[0] for call in self._calls if call.f == ACK}
        delivered = {one.item for _, batch in self._batches for one in batch}
        for put in (call for call in self._calls if call.f == PUT):
            items = {*put.value[2]}
            # `put_many` is atomic, so one item proves that a put with an unknown outcome took effect.
            has_effect = put.type == "ok" or any(item in delivered or item in self._left for item in items)
            if has_effect and (lost := items - acknowledged - self._left.keys()):
                text = f"lost without an acknowledgment: {sorted(lost)}"
                yield Problem(what=put.key, text=text, calls=[put, self._final], lost=put)

    def _problem(self, text: str, *calls: Call) -> Problem:
        return Problem(what=self._final.key, text=text, calls=[*calls])


WORKLOAD: Final = Batches()
