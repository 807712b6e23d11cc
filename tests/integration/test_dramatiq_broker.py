"""Dramatiq on a real replica."""

import contextlib
import subprocess
import sys
import uuid

import dramatiq
import pytest
from dramatiq.middleware import Pipelines, Retries
from full_store import full_store
from waiting import eventually

from raftcoord import Queue, StoreFull
from raftcoord.dramatiq import Broker

pytest_plugins = ["cluster_fixtures"]

WAIT_MS = 60_000


@pytest.fixture
def url(cluster):
    return f"raftcoord://{cluster.address}/{uuid.uuid4().hex}"


@pytest.fixture
def broker(url):
    broker = Broker(url, middleware=[Retries(max_retries=1, min_backoff=10, max_backoff=20)])
    yield broker
    broker.client.close()


@contextlib.contextmanager
def working(broker):
    worker = dramatiq.Worker(broker, worker_threads=2, worker_timeout=20)
    worker.start()
    try:
        yield worker
    finally:
        worker.stop()


def test_messages_are_done_and_delayed_ones_wait_in_the_cluster(broker):
    done = []
    note = dramatiq.actor(lambda what: done.append(what), actor_name="note", broker=broker)
    note.send_with_options(args=("later",), delay=3_600_000)
    note.send_with_options(args=("soon",), delay=50)
    for number in range(50):
        note.send(number)
    with working(broker):
        assert eventually(lambda: len(done) == 51)
        with pytest.raises(dramatiq.QueueJoinTimeout):
            broker.join("default", timeout=10)
        broker.flush_all()
        broker.join("default", timeout=WAIT_MS)
    assert set(done) == {"soon", *range(50)}


def test_what_fails_for_good_is_a_dead_letter_and_can_be_tried_again(broker):
    tries = []

    @dramatiq.actor(broker=broker)
    def pay(order):
        tries.append(order)
        if len(tries) < 4:
            raise KeyError(order)

    pay.send(7)
    Queue("queues/default", client=broker.client).put(b"no message")
    with working(broker):
        broker.join("default", timeout=WAIT_MS)
        (letter,) = broker.dead_letters()
        assert (letter.args, tries) == ((7,), [7, 7])
        assert "KeyError" in letter.options["traceback"]
        assert broker.retry_dead_letters() == 2
        broker.join("default", timeout=WAIT_MS)
    assert (tries, list(broker.dead_letters())) == ([7] * 4, [])
    assert [item.value for item in Queue("dead/default", client=broker.client).items()] == [b"no message"]


def test_a_message_whose_retry_is_refused_is_a_dead_letter(broker):
    tries = []

    @dramatiq.actor(broker=broker)
    def pay(order):
        tries.append(order)
        raise KeyError("x" * 2**20)  # the traceback makes the message too large

    pay.send(7)
    with working(broker):
        broker.join("default", timeout=WAIT_MS)
    assert ([letter.args for letter in broker.dead_letters()], tries) == ([(7,)], [7])


def test_a_message_whose_next_step_is_refused_is_a_dead_letter(broker):
    broker.add_middleware(Pipelines())
    repeat = dramatiq.actor(lambda text: text * 2**20, actor_name="repeat", broker=broker)
    dramatiq.pipeline([repeat.message("x"), repeat.message()], broker=broker).run()
    with working(broker):
        broker.join("default", timeout=WAIT_MS)
    assert [letter.args for letter in broker.dead_letters()] == [("x",)]


@pytest.mark.parametrize("is_overfull", [False, True])
def test_a_pipeline_survives_a_full_store(small_cluster, caplog, is_overfull):
    broker, done = Broker(f"raftcoord://{small_cluster.address}", middleware=[Pipelines()]), []
    step = dramatiq.actor(lambda number: done.append(number) or number + 1, actor_name="step", broker=broker)
    with contextlib.closing(broker.client), contextlib.ExitStack() as worker:
        dramatiq.pipeline([step.message(1), step.message()], broker=broker).run()
        with full_store(broker.client, is_overfull=is_overfull):
            with pytest.raises(StoreFull):
                step.send(0)
            worker.enter_context(working(broker))
            assert eventually(lambda: "waiting_for_quota" in caplog.text if is_overfull else done == [1, 2])
        broker.join("default", timeout=WAIT_MS)
    assert done == [1, 2]


def test_a_worker_that_pauses_or_stops_keeps_nothing(broker):
    queue = Queue("queues/default", client=broker.client)
    note = dramatiq.actor(lambda: None, actor_name="note", broker=broker)
    with working(broker) as worker:
        for thread in worker.workers:
            thread.pause()
            thread.paused_event.wait()
        for _ in range(10):
            note.send()
        assert eventually(lambda: worker.work_queue.qsize() == worker.queue_prefetch)
        assert queue.qsize() == 10 - worker.queue_prefetch
    # Each message is requeued once: a stopping worker does not reclaim what it has returned.
    assert [item.deliveries for item in queue.items()] == [1] * 4 + [0] * 6


_CRASHING = """
import os, sys, dramatiq, raftcoord.dramatiq
broker = raftcoord.dramatiq.Broker(sys.argv[1], session_ttl="2s")
dramatiq.actor(lambda: os._exit(9), actor_name="work", broker=broker)
dramatiq.Worker(broker).start()
sys.stdin.read()
"""


def test_the_message_of_a_worker_that_crashes_returns(broker, url):
    done = []
    dramatiq.actor(lambda: done.append(1), actor_name="work", broker=broker).send()
    with subprocess.Popen([sys.executable, "-c", _CRASHING, url], stdin=subprocess.PIPE) as crashing:
        assert crashing.wait(60) == 9
    with working(broker):
        broker.join("default", timeout=WAIT_MS)
    assert done == [1]


def test_an_outage_is_an_error_of_dramatiq(nobody):
    broker = Broker(f"raftcoord://{nobody}", timeout=0.05, middleware=[])
    with contextlib.closing(broker.client), pytest.raises(dramatiq.ConnectionClosed, match=nobody):
        dramatiq.actor(print, broker=broker).send()
