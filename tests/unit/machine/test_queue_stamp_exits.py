"""No stamp leaves the store, except through the operations that ask for it (`stamps.py`, invariant 2)."""

import random

import msgspec
import pytest
from msgspec.structs import replace

from raftcoord.objects.queue import operations as ops
from raftcoord.objects.queue.replica import listing, multi_queue
from raftcoord.objects.queue.replica import queue as stored_queue
from raftcoord.objects.queue.stamps import MARK
from raftcoord.objects.store.operations import List
from raftcoord.protocol.errors import Code
from raftcoord.protocol.operation import kind_of
from raftcoord.protocol.versions import JOB_IDS_SINCE
from tests.support.machine_harness import restored, snapshot
from tests.support.queue_driver import DEAD, JOBS, Jobs
from tests.support.random_operations import LOGGED, READS, any_operation, in_order

WITH_STAMPS = {ops.ClaimRuns, ops.ClaimStamped, ops.ItemsStamped, ops.ClaimsStamped}
# Every queue operation that returns a value. The test finds them, so a new one must be added here.
EXITS = WITH_STAMPS | {
    *(ops.Get, ops.GetTimed, ops.GetMapped, ops.Claim, ops.ClaimLabelled, ops.ClaimExplained),
    *(ops.ClaimMany, ops.ClaimManyExplained, ops.ClaimManyMapped),
    *(ops.Items, ops.ItemsExplained, ops.ItemsPlaced, ops.Claims, ops.ListGroups),
}
TEXT = "the value"
VALUE = msgspec.msgpack.encode(TEXT)


def store_with_every_form_of_item():
    jobs = Jobs(JOB_IDS_SINCE)
    jobs.configure(dead_letters=DEAD, group_limit=0)
    for put in (
        ops.PutTimed(JOBS, [VALUE] * 2, ttl_ms=10**6),
        ops.PutLabelled(JOBS, [VALUE] * 2, priority=1),
    ):
        jobs.send(put)
    jobs.put(TEXT, TEXT)
    fences = [claim[1] for claim in jobs.send(ops.ClaimMany([JOBS], 9, []))]
    for fence in fences[::2]:
        jobs.send(ops.Nack(JOBS, fence, 0))
    jobs.send(ops.Put(JOBS, [VALUE] * 3))
    jobs.send(ops.Put(JOBS, [VALUE], key=b"k"))
    jobs.send(ops.Put(JOBS, [VALUE], delay_ms=10**6))
    return jobs


def store_with_blocked_groups():
    jobs = Jobs(JOB_IDS_SINCE)
    for group in "ab":
        jobs.put(TEXT, TEXT, group=group)
    jobs.send(ops.Nack(JOBS, jobs.send(ops.ClaimMany([JOBS], 9, []))[0][1], 10**6))
    jobs.harness.let_pass(10**5)
    return jobs


def aimed(operation):
    """Return a random operation so that it reads or takes as much as it can from `JOBS`."""
    fields = {"name": JOBS, "names": [JOBS], "count_max": 99, "delayed": False, "wait": False, "only": None}
    fields |= {"count": ops.ALL if isinstance(operation, ops.Get) else 99}
    if isinstance(operation, ops.Items | ops.Claims):
        fields["after"] = 0 if isinstance(operation, ops.Claims) else None
    if isinstance(operation, ops.Get | ops.Claim | ops.ClaimMany):
        fields["options"] = [] if isinstance(operation, ops.ClaimMany) else None
    return replace(
        operation, **{name: fields[name] for name in operation.__struct_fields__ if name in fields}
    )


def test_only_stamped_queue_operations_return_stamps():
    with_values, with_stamps, choose = set(), set(), random.Random(0).choice
    kinds = [kind for kind in in_order(LOGGED | READS) if kind_of(kind) == "queue"]
    for jobs in (store_with_every_form_of_item(), store_with_blocked_groups()):
        data = snapshot(jobs.harness.machine)
        listed = List(None, "", None, "", 99, True)
        for operation in [*(aimed(any_operation([kind], choose).made(1)) for kind in kinds), listed]:
            jobs.harness.machine = restored(data)
            _, payload = jobs.harness.ask(operation) if operation.is_read else jobs.client.send(operation)
            if type(operation) is ops.ListGroups:
                for group in payload["groups"]:
                    assert group.pop("stamp", MARK).startswith(MARK)
            encoded = msgspec.msgpack.encode(payload)
            with_values |= {type(operation)} if VALUE in encoded else set()
            with_stamps |= {type(operation)} if MARK in encoded else set()
    assert (with_values, with_stamps) == (EXITS, WITH_STAMPS)


@pytest.mark.parametrize("operation", [ops.Get(JOBS, 1), ops.Claim(JOBS), ops.ClaimMany([JOBS, DEAD], 9, [])])
def test_older_queue_waits_are_served_without_stamps(operation):
    jobs = Jobs(JOB_IDS_SINCE)
    assert jobs.harness.open().send(operation)[0] == Code.WAITING
    jobs.send(ops.Put(JOBS, [VALUE]))
    encoded = msgspec.msgpack.encode(jobs.harness.take_completed())
    assert (VALUE in encoded, MARK in encoded) == (True, False)


@pytest.mark.parametrize("priority", [0, 1])
@pytest.mark.parametrize(
    "operation",
    [
        ops.Get(JOBS, ops.ALL),
        ops.Get(JOBS, 5),
        ops.Get(JOBS, 6),
        ops.ClaimMany([JOBS], 4, []),
        ops.ClaimMany([JOBS], 99, []),
        ops.Items(JOBS, 99),
        ops.Claims(JOBS, 99),
    ],
)
def test_limits_on_queue_responses_do_not_count_stamps(operation, priority, monkeypatch):
    limits = [(stored_queue, "RESULT"), (stored_queue, "GET"), (multi_queue, "RESULT"), (listing, "PAGE")]

    def response(version):
        jobs = Jobs(version)
        jobs.send(ops.PutLabelled(JOBS, [VALUE] * 20, priority=priority))
        jobs.send(ops.ClaimMany([JOBS], 10, []))
        with monkeypatch.context() as patch:
            for module, name in limits:
                patch.setattr(module, f"{name}_BYTES_MAX", 5 * len(VALUE))
            code, payload = jobs.harness.ask(operation) if operation.is_read else jobs.client.send(operation)
        return code, msgspec.msgpack.encode(payload).count(VALUE)

    assert response(JOB_IDS_SINCE) == response(JOB_IDS_SINCE - 1)
