"""A claim's writes carry its token from cluster version 11, and are checked with commits before that."""

import asyncio
import contextlib
import itertools
import sys
from pathlib import Path

import pytest

from raftcoord import LockLost, aio
from raftcoord.brokers.quota import using_reserve
from raftcoord.client import fencing
from raftcoord.client.session import send_queue
from raftcoord.objects.store.operations import UseReserve
from raftcoord.objects.variable.operations import Update
from raftcoord.protocol.fenced import Fenced, TokenRange, ranges_of
from raftcoord.protocol.quota import QuotaState
from raftcoord.protocol.versions import THIS_RELEASE, Release
from tests.support.autojump_loop import let_pass
from tests.support.fenced_writes import client_of, outcome, write_everything
from tests.support.server_harness import serving

BOTH_VERSIONS = pytest.mark.parametrize("version", [10, 11])


@pytest.fixture
def sent(monkeypatch):
    """The operations that clients put on the wire."""

    def encode_frame(request):
        operations.append(request[2])
        return original(request)

    operations, original = [], send_queue.encode_frame
    monkeypatch.setattr(send_queue, "encode_frame", encode_frame)
    return operations


@contextlib.asynccontextmanager
async def client_at(directory, version=11):
    release = Release(THIS_RELEASE.name, THIS_RELEASE.first_releases[:version])
    async with serving(directory, release=release) as server, client_of(server) as client:
        yield client


async def grouped(count, name="jobs"):
    jobs = aio.Queue(name, retry_delay="1h")
    await asyncio.gather(*(jobs.put(number, group=f"g{number}") for number in range(count)))
    return jobs


def add():
    return outcome(aio.Variable("x").add())


def tokens_in(operation):
    return [tokens.first + index for tokens in operation.guards.held for index in range(tokens.count)]


@BOTH_VERSIONS
async def test_writes_of_a_job_behave_as_usual_until_its_claim_is_lost(tmp_path, sent, version):
    async with client_at(tmp_path, version) as client:
        expected, jobs = await write_everything(client, "plain"), await grouped(1)
        claim = await jobs.claim()
        assert await write_everything(client) == expected
        await jobs.take_back(claim.fence)
        assert set(await write_everything(client)) == {LockLost}
    assert (Fenced in map(type, sent)) == (version == 11)


async def test_each_fenced_write_is_one_request(tmp_path, sent):
    async with client_at(tmp_path), (await grouped(1)).claim() as claim:
        variable = aio.Variable("x")
        await variable.set(1)
        for write in (variable.compare_and_set(7, 8), variable.touch(5), aio.Event("e").clear()):
            sent.clear()
            await write
            assert [tokens_in(operation) for operation in sent] == [[claim.fence]]
        await variable.update(lambda value: value + 1)
        assert type(sent[-1].write) is Update


async def test_put_that_waits_for_room_does_not_land_after_the_loss(tmp_path):
    async with client_at(tmp_path):
        jobs, results = await grouped(1), aio.Queue("results", 1)
        await results.put("first")

        async def job():
            claims.append(await jobs.claim())
            return await outcome(results.put("late"))

        claims, task = [], asyncio.create_task(job())
        await let_pass(1)
        await jobs.take_back(claims[0].fence)
        assert (await results.get(), await task, await results.qsize()) == ("first", LockLost, 0)


async def test_put_that_outwaits_a_normal_acknowledgement_lands(tmp_path):
    async with client_at(tmp_path):
        results = aio.Queue("results", 1)
        await results.put("first")
        async with (await grouped(1)).claim():
            task = asyncio.create_task(results.put("second"))
            await let_pass(1)
        assert [await results.get(), await results.get()] == ["first", "second"]
        await task


async def test_write_into_the_quota_reserve_stays_fenced(server, sent, monkeypatch):
    async with client_of(server), (await grouped(1)).claim() as claim:
        monkeypatch.setattr(type(server._machine), "quota_state", QuotaState(1))
        with using_reserve():
            await aio.Variable("x").set(1)
        assert (type(sent[-1].write), tokens_in(sent[-1])) == (UseReserve, [claim.fence])


@pytest.mark.parametrize("order", list(itertools.permutations(range(3))))
async def test_write_in_a_batch_carries_exactly_the_open_claims_that_were_read(tmp_path, sent, order):
    async with client_at(tmp_path), await (await grouped(5)).claim_many(5) as claims:
        opened = {claims[index].value: claims[index].fence for index in (*order, 4)}
        assert await add() == 1
        for index in order:
            assert sorted(tokens_in(sent[-1])) == sorted(opened.values())
            await claims[index].ack()
            del opened[index]
            sent.clear()
            await add()
            assert len(sent) == 1
        assert sent[-1].guards.held == (TokenRange(claims[4].fence, 1),)


@BOTH_VERSIONS
@pytest.mark.parametrize("lost", [0, 35, 69])
async def test_any_lost_claim_of_a_batch_refuses_the_write_until_the_next_read(tmp_path, version, lost):
    async with client_at(tmp_path, version), await (jobs := await grouped(71)).claim_many(71) as claims:
        assert [claim.value for claim in claims[:70]] == list(range(70))
        assert await add() == 1
        await jobs.take_back(claims[lost].fence)
        assert [await add(), await add()] == [LockLost, LockLost]
        assert (claims[70].value, await add()) == (70, 2)


@BOTH_VERSIONS
@pytest.mark.parametrize("fails", [False, True])
async def test_task_is_not_fenced_by_a_sibling_claim_that_the_loop_has_ended(tmp_path, version, fails):
    async def child():
        await let_pass(1)
        return await add()

    async with client_at(tmp_path, version), await (await grouped(3)).claim_many(3) as claims:
        assert [claim.value for claim in claims] == [0, 1, 2]
        task = asyncio.create_task(child())
        await (claims[0].nack() if fails else claims[0].ack())
        assert await task == 1


async def test_claim_that_another_task_has_acknowledged_is_left_out(tmp_path, sent):
    async with client_at(tmp_path), await (await grouped(3)).claim_many(3) as claims:
        assert [claim.value for claim in claims] == [0, 1, 2]
        await asyncio.create_task(claims[1].ack())
        sent.clear()
        assert await add() == 1
        assert [each.guards.held for each in sent] == [ranges_of([claims[0].fence, claims[2].fence])]


@contextlib.contextmanager
def counting_lines(counter):
    """Count the lines that run in the fencing code."""

    def trace(frame, event, argument):
        if frame.f_code.co_filename.startswith(package) or frame.f_code.co_filename.endswith("fenced.py"):
            next(counter)
            return trace
        return None

    package, previous = str(Path(fencing.__file__).parent), sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(previous)


@pytest.mark.parametrize("enters", [False, True])
async def test_work_per_item_does_not_grow_with_the_batch(tmp_path, sent, enters):
    async def work_per_item(size):
        results, lines = aio.Queue("results"), itertools.count()
        async with await (await grouped(size, f"jobs{size}")).claim_many(size) as claims:
            sent.clear()
            with counting_lines(lines):
                assert sum(claim.value for claim in claims) == size * (size - 1) // 2
                for claim in claims:
                    async with claim if enters else contextlib.nullcontext():
                        await results.put(claim.value)
                        await claim.ack()
        assert [len(each.guards.held) for each in sent if type(each) is Fenced] == [1] * size
        return next(lines) / size

    async with client_at(tmp_path):
        small, large = await work_per_item(10), await work_per_item(160)
    assert 0 < large < 1.1 * small
