"""Rows for queues: each kind of job, each way to consume or end it, and the calls on one group."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final

import raftcoord
from benchmarks.width.turn import Family, Turn, blocking, on_loop
from raftcoord import aio

VALUE: Final = b"x" * 256
BATCH: Final = 100
_TRACE: Final = {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"}
_PUT_ITEMS_MAX: Final = 1000
_TRANSACTION_ACKS_MAX: Final = 64

Handler = Callable[[aio.Claim[Any]], Awaitable[None]]
Consumer = Callable[[aio.Queue[Any], Handler, int], Awaitable[None]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Jobs:
    """A kind of job: the options of its queue and of its `put`, and the number of groups."""

    value: object = VALUE
    queue: Mapping[str, Any] = field(default_factory=dict)
    put: Mapping[str, Any] = field(default_factory=dict)
    groups: int = 0

    async def fill(self, name: str, count: int) -> aio.Queue[Any]:
        """Return a new queue with `count` such jobs. Its dead-letter queue is NAME-dead."""
        queue: aio.Queue[Any] = aio.Queue(name, **self.options(name))
        step = -(-count // self.groups) if self.groups else _PUT_ITEMS_MAX
        puts = (
            queue.put_many(
                [self.value] * min(step, count - first),
                group=first // step if self.groups else None,
                **self.put,
            )
            for first in range(0, count, step)
        )
        await asyncio.gather(*puts)
        return queue

    def options(self, name: str) -> dict[str, Any]:
        return {**self.queue, "dead_letter": f"{name}-dead"} if self.queue else {}


PLAIN: Final = Jobs()
PRODUCTION: Final = Jobs(queue={"deliveries_max": 5, "time_limit": 600}, put={"headers": _TRACE})
RETRIED: Final = Jobs(queue={"deliveries_max": 5, "retry_delay": 600})
_KINDS: Final = {
    "plain": PLAIN,
    "headers": Jobs(put={"headers": _TRACE}),
    "priority": Jobs(put={"priority": 5}),
    "production": PRODUCTION,
    "TTL": Jobs(put={"ttl": 600}),
    "500 groups": Jobs(groups=500),
}


@on_loop
async def prepare(turn: Turn, jobs: Jobs, count: int) -> None:
    await jobs.fill(turn.name, count)


async def _drop(queue: aio.Queue[Any]) -> None:
    """Free what a turn has left, so that later turns find a store of the same size."""
    await queue.clear()
    await aio.Queue(f"{queue.name!s}-dead").clear()


async def _prefetch(queue: aio.Queue[Any], handler: Handler, count: int) -> None:
    async for claim in queue.claims(0, prefetch=BATCH):
        with contextlib.suppress(ValueError):
            async with claim:
                await handler(claim)


async def _work(queue: aio.Queue[Any], handler: Handler, count: int) -> None:
    await queue.work(handler, concurrency=50, timeout=0)


async def _one_by_one(queue: aio.Queue[Any], handler: Handler, count: int) -> None:
    for _ in range(count):
        async with queue.claim() as claim:
            await handler(claim)


async def _claim_many(queue: aio.Queue[Any], handler: Handler, count: int, *, is_atomic: bool) -> None:
    async def ack_all(transaction: aio.Transaction) -> None:
        for claim in batch:
            transaction.ack(claim)

    while count:
        async with await queue.claim_many(_TRANSACTION_ACKS_MAX) as batch:
            for claim in batch:
                await handler(claim)
            count -= len(batch)
            if is_atomic:
                await aio.get_client().transact(ack_all)
            else:
                await asyncio.gather(*(claim.ack() for claim in batch))


async def _succeed(claim: aio.Claim[Any]) -> None:
    pass


async def _read_identity(claim: aio.Claim[Any]) -> None:
    assert claim.id
    assert claim.enqueued_at
    assert claim.key is None


async def _fail(claim: aio.Claim[Any]) -> None:
    raise ValueError("the service is down")


@on_loop
async def _consume(turn: Turn, consumer: Consumer, jobs: Jobs, end: Handler = _succeed) -> None:
    queue, values = await jobs.fill(turn.name, turn.count), []

    async def handler(claim: aio.Claim[Any]) -> None:
        values.append(claim.value)
        await end(claim)

    with turn.timed():
        await consumer(queue, handler, turn.count)
    assert len(values) == turn.count, len(values)
    assert end not in (_succeed, _read_identity) or not await queue.unfinished()
    await _drop(queue)


@blocking
def _consume_blocking(turn: Turn, jobs: Jobs, threads: int = 0) -> None:
    prepare(turn, jobs, turn.count)
    queue: raftcoord.Queue[Any] = raftcoord.Queue(turn.name, **jobs.options(turn.name))
    values: list[object] = []
    with turn.timed():
        if threads:
            queue.work(lambda claim: values.append(claim.value), concurrency=threads, timeout=0)
        else:
            for claim in queue.claims(0, prefetch=BATCH):
                with claim:
                    values.append(claim.value)
    assert len(values) == turn.count, len(values)


@on_loop
async def _list(turn: Turn, /, **selection: Any) -> None:
    queue = await Jobs(groups=1 if selection else 0).fill(turn.name, turn.count)
    with turn.timed():
        items = [item async for item in queue.items(**selection)]
    assert len(items) == turn.count, len(items)
    await _drop(queue)


@on_loop
async def _clear(turn: Turn, group: int | None) -> None:
    queue = await Jobs(groups=1).fill(turn.name, turn.count)
    with turn.timed():
        assert await (queue.clear() if group is None else queue.clear_group(group)) == turn.count


@on_loop
async def _requeue(turn: Turn, /, **selection: Any) -> None:
    queue = await Jobs(queue={"group_limit": BATCH}, groups=1).fill(turn.name, turn.count)
    await _work(queue, lambda claim: claim.reject(), turn.count)
    with turn.timed():
        assert await queue.requeue_dead_letters(**selection) == turn.count
    await _drop(queue)


async def _first_item(queue: aio.Queue[Any], group: int) -> bool:
    return bool([item async for item in queue.items(group=group)])


@on_loop
async def _per_group(
    turn: Turn, call: Callable[[aio.Queue[Any], int], Awaitable[object]], claims: int = 0, waiting: int = 0
) -> None:
    """Call once for each of some small groups, in a queue that also has other claims or waiting items."""
    queue: aio.Queue[Any] = aio.Queue(turn.name, **RETRIED.options(turn.name))
    held: list[object] = []
    if claims:
        await RETRIED.fill(turn.name, claims := turn.scaled(claims))
        while claims:
            held.append(batch := await queue.claim_many(min(claims, 1000)))
            claims -= len(batch)
    await asyncio.gather(*(queue.put(VALUE, group=group, key=group) for group in range(turn.count)))
    for _ in range(turn.count):
        await (await queue.claim()).nack()
    if waiting:
        await replace(RETRIED, put=PRODUCTION.put).fill(turn.name, turn.scaled(waiting))
    await asyncio.gather(*(queue.put(VALUE, group=group) for group in range(turn.count)))
    with turn.timed():
        for group in range(turn.count):
            assert await call(queue, group)
    await queue.delete()
    await _drop(aio.Queue(f"{turn.name}-dead"))


@on_loop
async def _per_job(
    turn: Turn, call: Callable[[aio.Queue[Any], aio.QueueItem[Any]], Awaitable[bool]], waiting: int = 0
) -> None:
    """Call once for each of some failed jobs, which have a key and a group each, behind other items."""
    queue: aio.Queue[Any] = aio.Queue(turn.name, **RETRIED.options(turn.name))
    await asyncio.gather(*(queue.put(VALUE, group=group, key=group) for group in range(turn.count)))
    for _ in range(turn.count):
        await (await queue.claim()).nack()
    items = [item async for item in queue.items(delayed=True)]
    assert len(items) == turn.count, len(items)
    if waiting:
        await RETRIED.fill(turn.name, turn.scaled(waiting))
    with turn.timed():
        for item in items:
            assert await call(queue, item)
    await queue.delete()
    await _drop(aio.Queue(f"{turn.name}-dead"))


@on_loop
async def _requeue_small_group(turn: Turn, others: int = 0) -> None:
    """Requeue the single dead letter of each of some groups, from behind other dead letters."""
    queue: aio.Queue[Any] = aio.Queue(turn.name, **RETRIED.options(turn.name))
    if others:
        await RETRIED.fill(turn.name, turn.scaled(others))
    await asyncio.gather(*(queue.put(VALUE, group=group) for group in range(turn.count)))
    await _work(queue, lambda claim: claim.reject(), turn.count)
    with turn.timed():
        for group in range(turn.count):
            assert await queue.requeue_dead_letters(group=group) == 1
    await _drop(queue)


def _endings(consumer: Consumer) -> dict[str, Callable[[Turn], None]]:
    last_delivery = Jobs(queue={"deliveries_max": 1})
    row = partial(_consume, consumer=consumer, jobs=RETRIED)
    return {
        "success": row,
        "failure": partial(row, end=_fail),
        "failure, dead-lettered": partial(row, end=_fail, jobs=last_delivery),
        "snooze": partial(row, end=lambda claim: claim.snooze(600)),
        "reject": partial(row, end=lambda claim: claim.reject("invalid")),
    }


_GROUP_CALLS: Final[dict[str, Callable[[aio.Queue[Any], int], Awaitable[object]]]] = {
    "skip": lambda queue, group: queue.skip(group),
    "clear_group": lambda queue, group: queue.clear_group(group),
    "items(group=)": _first_item,
}
_JOB_CALLS: Final[dict[str, Callable[[aio.Queue[Any], aio.QueueItem[Any]], Awaitable[bool]]]] = {
    "cancel(key=)": lambda queue, item: queue.cancel(key=item.key),
    "cancel(id=)": lambda queue, item: queue.cancel(id=item.job_id),
    "reschedule(id=)": lambda queue, item: queue.reschedule(600, id=item.job_id),
    "skip(id=)": lambda queue, item: queue.skip(str(item.group), id=item.job_id),
}
_QUEUE_SIZES: Final = {
    "": {},
    ", beside 5,000 claims": {"claims": 5000},
    ", beside 20,000 items": {"waiting": 20_000},
}

FAMILIES: Final = (
    Family(
        "prefetched job",
        5000,
        {name: partial(_consume, consumer=_prefetch, jobs=jobs) for name, jobs in _KINDS.items()}
        | {
            "claim_many, one transaction": partial(
                _consume, consumer=partial(_claim_many, is_atomic=True), jobs=PLAIN
            ),
            "claim_many, an ack each": partial(
                _consume, consumer=partial(_claim_many, is_atomic=False), jobs=PLAIN
            ),
            "blocking": partial(_consume_blocking, jobs=PLAIN),
            "reads its id": partial(_consume, consumer=_prefetch, jobs=PLAIN, end=_read_identity),
        },
    ),
    Family(
        "job in work",
        3000,
        {
            name: partial(_consume, consumer=_work, jobs=_KINDS[name])
            for name in ("plain", "production", "500 groups")
        }
        | {
            "blocking, 50 threads": partial(_consume_blocking, jobs=PLAIN, threads=50),
            "reads its id": partial(_consume, consumer=_work, jobs=PLAIN, end=_read_identity),
        },
    ),
    Family("end of a prefetched job", 600, _endings(_prefetch)),
    Family("end of a job in work", 1000, _endings(_work)),
    Family(
        "single job",
        150,
        {
            "plain": partial(_consume, consumer=_one_by_one, jobs=PLAIN),
            "production": partial(_consume, consumer=_one_by_one, jobs=PRODUCTION),
            "grouped": partial(_consume, consumer=_one_by_one, jobs=Jobs(groups=1)),
        },
    ),
    Family("listed item", 5000, {"items()": _list, "items(group=)": partial(_list, group=0)}),
    Family(
        "cleared item",
        10_000,
        {"clear": partial(_clear, group=None), "clear_group": partial(_clear, group=0)},
    ),
    Family("requeued item", 1500, {"all": _requeue, "one group": partial(_requeue, group=0)}),
    Family(
        "call on a small group",
        10,
        {"cancel(key=)": partial(_per_group, call=lambda queue, group: queue.cancel(key=group))}
        | {
            name + size: partial(_per_group, call=call, **others)
            for name, call in _GROUP_CALLS.items()
            for size, others in _QUEUE_SIZES.items()
        }
        | {
            "requeue": _requeue_small_group,
            "requeue, beside 5,000 dead": partial(_requeue_small_group, others=5000),
        },
    ),
    Family(
        "call on one job",
        10,
        {
            name + size: partial(_per_job, call=call, waiting=waiting)
            for name, call in _JOB_CALLS.items()
            for size, waiting in (("", 0), (", beside 20,000 items", 20_000))
        },
    ),
)
