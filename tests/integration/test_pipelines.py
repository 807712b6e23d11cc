"""Pipelines with real threads, interrupts and forks."""

import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from raftcoord import Client, LocalCluster, OutcomeUnknown, Pub, Queue, Sub, Variable
from raftcoord.objects.client import pipeline_sender


@dataclass
class Job:
    number: int


def test_sync_pipeline_sends_writes_without_flush(client: Client) -> None:
    jobs, news = Queue("typed", client=client, type=Job), Pub("typed", client, type=Job)
    sub = Sub("typed", client=client, type=Job)
    last, count, gone = (
        Variable(None, client, type=Job),
        Variable(None, client, type=int),
        Variable(None, client),
    )
    gone.set(1)
    pipeline = client.pipeline()
    pipeline.delete(gone)
    pipeline.set(last, Job(1), ttl="1h")
    pipeline.add(count, 2)
    pipeline.publish(news, Job(3))
    for number in range(200):  # each put may race with the sender's exit
        pipeline.put(jobs, Job(number), priority=1)
        assert jobs.get() == Job(number)
    assert (gone.get(default=None), last.get(), count.get(), sub.get()) == (None, Job(1), 2, Job(3))
    assert last.ttl() is not None
    with pytest.raises(TypeError, match=r"pipeline\.put takes a raftcoord\.Queue, not raftcoord\.Variable"):
        pipeline.put(gone, 1)  # type: ignore[arg-type]
    pipeline.flush()


def test_pipeline_shared_by_threads_keeps_per_thread_order(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pipeline_sender, "WRITES_MAX", 100)
    queue = Queue[tuple[int, int]]("shared", client=client)

    def put(thread: int) -> None:
        for number in range(1000):
            pipeline.put(queue, (thread, number))

    with client.pipeline() as pipeline, ThreadPoolExecutor() as pool:
        list(pool.map(put, range(4)))
    by_thread = sorted(queue.get(batch=True), key=lambda item: item[0])
    assert by_thread == [(thread, number) for thread in range(4) for number in range(1000)]


def test_interrupted_pipeline_does_not_wait_for_full_queue(client: Client) -> None:
    queue, pipeline = Queue[int]("full", 1, client), client.pipeline()

    def block() -> None:
        with pipeline:
            for number in range(3):
                pipeline.put(queue, number)
            raise KeyboardInterrupt

    queue.put(-1)
    with pytest.raises(KeyboardInterrupt):
        block()
    with pytest.raises(OutcomeUnknown):
        pipeline.flush()


FORKS = """
import os, sys, raftcoord
client = raftcoord.Client(sys.argv[1])
full, other = raftcoord.Queue("of parent", 1), raftcoord.Queue("of child")
with client.pipeline() as pipeline:
    for number in range(3):
        pipeline.put(full, number)
    child = os.fork()
    if child:
        assert os.waitpid(child, 0)[1] == 0
        print([full.get() for _ in range(3)], end=" ")
    else:
        pipeline.put(other, "child")
if not child:
    os._exit(pipeline.done - 1)
print(full.qsize(), other.get(batch=True))
"""


def test_pipeline_in_forked_child_sends_only_its_own_writes(cluster: LocalCluster) -> None:
    command = [sys.executable, "-c", FORKS, cluster.address]
    assert subprocess.check_output(command, text=True) == "[0, 1, 2] 0 ['child']\n"
