"""Typed objects on real replicas. `make lint` checks each `assert_type`."""

import asyncio
import enum
import pickle
from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any, assert_type

import pytest

import raftcoord
from raftcoord import UNSET, LocalCluster, WrongType, aio


class State(enum.Enum):
    OPEN = "open"
    DONE = "done"


@dataclass(frozen=True)
class Job:
    name: str
    state: State = State.OPEN


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[raftcoord.Client]:
    with raftcoord.Client(cluster.address, session_ttl="2s") as client:
        yield client


def test_typed_variable_validates_writes_and_reads(client: raftcoord.Client) -> None:
    limit = raftcoord.Variable("limit", type=int)
    assert_type(limit, raftcoord.Variable[int])
    assert assert_type(limit.get(default=None), int | None) is None
    limit.set(5)
    assert assert_type(limit.get(), int) == 5
    assert assert_type(limit.add(), int) == 6
    assert assert_type(limit.get_versioned().value, int) == 6
    assert assert_type(limit.update(lambda n: n + 1), int) == 7
    assert limit.compare_and_set(7, 8)
    for change in limit.watch():
        if change.value is not UNSET:
            assert assert_type(change.value, int) == 8
        break
    with pytest.raises(TypeError, match="variable 'limit' has type=int: Expected `int`, got `str`"):
        limit.set("9")  # type: ignore[arg-type]
    with pytest.raises(TypeError, match="got `float`"):
        limit.add(0.5)
    raftcoord.Variable("limit").set("nine")
    with pytest.raises(WrongType, match="variable 'limit' has type=int, but contains 'nine'"):
        limit.get()
    assert not limit.compare_and_set(8, 9)


def test_variable_type_parameter_sets_static_types(client: raftcoord.Client) -> None:
    named = raftcoord.Variable[int]("named")
    assert_type(named.get(default=0), int)
    plain = raftcoord.Variable("plain")
    assert_type(plain, raftcoord.Variable[Any])
    assert assert_type(plain.client, raftcoord.Client) is client
    assert_type(plain.get(default=0), Any | int)
    maybe: raftcoord.Variable[int | None] = raftcoord.Variable("maybe", type=int | None)
    maybe.set(None)
    assert assert_type(maybe.get(), int | None) is None


def test_typed_queue_and_topic_decode_values_to_declared_type(client: raftcoord.Client) -> None:
    jobs = raftcoord.Queue("jobs", type=Job)
    one, two = Job("one"), Job("two", State.DONE)
    jobs.put_many([one, two, one, two, one])
    assert assert_type(jobs.get(), Job) == one
    assert assert_type(jobs.get(batch=2), list[Job]) == [two, one]
    with jobs.claim() as claim:
        assert assert_type(claim.value, Job) == two
    assert assert_type(pickle.loads(pickle.dumps(jobs)), Any).get(None, 1) == [one]  # noqa: S301
    raftcoord.Queue("jobs").put_many([{"name": "three"}, {"name": 4}])
    with pytest.raises(WrongType, match="queue 'jobs' has type=Job") as refusal:
        jobs.get(batch=True)
    assert refusal.value.value == [{"name": "three"}, {"name": 4}]

    sub = raftcoord.Sub("news", type=Job)
    raftcoord.Pub("news", type=Job).put(one)
    raftcoord.Pub("news").put("text")
    raftcoord.Pub("news", type=Job).put(two)
    assert assert_type(sub.get(), Job) == one
    with pytest.raises(WrongType):
        sub.get()
    for message in sub:
        assert assert_type(message, Job) == two
        break


def test_asyncio_typed_variable_and_queue_decode_to_declared_type(cluster: LocalCluster) -> None:
    async def finish(job: Job) -> Job:
        return replace(job, state=State.DONE)

    async def run() -> None:
        async with aio.Client(cluster.address, set_as_default=False) as client:
            job = aio.Variable("job", client, type=Job)
            assert assert_type(job.client, aio.Client) is client
            await job.set(Job("a"))
            assert assert_type(await job.update(finish), Job) == Job("a", State.DONE)
            assert assert_type(await job.update(lambda job: replace(job, name="b")), Job).name == "b"
            jobs = aio.Queue("aio jobs", client=client, type=Job)
            await jobs.put(Job("c"))
            async with jobs.claim() as claim:
                assert assert_type(claim.value, Job) == Job("c")

    asyncio.run(asyncio.wait_for(run(), 30))


def test_transaction_enforces_types_of_typed_objects(client: raftcoord.Client) -> None:
    newest, jobs = raftcoord.Variable("newest", type=Job), raftcoord.Queue("typed", type=Job)

    def next_job(transaction: raftcoord.Transaction) -> Job | None:
        before = transaction.get(newest, None)
        assert_type(before, Job | None)
        transaction.set(newest, Job("b" if before else "a"))
        transaction.put(jobs, assert_type(transaction.get(newest), Job))
        return before

    assert [client.transact(next_job) for _ in range(2)] == [None, Job("a")]
    assert jobs.get(batch=2) == [Job("a"), Job("b")]
    with pytest.raises(TypeError, match="variable 'newest' has type=Job"):
        client.transact(lambda transaction: transaction.set(newest, "c"))  # type: ignore[misc]


def test_asyncio_transaction_decodes_typed_variable(cluster: LocalCluster) -> None:
    async def run() -> None:
        async with aio.Client(cluster.address, set_as_default=False) as client:
            newest = aio.Variable("newest of aio", client, type=Job)

            async def next_job(transaction: aio.Transaction) -> str:
                before = await transaction.get(newest, None)
                transaction.set(newest, Job("b" if before else "a"))
                assert assert_type(await transaction.get(newest), Job).name in ("a", "b")
                return before.name if before else "none"

            function: Any = next_job
            assert [await client.transact(function) for _ in range(2)] == ["none", "a"]

    asyncio.run(asyncio.wait_for(run(), 60))


@pytest.mark.usefixtures("client")
def test_pickling_a_claim_or_a_batch_says_what_to_pass_instead() -> None:
    jobs = raftcoord.Queue[int]("pickled-claims")
    jobs.put_many([1, 2])
    with jobs.claim() as claim, jobs.claim_many(1) as batch:
        for argument in (claim, batch):
            with pytest.raises(TypeError, match=r"pass `claim\.value`"):
                pickle.dumps(argument)
