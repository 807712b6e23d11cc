"""What a queue's summary and its list of groups tell the operator's tools, from cluster version 10."""

import pytest

from raftcoord.objects.queue import operations as ops
from raftcoord.objects.queue.handles.declarations import put_operation
from raftcoord.objects.queue.options import OptionMap
from raftcoord.objects.queue.replica.summary import FAILING_MS, STALLED_MS
from raftcoord.protocol.versions import QUEUE_ACTIVITY_SINCE, QUEUE_PROGRESS_SINCE
from tests.support.machine_replica import harness_at
from tests.support.queue_driver import Jobs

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


def summary_of(jobs):
    return jobs.harness.ask(ops.Summarize(JOBS))[1]


PURGES = {
    "clear": lambda jobs: jobs.send(ops.Clear(JOBS, 1000)),
    "cancel": lambda jobs: [jobs.send(ops.CancelItem(JOBS, jobs.place(value))) for value in "abcde"],
    "clear groups": lambda jobs: [
        jobs.send(ops.ClearGroup(JOBS, ops.GroupStep(group.encode()))) for group in "abcde"
    ],
}


@pytest.mark.parametrize("purge", PURGES)
@pytest.mark.parametrize("version", [QUEUE_PROGRESS_SINCE - 1, QUEUE_PROGRESS_SINCE])
def test_purge_of_the_last_failing_job_ends_a_queue_stall(version, purge):
    jobs = Jobs(version)
    jobs.configure(retry_delay_ms=3_600_000)
    jobs.put(*"abcdef")
    for value in jobs.claim():
        jobs.nack(value, None)
    jobs.harness.let_pass(STALLED_MS)
    jobs.send(ops.CancelItem(JOBS, jobs.place("f")))
    assert summary_of(jobs).is_stalled
    PURGES[purge](jobs)
    assert summary_of(jobs).is_stalled == (version < QUEUE_PROGRESS_SINCE)
    jobs.put("g")
    jobs.claim()
    jobs.put("h")
    assert summary_of(jobs).is_stalled == (version < QUEUE_PROGRESS_SINCE)


@pytest.mark.parametrize("version", [QUEUE_PROGRESS_SINCE - 1, QUEUE_PROGRESS_SINCE])
def test_queue_summary_times_repeated_snoozes_for_a_while_and_the_last_take(version):
    def snooze_and_wait(value):
        jobs.put(value)
        jobs.claim()
        jobs.send(ops.Snooze(JOBS, jobs.fences[value], 2 * FAILING_MS))
        jobs.harness.let_pass(STALLED_MS)

    jobs = Jobs(version)
    snooze_and_wait("a")
    assert summary_of(jobs).activity == {}
    snooze_and_wait("b")
    jobs.put("c")
    times = {"no_success_ms": 2 * STALLED_MS, "taken_ms_ago": STALLED_MS}
    assert summary_of(jobs).activity == {"takes": 2, **(times if version >= QUEUE_PROGRESS_SINCE else {})}
    jobs.harness.let_pass(FAILING_MS)
    assert "no_success_ms" not in summary_of(jobs).activity
