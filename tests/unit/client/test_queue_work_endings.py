"""What ends a `Queue.work` call or one of its requests, and what must not."""

import asyncio

import pytest

from raftcoord import QueueClosed, SessionLost
from raftcoord.objects.queue import operations as ops
from tests.support.autojump_loop import let_pass, until

asyncio_only = pytest.mark.parametrize("form", ["asyncio"])


def before_claims(queue, monkeypatch, action):
    """Await `action()` before each claim request of this handle's client."""

    async def request(operation, *arguments, **keywords):
        if isinstance(operation, ops.ClaimMany):
            await action()
        return await original(operation, *arguments, **keywords)

    original = queue.client.request
    monkeypatch.setattr(queue.client, "request", request)


@asyncio_only
async def test_end_of_the_last_job_interrupts_no_probe(rig, monkeypatch):
    async def delay():
        steps.append("asked")
        await let_pass(1)
        steps.append("sent")

    steps, queue = [], rig.queue()
    before_claims(queue, monkeypatch, delay)
    await rig.fill(6)
    await rig.work(lambda claim: let_pass(0.5), queue, concurrency=4, timeout=0)
    assert (steps.count("asked"), await rig.left()) == (steps.count("sent"), {})


@asyncio_only
async def test_void_claim_ends_a_wait_that_began_after_the_deletion(rig, monkeypatch):
    async def delete_after_the_first_grant():
        if rig.of(ops.ClaimMany):
            await rig.jobs.delete()

    queue = rig.queue()
    before_claims(queue, monkeypatch, delete_after_the_first_grant)
    await rig.fill(1)
    task = rig.work(None, queue, concurrency=2)
    await rig.until_waiting()
    rig.gate.set()
    with pytest.raises(QueueClosed):
        await asyncio.wait_for(task, 5)


@asyncio_only
async def test_request_that_fails_with_its_session_does_not_show_an_empty_queue(rig, monkeypatch):
    async def fail_once():
        if errors:
            raise errors.pop()

    errors, queue = [SessionLost("test")], rig.queue()
    before_claims(queue, monkeypatch, fail_once)
    await rig.fill(1)
    rig.gate.set()
    await rig.work(None, queue, concurrency=2, timeout=1)
    assert (errors, rig.started) == ([], [0])


@asyncio_only
async def test_timeout_is_extended_if_its_own_request_opens_a_new_session(rig):
    await rig.fill(1)
    task = rig.work(timeout=5)
    await until(lambda: rig.running)
    await rig.replica.aclose()
    await until(lambda: not rig.running)
    await rig.start_replica()
    rig.gate.set()
    await task
    assert rig.started == [0, 0]


@asyncio_only
async def test_job_that_returns_after_the_loss_of_its_claim_is_reported(rig, caplog):
    async def handler(claim):
        with pytest.raises(asyncio.CancelledError):
            await rig.gated(claim)

    await rig.fill(1, retry_delay="1h", time_limit=2)
    await rig.work(handler, timeout=0)
    assert (caplog.text.count("release_failed"), await rig.left()) == (1, {0: 1})


@asyncio_only
async def test_fatal_error_of_a_job_that_lost_its_claim_ends_the_worker(rig):
    class Fatal(BaseException):
        pass

    async def handler(claim):
        try:
            await rig.gated(claim)
        except asyncio.CancelledError:
            raise Fatal from None

    await rig.fill(1, retry_delay="1h", time_limit=2)
    with pytest.raises(Fatal):
        await rig.work(handler, timeout=0)


@asyncio_only
async def test_cancelled_worker_logs_no_failed_job(rig, caplog):
    await rig.fill(2)
    task = rig.work(concurrency=2)
    await until(lambda: len(rig.running) == 2)
    task.cancel()
    await asyncio.wait([task])
    assert ("job_failed" in caplog.text, await rig.left()) == (False, {0: 0, 1: 0})


@pytest.mark.parametrize("form", ["blocking"])
async def test_job_that_ended_just_before_ctrl_c_is_acknowledged(rig, monkeypatch):
    def run(coroutine, *arguments):
        if done and coroutine.__name__ == "claim":
            coroutine.close()
            raise KeyboardInterrupt
        return original(coroutine, *arguments)

    def work():
        with pytest.raises(KeyboardInterrupt):
            queue.work(lambda claim: done.append(claim.value))

    done, queue = [], rig.queue()
    original = queue.client.run
    monkeypatch.setattr(queue.client, "run", run)
    await rig.fill(2)
    await asyncio.to_thread(work)
    assert (done, await rig.left()) == ([0], {1: 0})
