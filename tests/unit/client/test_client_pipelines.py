"""Pipelines: write ordering, cost, limits and guarantees after an error."""

import asyncio
import contextlib
import random
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.objects.client import pipeline_sender
from raftcoord.objects.queue.handles.declarations import InconsistentOptions
from raftcoord.objects.queue.operations import Put
from raftcoord.objects.store.operations import PARTS_MAX, Commit
from raftcoord.protocol import errors
from raftcoord.protocol.errors import Code
from raftcoord.protocol.values import unpack_value
from raftcoord.protocol.versions import OLDEST_SERVED_VERSION, THIS_RELEASE, Release
from raftcoord.runtime import Runtime
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import LoopClock, let_pass, until
from tests.support.fake_replica import Answers, Peer, Request, answer, connected, lose_session, nothing, ok
from tests.support.server_harness import serving_three

pytestmark = pytest.mark.slow

every_version = pytest.mark.parametrize("version", range(OLDEST_SERVED_VERSION, THIS_RELEASE.max_version + 1))


def client_of(*servers: ReplicaServer) -> aio.Client:
    addresses = [server.config.listen for server in servers]
    return aio.Client(addresses, set_as_default=False, runtime=Runtime(clock=LoopClock()))


@contextlib.asynccontextmanager
async def cluster_of(version: int, directory: Path) -> AsyncIterator[aio.Client]:
    release = Release("any", THIS_RELEASE.first_releases[:version])
    async with serving_three(directory, [release] * 3) as servers, client_of(*servers) as client:
        await until(lambda: client.cluster_version == version)
        yield client


def requests_of(client: aio.Client) -> int:
    return client.core.session.state.last_sequence


@every_version
async def test_pipelined_writes_give_same_state_as_sequential_writes(version: int, tmp_path: Path) -> None:
    async with cluster_of(version, tmp_path) as client:
        found = []
        for is_piped in (0, 1):
            rng, pipeline = random.Random(version), client.pipeline()
            queues = [aio.Queue[int](f"{is_piped} {size}", size, client) for size in (None, 1000)]
            variables = [aio.Variable[int]((is_piped, name), client) for name in "xy"]
            topic, sub = aio.Pub[int](is_piped, client), await aio.Sub[int](is_piped, client=client)
            for number in range(100):
                queue, variable = rng.choice(queues), rng.choice(variables)
                item: Any = rng.choice([{}, {}, {"key": number % 3}, {"priority": 1}])
                calls: Any = [
                    ("put", queue.put, queue, item),
                    ("publish", topic.put, topic, {}),
                    ("set", variable.set, variable, {}),
                    ("add", variable.add, variable, {}),
                ]
                name, alone, handle, options = rng.choice(calls)
                for value in range(number * 10, number * 10 + rng.choice([1, 1, 3])):
                    piped = getattr(pipeline, name)
                    await (piped(handle, value, **options) if is_piped else alone(value, **options))
                if rng.random() < 0.1:
                    await (pipeline.delete(variable) if is_piped else variable.delete())
            await pipeline.flush()
            status = await topic.status()
            found.append(
                [
                    [await queue.get(batch=True) for queue in queues],
                    [await variable.get(default=None) for variable in variables],
                    [await sub.get() for _ in range(status.first_offset, status.next_offset)],
                ]
            )
        assert found[0] == found[1]


@every_version
async def test_pipeline_batches_many_writes_into_few_requests(version: int, tmp_path: Path) -> None:
    async with cluster_of(version, tmp_path) as client:
        queue = aio.Queue[int]("jobs", client=client)
        async with client.pipeline() as pipeline:
            for number in range(2500):
                await pipeline.put(queue, number)
        assert (pipeline.done, requests_of(client)) == (2500, 3)
        async with client.pipeline() as pipeline:
            for number in range(128):
                await pipeline.put(queue, number, key=number)
            for number in range(128):
                await pipeline.set(aio.Variable(number, client), number)
        assert requests_of(client) - 3 == 4
        assert await queue.get(batch=True) == [*range(2500), *range(128)]


@every_version
async def test_pipeline_holds_later_writes_while_put_waits_for_space(version: int, tmp_path: Path) -> None:
    async with cluster_of(version, tmp_path) as client:
        queue, last = aio.Queue[int]("small", 3, client), aio.Variable[bool]("last", client)
        async with client.pipeline() as pipeline:
            for number in range(10):
                await pipeline.put(queue, number)
            await pipeline.set(last, True)
            await let_pass(40)  # longer than the client's default timeout
            for number in range(7):
                assert not await last.get(default=False)
                assert await queue.get() == number
        assert await last.get(default=False)
        assert await queue.get(batch=True) == [7, 8, 9]


@every_version
async def test_pipeline_reports_put_refused_by_new_maxsize(version: int, tmp_path: Path) -> None:
    async with cluster_of(version, tmp_path) as client:
        await aio.Queue("long", client=client).put_many([1, 2, 3])
        pipeline = client.pipeline(timeout=0)
        await pipeline.set(aio.Variable("first", client), 1)
        await pipeline.put(aio.Queue("long", 2, client), 4)
        with pytest.raises(errors.CallTimeout, match="queue 'long' is full"):
            await pipeline.flush()
        assert pipeline.done == 1


@every_version
async def test_pipeline_error_stops_all_later_writes(version: int, tmp_path: Path) -> None:
    async with cluster_of(version, tmp_path) as client:
        queue, text = aio.Queue[int]("jobs", client=client), aio.Variable[str]("text", client)
        await text.set("no number")
        pipeline = client.pipeline()
        for number in range(20):
            await (pipeline.add(text) if number == 13 else pipeline.put(queue, number))
        for call in (pipeline.flush(), pipeline.put(queue, 20), pipeline.__aexit__(None, None, None)):
            with pytest.raises(errors.WrongType, match="variable 'text' does not contain a number") as raised:
                await call
            assert "first 13 calls" in raised.value.__notes__[0]
        assert (pipeline.done, await queue.get(batch=True)) == (13, [*range(13)])


@every_version
async def test_pipeline_put_with_ttl_expires(version: int, tmp_path: Path) -> None:
    async with cluster_of(version, tmp_path) as client:
        queue, pipeline = aio.Queue[int]("jobs", client=client), client.pipeline()
        await pipeline.set(aio.Variable("first", client), 1)
        for number, ttl in enumerate([None, "5s", "5s", "1h"]):
            await pipeline.put(queue, number, ttl=ttl)
        await pipeline.flush()
        assert requests_of(client) == 1
        await let_pass(6)
        assert (pipeline.done, await queue.get(batch=True)) == (5, [0, 3])


async def test_pipeline_checks_queue_options_only_on_first_use(server: ReplicaServer) -> None:
    async with client_of(server) as client, client_of(server) as other:
        queue = aio.Queue[int]("jobs", 5, client)
        async with client.pipeline() as pipeline:
            await pipeline.put(queue, 1)
            await pipeline.flush()
            await aio.Queue("jobs", client=other).configure(6)
            await pipeline.put(queue, 2)
        pipeline = client.pipeline()
        await pipeline.put(aio.Queue("jobs", 7, client), 3)
        with pytest.raises(InconsistentOptions, match="has set maxsize to 6, not 7"):
            await pipeline.flush()


async def test_pipeline_splits_large_values_and_honors_variable_ttl(server: ReplicaServer) -> None:
    async with client_of(server) as client:
        queue, short = aio.Queue[bytes]("large", client=client), aio.Variable[int]("short", client)
        async with client.pipeline() as pipeline:
            for _ in range(20):  # exceeds both one frame and the in-flight limit
                await pipeline.put(queue, bytes(1_000_000))
            await pipeline.set(short, 1)
            await pipeline.set(short, 2, ttl="5s")
        assert (await queue.qsize(), await short.get()) == (20, 2)
        await let_pass(6)
        assert await short.get(default=None) is None


@connected()
async def test_pipeline_rejects_invalid_argument_immediately_and_continues(
    peer: Peer, client: aio.Client
) -> None:
    queue: Any = aio.Queue("jobs", client=client)
    other = aio.Client(peer.address, set_as_default=False)
    async with client.pipeline() as pipeline:
        for kind, text, call in [
            (TypeError, "object", pipeline.put(queue, object())),
            (errors.ValueTooLarge, "bytes", pipeline.put(queue, bytes(2 << 20))),
            (ValueError, "priority", pipeline.put(queue, 1, priority=10)),
            (TypeError, "pipeline.set takes a raftcoord.aio.Variable", pipeline.set(queue, 1)),
            (TypeError, "an int or a float", pipeline.add(aio.Variable("x", client), queue)),
            (ValueError, "uses a different client", pipeline.delete(aio.Variable("x", other))),
        ]:
            with pytest.raises(kind, match=text):
                await call
        await pipeline.put(queue, 1)
    assert pipeline.done == len(peer.requests) == 1


def values_in(requests: list[Request]) -> list[Any]:
    return [unpack_value(value) for request in requests for value in request.operation.values]


@connected()
async def test_pipeline_keeps_write_order_across_busy_retries(peer: Peer, client: aio.Client) -> None:
    taken: list[Put] = []

    def every_other(request: Request) -> Answers:
        if not isinstance(request.operation, Commit):
            return ok(request)
        if len(peer.requests) % 2:
            return answer(request, Code.BUSY)
        taken.extend(request.operation.changes)
        return ok(request, [1] * len(request.operation.changes))

    peer.answers = every_other
    async with client.pipeline() as pipeline:
        for number in range(5 * PARTS_MAX):
            await pipeline.put(aio.Queue("jobs", client=client), number, key=number)
    assert [unpack_value(put.values[0]) for put in taken] == [*range(5 * PARTS_MAX)]
    assert len(peer.requests) >= 10


@pytest.mark.parametrize(("bound", "size"), [("WRITES_MAX", 3), ("BYTES_MAX", 2500)])
@connected(answers=nothing)
async def test_pipeline_applies_backpressure_at_in_flight_limit(
    peer: Peer, client: aio.Client, monkeypatch: pytest.MonkeyPatch, bound: str, size: int
) -> None:
    monkeypatch.setattr(pipeline_sender, bound, size)
    queue, pipeline = aio.Queue[bytes]("jobs", client=client), client.pipeline()
    for _ in range(3):
        await pipeline.put(queue, bytes(1000))
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(pipeline.put(queue, b"never"), 1)
    waiting = asyncio.ensure_future(pipeline.put(queue, b"last"))
    peer.answers = ok
    peer.send(*ok(peer.requests[0], 3))
    await waiting
    await pipeline.flush()
    assert values_in(peer.requests) == [*[bytes(1000)] * 3, b"last"]


@pytest.mark.parametrize("end", ["timeout", "session", "stale", "close"])
@connected(answers=nothing)
async def test_pipeline_does_not_resend_write_with_unknown_outcome(
    peer: Peer, client: aio.Client, end: str
) -> None:
    queue, pipeline = aio.Queue[int]("jobs", client=client), client.pipeline(timeout=5)
    await pipeline.put(queue, 1)
    await peer.begun(pipeline.put(queue, 2))
    await pipeline.put(queue, 3)
    if end == "session":
        await lose_session(peer, client, session=8)
    elif end == "stale":
        peer.send(*answer(peer.requests[0], Code.STALE))
    elif end == "close":
        await client.close()
    with pytest.raises(errors.Indeterminate):
        await pipeline.flush()
    await let_pass(1)
    assert (pipeline.done, {request.sequence for request in peer.of(Put)}) == (0, {1})


@connected()
async def test_pipeline_block_flushes_writes_on_exception(peer: Peer, client: aio.Client) -> None:
    async def fail() -> None:
        async with client.pipeline() as pipeline:
            await pipeline.put(aio.Queue("jobs", client=client), 1)
            raise KeyError

    with pytest.raises(KeyError):
        await fail()
    assert values_in(peer.requests) == [1]
    peer.answers = lambda request: answer(request, Code.STORE_FULL)
    with pytest.raises(KeyError) as raised:
        await fail()
    assert "StoreFull" in raised.value.__notes__[0]


@pytest.mark.parametrize("is_at_end", [False, True])
async def test_cancelled_pipeline_block_drops_pending_writes(server: ReplicaServer, is_at_end: bool) -> None:
    async with client_of(server) as client:
        queue, pipeline = aio.Queue[int]("small", 1, client), client.pipeline()

        async def block() -> None:
            async with pipeline:
                for number in range(3):
                    await pipeline.put(queue, number)
                await asyncio.sleep(0 if is_at_end else 100)

        with pytest.raises(TimeoutError):
            await asyncio.wait_for(block(), 1)
        await let_pass(1)
        assert [await queue.get(), await queue.qsize(), pipeline.done] == [0, 0, 1]
        with pytest.raises(errors.OutcomeUnknown, match="interrupted"):
            await pipeline.put(queue, 3)


async def test_pipeline_flushes_when_enclosing_generator_is_closed(server: ReplicaServer) -> None:
    async with client_of(server) as client:
        queue = aio.Queue[int]("small", 3, client)

        async def numbers() -> AsyncGenerator[int, None]:
            async with client.pipeline(timeout=0) as pipeline:
                for number in range(10):
                    await pipeline.put(queue, number)
                    yield number

        fitting, overflowing = numbers(), numbers()
        assert [await anext(fitting) for _ in range(3)] == [0, 1, 2]
        await fitting.aclose()
        assert await queue.qsize() == 3
        await anext(overflowing)
        with pytest.raises(errors.CallTimeout):
            await overflowing.aclose()


class BusyClock(LoopClock):
    """The loop's time, plus the time that the test pretends to have spent computing."""

    busy_s = 0.0

    def now(self) -> float:
        return super().now() + self.busy_s


async def test_pipeline_sends_in_order_while_caller_is_cpu_bound(server: ReplicaServer) -> None:
    clock = BusyClock()
    async with aio.Client(server.config.listen, runtime=Runtime(clock=clock)) as client:
        queue, before = aio.Queue[int]("q"), requests_of(client)
        async with client.pipeline() as pipeline:
            for number in range(10):
                clock.busy_s += 0.002
                await pipeline.put(queue, number)
            assert requests_of(client) > before
            clock.busy_s += 0.01
            await asyncio.gather(*(pipeline.put(queue, number) for number in (10, 11)))
        assert await queue.get(batch=True) == list(range(12))


async def test_cancelled_pipeline_flush_does_not_stop_writes(server: ReplicaServer) -> None:
    async with client_of(server) as client, client.pipeline() as pipeline:
        queue = aio.Queue[int]("small", 1, client)
        for number in range(3):
            await pipeline.put(queue, number)
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(pipeline.flush(), 1)
        assert [await queue.get() for _ in range(3)] == [0, 1, 2]
