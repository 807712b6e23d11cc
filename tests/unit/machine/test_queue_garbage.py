"""Deleting a long queue takes effect at once, and frees its memory in bounded steps."""

import gc
import itertools
import sys

import pytest

from raftcoord.machine import garbage, sharded_dict, sorted_list
from raftcoord.objects.queue import operations as ops
from raftcoord.objects.queue.options import TimedOptions
from raftcoord.objects.queue.replica import chunked_deque
from raftcoord.protocol.errors import Code
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import Confirm
from tests.support.machine_harness import snapshot
from tests.support.machine_replica import harness_at

ITEMS = 3000
IDLE_MS = 1000
SHAPES = {
    "plain": {},
    "priority and headers": {"priority": 3, "headers": b"\x80"},
    "ttl": {"ttl_ms": 10**6},
    "delayed": {"delay_ms": 10**6},
    "keys": {"once_for_ms": 10**6},
    "ttl and keys": {"once_for_ms": 10**6, "ttl_ms": 10**6},
    "finished keys": {"once_for_ms": 10**6},
}


@pytest.fixture(autouse=True)
def _short_parts(monkeypatch):
    monkeypatch.setattr(garbage, "FREED_PER_STEP", 50)
    monkeypatch.setattr(sorted_list, "BLOCK_VALUES_MAX", 50)
    monkeypatch.setattr(chunked_deque, "CHUNK_VALUES_MAX", 50)
    monkeypatch.setattr(sharded_dict, "UNSHARDED_KEYS_MAX", 50)
    monkeypatch.setattr(sharded_dict, "CHUNK_KEYS_MAX", 50)


def fill(machine, session, shape):
    """Fill the queue `q`, and return a function that applies further operations."""
    sequences = itertools.count(1)

    def send(operation, now_ms=0):
        sequence = next(sequences)
        return machine.apply(now_ms, [Command(session, sequence, sequence - 1, operation)]).results[0]

    for number in range(ITEMS):
        key = b"key %d" % number if "keys" in shape else None
        send(ops.PutTimed(b"q", [b"value %d" % number], key=key, **SHAPES[shape]))
    if shape == "finished keys":
        send(ops.Get(b"q", ITEMS))
    send(ops.ConfigureTimed(b"q", TimedOptions(unused_ttl_ms=IDLE_MS)))
    send(Confirm())
    return send


@pytest.mark.parametrize("how", ["close", "unused_ttl"])
@pytest.mark.parametrize("shape", SHAPES)
def test_deleted_queue_is_freed_in_bounded_steps(shape, how):
    harness = harness_at()
    machine, session = harness.machine, harness.open().session
    gc.collect()
    empty = sys.getallocatedblocks()
    send = fill(machine, session, shape)
    gc.collect()
    blocks = [sys.getallocatedblocks()]
    send(ops.Close(b"q") if how == "close" else Confirm(), 0 if how == "close" else IDLE_MS)
    assert b"q" not in machine.kind("queues").table
    blocks.append(sys.getallocatedblocks())
    while machine._context.garbage.part_lists:
        machine.apply(0, [])
        blocks.append(sys.getallocatedblocks())
    gc.collect()  # empties the interpreter's free lists
    used = blocks[0] - empty
    assert used > ITEMS
    assert max(before - after for before, after in itertools.pairwise(blocks)) < used / 8
    assert sys.getallocatedblocks() - empty < used / 8


@pytest.mark.parametrize("shape", SHAPES)
def test_freeing_affects_neither_a_snapshot_in_progress_nor_a_new_queue_of_that_name(shape):
    harness = harness_at()
    machine = harness.machine
    send = fill(machine, harness.open().session, shape)
    expected, slices = snapshot(machine), machine.begin_snapshot()
    assert send(ops.Close(b"q")) == (Code.OK, True)
    assert send(ops.PutLabelled(b"q", [b"new"], key=b"1", once_for_ms=1)) == (Code.OK, 1)
    assert machine._context.garbage.part_lists
    while machine._context.garbage.part_lists:
        machine.free_garbage()
    assert b"".join(slices) == expected
    assert send(ops.Get(b"q", ops.ALL)) == (Code.OK, [b"new"])


def test_garbage_beyond_its_bound_is_freed_at_once(monkeypatch):
    monkeypatch.setattr(garbage, "PART_LISTS_MAX", 2)
    pending = garbage.Garbage()
    for parts in ([], [b"a"], [b"b"], [b"c"]):
        pending.add(parts)
    assert list(pending.part_lists) == [[b"a"], [b"b"]]
