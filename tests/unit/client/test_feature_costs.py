"""The work that group calls, typed updates and inherited fences do for each thing that they pass over."""

import contextlib
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from raftcoord import aio
from raftcoord.client import typed_values
from raftcoord.client.fencing import context as fencing
from raftcoord.objects.queue import operations as ops
from raftcoord.objects.queue.client import listed
from raftcoord.objects.queue.client.declarations import put_operation
from raftcoord.protocol.values import pack_value, unpack_value
from tests.support.queue_driver import JOBS, Jobs
from tests.support.server_harness import serving

COUNT = 500


@contextlib.contextmanager
def python_calls():
    """Yield a list with the code of each function call and generator step in the block."""
    calls, previous = [], sys.getprofile()
    sys.setprofile(lambda frame, event, argument: event == "call" and calls.append(frame.f_code))
    try:
        yield calls
    finally:
        sys.setprofile(previous)


@contextlib.asynccontextmanager
async def connected(tmp_path):
    async with serving(tmp_path) as server, aio.Client(server.config.listen):
        yield


@dataclass
class Line:
    amount: int


@dataclass
class Order:
    version: int
    lines: list[Line]


@pytest.mark.parametrize(
    ("line", "calls_max"), [({"amount": 1}, 20), ({"amount": 1, "note": "x"}, 35)], ids=["top", "each line"]
)
def test_keeping_unknown_fields_does_little_for_an_unchanged_element(line, calls_max):
    codec = typed_values.TypedCodec(Order, "variable 'order'")
    stored = {"version": 1, "lines": [line] * COUNT, "note": "x"}
    blobs = pack_value(stored), codec.pack(Order(2, [Line(1)] * COUNT))
    with python_calls() as calls:
        merged = codec.keep_unknown(*blobs)
    assert unpack_value(merged) == stored | {"version": 2}
    assert sum(code.co_filename == typed_values.__file__ for code in calls) < calls_max * COUNT


def test_group_step_makes_no_call_for_an_item_without_a_group():
    jobs = Jobs(10)
    jobs.send(put_operation(JOBS, [pack_value(0)] * COUNT, None, headers={"trace": "7"}))
    jobs.put("a1")
    with python_calls() as calls:
        assert jobs.send(ops.ClearGroup(JOBS, ops.GroupStep(b"a")))["count"] == 1
    assert len(calls) < 7 * COUNT  # the generators that walk the queue


async def test_listing_a_group_decodes_only_its_items(tmp_path):
    async with connected(tmp_path):
        queue = aio.Queue("jobs")
        await queue.put_many(range(COUNT), headers={"trace": "7"})
        await queue.put_many(range(COUNT), group="other")
        await queue.put("wanted", group="a")
        with python_calls() as calls:
            assert [item.value async for item in queue.items(group="a")] == ["wanted"]
    assert calls.count(listed.QueueItem.__init__.__code__) == 1


async def test_cost_of_a_lock_and_a_write_does_not_grow_with_the_held_locks(tmp_path):
    async def costs(name):
        with python_calls() as calls:
            await (lock := aio.Lock(name)).acquire()
            await aio.Variable("x").set(1)
            await pipeline.set(aio.Variable("x"), 1)
            await pipeline.flush()
            await lock.release()
        return sum(Path(code.co_filename).parent.name == "fencing" for code in calls)

    async with connected(tmp_path), aio.get_client().pipeline() as pipeline:
        held, counts = [], []
        for count in (20, 200):
            while len(held) < count:
                held.append(aio.Lock(len(held)))
                await held[-1].acquire()
            await costs("first")
            counts.append((await costs("measured"), len(fencing.current.get().fences)))
    assert counts[0] == counts[1] > (0, 0)
