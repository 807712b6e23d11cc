"""What a queue's summary and its list of groups tell the operator's tools, from cluster version 10."""

import pytest

from raftcoord.objects.queue import operations as ops
from raftcoord.objects.queue.handles.declarations import put_operation
from raftcoord.objects.queue.options import OptionMap
from raftcoord.protocol.versions import QUEUE_ACTIVITY_SINCE
from tests.support.machine_replica import harness_at

JOBS = b"\xa4jobs"
both_sides = pytest.mark.parametrize("version", [QUEUE_ACTIVITY_SINCE - 1, QUEUE_ACTIVITY_SINCE])


@both_sides
def test_queue_summary_has_failures_takes_and_waiting_producers(version):
    harness = harness_at(version)
    harness.let_pass(1000)
    worker, producer = harness.open(), harness.open()
    worker.send(ops.PutMapped(JOBS, [b"\x01", b"\x02"], OptionMap(maxsize=2)))
    for _ in range(3):
        worker.send(ops.Nack(JOBS, worker.send(ops.Claim(JOBS))[1][0], 0))
    for _ in range(2):
        producer.send(ops.Put(JOBS, [b"\x03"], wait=True))
    activity = {"failures": 3, "takes": 3, "producers": [producer.session]}
    extra = {"activity": activity} if version >= QUEUE_ACTIVITY_SINCE else {}
    assert harness.ask(ops.Summarize(JOBS))[1].options == {"maxsize": 2, **extra}
    worker.send(ops.Claim(JOBS))  # a running delivery has not failed yet
    assert harness.ask(ops.Summarize(JOBS))[1].options.get("activity", activity)["failures"] == 3


@both_sides
def test_list_of_queue_groups_counts_the_blocked_groups_if_it_omits_any(version):
    harness = harness_at(version)
    harness.let_pass(1000)
    worker = harness.open()
    for group in "abc":
        worker.send(put_operation(JOBS, [b"\x01", b"\x02"], None, group=group))
        worker.send(ops.Nack(JOBS, worker.send(ops.ClaimLabelled(JOBS))[1][0], 3_600_000))
    counts = [harness.ask(ops.ListGroups(JOBS, count))[1].get("blocked") for count in (2, 3)]
    assert counts == [3 if version >= QUEUE_ACTIVITY_SINCE else None, None]
