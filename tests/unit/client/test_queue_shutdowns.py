"""Each way in which a worker shuts down leaves its queue healthy."""

import asyncio
import contextlib

import pytest

from raftcoord import aio
from raftcoord.brokers.prefetch import return_claim
from raftcoord.objects.client.at_exit import release_all_except
from raftcoord.objects.queue.replica.summary import FAILURE_STREAK_MIN
from tests.support.fake_replica import on_jumping_time
from tests.support.server_harness import serving


def connect(addresses, **options):
    return aio.Client(addresses, set_as_default=False, **on_jumping_time(options))


@contextlib.asynccontextmanager
async def queue_in(directory, deliveries_max, **options):
    async with serving(directory) as server, connect(server.config.listen, **options) as client:
        yield aio.Queue(
            "jobs", client=client, deliveries_max=deliveries_max, dead_letter=False, retry_delay="1h"
        )


def raising(kind):
    async def deliver(jobs):
        with pytest.raises(kind):
            async with jobs.claim():
                raise kind

    return deliver


class Shutdown(SystemExit):
    pass


async def cancel(jobs):
    async def work():
        async with jobs.claim():
            asyncio.current_task().cancel()
            await asyncio.sleep(1)

    await asyncio.wait([asyncio.create_task(work())])


async def interrupt_batch(jobs):
    with pytest.raises(SystemExit):
        async with await jobs.claim_many(2) as batch:
            raise SystemExit(len([claim.value for claim in batch]))


async def close_client(jobs):
    async with connect(jobs.client.addresses) as client:
        claim = await aio.Queue("jobs", client=client).claim()
        assert claim.value is not None


async def exit_with_daemon_thread(jobs):
    async with connect(jobs.client.addresses) as client:
        claim = await aio.Queue("jobs", client=client).claim()
        assert claim.value is not None
        await release_all_except(client, lambda owner: False)


async def stop_broker(jobs):
    claim = await jobs.claim()
    assert claim.value is not None
    await return_claim(claim)


SHUTDOWNS = {
    **{kind.__name__: raising(kind) for kind in (SystemExit, Shutdown, KeyboardInterrupt, GeneratorExit)},
    **{
        each.__name__: each
        for each in (cancel, interrupt_batch, close_client, exit_with_daemon_thread, stop_broker)
    },
}


@pytest.mark.parametrize(("deliveries_max", "record_failures"), [(1, True), (1, False), (3, True)])
async def test_exceptions_make_a_queue_fail_and_shutdowns_do_not(tmp_path, deliveries_max, record_failures):
    async with queue_in(tmp_path, deliveries_max, record_failures=record_failures) as jobs:
        for how, deliver in {**SHUTDOWNS, "exception": raising(ValueError)}.items():
            for _ in range(FAILURE_STREAK_MIN):
                await jobs.put_many(["job"] * 2)
                async with connect(jobs.client.addresses, record_failures=record_failures) as worker:
                    await deliver(aio.Queue("jobs", client=worker))
            assert ((await jobs.status()).unfinished_s is not None) == (how == "exception"), how


async def time_out(jobs):
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(None) as limit, jobs.claim():
            limit.reschedule(0)
            await asyncio.sleep(1)


@pytest.mark.parametrize("record_failures", [True, False])
async def test_jobs_that_all_time_out_under_asyncio_make_a_queue_fail(tmp_path, record_failures):
    async with queue_in(tmp_path, 3, record_failures=record_failures) as jobs:
        await jobs.put_many(["job"] * (FAILURE_STREAK_MIN + 1))
        for _ in range(FAILURE_STREAK_MIN + 1):
            await time_out(jobs)
        assert (await jobs.status()).unfinished_s is not None


async def test_shutdown_does_not_count_after_an_earlier_timeout_and_a_success(tmp_path):
    async with queue_in(tmp_path, 3) as jobs:
        await jobs.put_many(["job"] * (2 * FAILURE_STREAK_MIN + 2))
        await time_out(jobs)
        await (await jobs.claim()).ack()
        with pytest.raises(SystemExit):
            async with await jobs.claim_many(2 * FAILURE_STREAK_MIN) as batch:
                raise SystemExit(len([claim.value for claim in batch]))
        assert (await jobs.status()).unfinished_s is None


async def test_interruption_reveals_no_exception_text_if_failures_are_not_recorded(tmp_path):
    async with queue_in(tmp_path, 2, record_failures=False) as jobs:
        await jobs.put("job")
        with pytest.raises(SystemExit):
            async with jobs.claim():
                raise SystemExit("secret")
        [item] = [item async for item in jobs.items()]
        assert item.last_failure[-3:] == ("", "", "The worker was interrupted.")
