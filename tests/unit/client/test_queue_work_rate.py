"""`Queue.work(rate=…)`, against a replica in this process and in virtual time."""

import asyncio
import itertools

import pytest

from raftcoord import aio
from raftcoord.objects.limit.operations import Take
from raftcoord.objects.queue import operations as ops
from tests.support.autojump_loop import let_pass, until

pytestmark = pytest.mark.parametrize("form", ["asyncio"])
slots = pytest.mark.parametrize("concurrency", [1, 4])


class Rated:
    """Workers with their own clients and one limit.

    Attributes:
        starts: the time, value and delivery count of each job.
    """

    def __init__(self, rig, limit=1, per="1s", burst=1):
        self._rig, self._arguments, self._burst = rig, ("api", limit, per), burst
        self.starts, self.queues, self.tasks = [], [], []
        self.limit = self.limit_of(rig.jobs)

    def limit_of(self, queue):
        return aio.RateLimit(*self._arguments, client=queue.client, burst=self._burst)

    async def record(self, claim):
        self.starts.append((asyncio.get_running_loop().time(), claim.value, claim.deliveries))

    def work(self, handler=None, **options):
        self.queues.append(queue := self._rig.queue())
        self.tasks.append(self._rig.work(handler or self.record, queue, rate=self.limit_of(queue), **options))
        return self.tasks[-1]

    async def until_started(self, count):
        async with asyncio.timeout(120):
            while len(self.starts) < count:
                await let_pass(0.05)

    async def stop(self):
        for queue in self.queues:
            queue.stop_claims()
        await asyncio.gather(*self.tasks)

    @property
    def gaps_s(self):
        return [later[0] - earlier[0] for earlier, later in itertools.pairwise(self.starts)]


@slots
async def test_each_delivery_takes_one_permit(rig, concurrency):
    async def fail_once(claim):
        if claim.deliveries == 1:
            raise ValueError("no")

    await rig.fill(3, retry_delay=0)
    rated = Rated(rig, 10, "10h", burst=10)
    await rated.work(fail_once, concurrency=concurrency, timeout=0)
    assert await rig.left() == {}
    assert [await rated.limit.acquire(timeout=0) for _ in range(5)] == [True] * 4 + [False]


@slots
@pytest.mark.parametrize("workers", [1, 3])
async def test_jobs_start_at_the_full_rate_with_few_claims(rig, concurrency, workers):
    await rig.fill(12)
    rated = Rated(rig)
    for _ in range(workers):
        rated.work(concurrency=concurrency)
    await rated.until_started(12)
    await rated.stop()
    assert rated.gaps_s == pytest.approx([1] * 11, abs=0.1)
    assert len(rig.of(ops.Claim, ops.ClaimMany)) <= 3 * (12 + workers)


@slots
async def test_idle_workers_take_no_permits_and_save_none(rig, concurrency):
    rated = Rated(rig)
    for _ in range(3):
        rated.work(concurrency=concurrency)
    for count in 4, 8:
        await let_pass(5)
        rig.sent.clear()
        await let_pass(5)
        assert not rig.of(Take)
        await rig.fill(4)
        await rated.until_started(count)
    await rated.stop()
    assert min(rated.gaps_s) > 0.9


@slots
async def test_waiting_uses_no_slot_time_limit_or_delivery(rig, concurrency):
    await rig.fill(3, time_limit="1s", deliveries_max=1, dead_letter="failed")
    rated = Rated(rig, per="5s")
    task = rated.work(concurrency=concurrency, timeout=0)
    await rated.until_started(1)
    await let_pass(2)
    assert await rig.left() == {1: 0, 2: 0}  # in the queue, and none is claimed
    await task
    assert [start[1:] for start in rated.starts] == [(0, 1), (1, 1), (2, 1)]
    assert await aio.Queue("failed", client=rig.jobs.client).qsize() == 0


async def test_worker_with_a_timeout_returns_without_waiting_for_another_permit(rig):
    await rig.fill(2)
    rated = Rated(rig, per="5s")
    await rated.work(timeout=0)
    assert asyncio.get_running_loop().time() - rated.starts[-1][0] < 1


async def test_permit_is_given_back_if_the_item_is_gone(rig):
    await rig.fill(2)
    rated = Rated(rig, per="5s")
    rated.work()
    await rated.until_started(1)
    await let_pass(1)
    assert await rig.jobs.clear() == 1
    await rig.until_waiting()
    assert await rated.limit.retry_after() == 0
    await rated.stop()


async def test_stop_ends_the_wait_and_takes_no_permit(rig):
    await rig.fill(2)
    rated = Rated(rig, per="1h")
    rated.work()
    await rated.until_started(1)
    await let_pass(1)
    async with asyncio.timeout(1):
        await rated.stop()
    await let_pass(1)
    assert await rig.left() == {1: 0}
    assert await rated.limit.retry_after() < 3600


@pytest.mark.parametrize("outage_s", [3, pytest.param(20, marks=pytest.mark.slow)])
async def test_no_burst_follows_an_outage(rig, outage_s):
    await rig.fill(10)
    rated = Rated(rig)
    for _ in range(4):
        rated.work(concurrency=4)
    await rated.until_started(2)
    await let_pass(0.3)
    await rig.replica.aclose()
    await let_pass(outage_s)
    await rig.start_replica()
    await rated.until_started(10)
    await rated.stop()
    assert min(rated.gaps_s) > 0.9


async def test_permits_from_before_a_reconnection_are_void(rig, monkeypatch):
    """Each worker gets its permit, and then cannot reach the cluster until all of them have one."""

    async def delayed(limit, cost, left_s):
        response = await take(limit, cost, left_s)
        if left_s is None and not is_back.is_set():
            holders.append(limit.client)
            await is_back.wait()
        return response

    take, holders, is_back = aio.RateLimit._take, [], asyncio.Event()
    monkeypatch.setattr(aio.RateLimit, "_take", delayed)
    await rig.fill(6)
    rated = Rated(rig)
    for _ in range(3):
        rated.work()
    await let_pass(5)
    await until(lambda: len(holders) == 3)
    for client in holders:
        client.core.disconnect("test")
    is_back.set()
    await rated.until_started(6)
    await rated.stop()
    assert min(rated.gaps_s) > 0.9


async def test_queue_group_shares_the_limit(rig):
    client, rated = rig.client(), Rated(rig)
    for name in "a", "b":
        await aio.Queue(name, client=client).put_many([name] * 2)
    group = aio.QueueGroup(["a", "b"], client=client)
    await group.work(rated.record, concurrency=4, timeout=0, rate=rated.limit_of(group))
    assert rated.gaps_s == pytest.approx([1] * 3, abs=0.1)


async def test_wrong_rate_is_refused_before_any_claim(rig):
    rated = Rated(rig)
    with pytest.raises(TypeError, match="rate must be a RateLimit, not int"):
        await rig.work(rated.record, rate=5)
    with pytest.raises(ValueError, match="same client"):
        await rig.work(rated.record, rate=rated.limit)
    assert not rig.of(ops.Claim, ops.ClaimMany)
