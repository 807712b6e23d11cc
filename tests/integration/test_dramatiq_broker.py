"""Dramatiq on a real replica."""

import contextlib
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import dramatiq
import pytest
from dramatiq.middleware import GroupCallbacks, Pipelines, Retries, TimeLimit
from dramatiq.rate_limits import Barrier, ConcurrentRateLimiter, WindowRateLimiter
from dramatiq.results import ResultFailure, ResultMissing, Results, ResultTimeout

from raftcoord import Admin, Queue, StoreFull
from raftcoord.dramatiq import Broker, RateLimiterBackend, ResultBackend
from tests.support.full_store import full_store
from tests.support.waiting import eventually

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


def test_dramatiq_runs_messages_and_keeps_delayed_ones_in_cluster(broker):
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


def test_dramatiq_delivers_by_clamped_broker_priority(broker, caplog):
    mail = dramatiq.actor(lambda: None, actor_name="mail", broker=broker)
    for priority in (-1, None, "urgent", "urgent", 0, 1, 8, 9, 255):
        mail.send_with_options(broker_priority=priority)
    items = Queue("queues/default", client=broker.client).get(batch=9)
    order = [dramatiq.Message.decode(item).options["broker_priority"] for item in items]
    assert order == [9, 255, 8, 1, -1, None, "urgent", "urgent", 0]
    assert caplog.text.count("broker_priority_ignored actor='mail'") == 1


def test_dramatiq_keeps_broker_priority_after_delay_retry_and_dead_letter(broker):
    queue, tries = Queue("queues/default", client=broker.client), []

    def priorities():
        return [item.priority for item in queue.items()]

    @dramatiq.actor(broker=broker)
    def pay():
        queue.pause()  # keeps the next attempt in the queue
        tries.append(1)
        raise KeyError

    pay.send_with_options(broker_priority=7, delay=1)
    assert eventually(lambda: priorities() == [7])
    with working(broker):
        assert eventually(lambda: tries and priorities() == [7])
        queue.resume()
        broker.join("default", timeout=WAIT_MS)
    assert (broker.retry_dead_letters(), priorities()) == (1, [7])


def test_dramatiq_dead_letters_exhausted_message_and_can_retry_it(broker):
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


def test_dramatiq_dead_letters_message_whose_retry_is_too_large(broker):
    tries = []

    @dramatiq.actor(broker=broker)
    def pay(order):
        tries.append(order)
        raise KeyError("x" * 2**20)  # the traceback makes the message too large

    pay.send(7)
    with working(broker):
        broker.join("default", timeout=WAIT_MS)
    assert ([letter.args for letter in broker.dead_letters()], tries) == ([(7,)], [7])


def test_dramatiq_dead_letters_message_whose_next_step_is_too_large(broker):
    broker.add_middleware(Pipelines())
    repeat = dramatiq.actor(lambda text: text * 2**20, actor_name="repeat", broker=broker)
    dramatiq.pipeline([repeat.message("x"), repeat.message()], broker=broker).run()
    with working(broker):
        broker.join("default", timeout=WAIT_MS)
    assert [letter.args for letter in broker.dead_letters()] == [("x",)]


@pytest.mark.parametrize("is_overfull", [False, True])
def test_dramatiq_pipeline_completes_despite_full_store(small_cluster, caplog, is_overfull):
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


def test_stopped_dramatiq_worker_requeues_prefetched_messages_once(broker):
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
    assert next(queue.items()).last_failure.details == "The worker was interrupted."  # so it is not failing


def test_dramatiq_skips_prefetched_message_after_claim_loss(broker, cluster):
    runs, skipped = [], []

    class Watcher(dramatiq.Middleware):
        def after_skip_message(self, broker, message):
            skipped.append(message)

    broker.add_middleware(Watcher())
    note = dramatiq.actor(lambda: runs.append(1), actor_name="note", broker=broker)
    with working(broker) as worker:
        for thread in worker.workers:
            thread.pause()
            thread.paused_event.wait()
        note.send()
        assert eventually(lambda: worker.work_queue.qsize() == 1)
        Admin(cluster.address).end_session(broker.client.session_id)
        assert eventually(lambda: worker.work_queue.qsize() == 2)  # redelivered in a new session
        for thread in worker.workers:
            thread.resume()
        worker.join()
        broker.join("default", timeout=WAIT_MS)
    assert (runs, skipped) == ([1], [])


@pytest.mark.parametrize("fails", [False, True])
def test_dramatiq_discards_result_of_run_that_lost_its_claim(broker, cluster, fails):
    runs, stored = [], []

    class Recorder(ResultBackend):
        def _store(self, key, result, ttl):
            super()._store(key, result, ttl)
            stored.append(result)

    @dramatiq.actor(broker=broker, max_retries=0)
    def work():
        runs.append(1)
        if len(runs) > 1:
            return "second"
        Admin(cluster.address).end_session(broker.client.session_id)
        assert eventually(lambda: len(runs) == 2)
        return 1 / 0 if fails else "first"

    broker.add_middleware(Results(backend=Recorder(broker), store_results=True))
    work.send()
    with working(broker):
        assert eventually(lambda: stored)
    assert (stored, list(broker.dead_letters())) == (["second"], [])


def test_dramatiq_stores_dead_letter_failure_after_outage(url, cluster, caplog):
    class Outage(dramatiq.Middleware):
        def after_nack(self, broker, message):
            cluster.pause(0)

    broker = Broker(url, middleware=[], session_ttl=2, timeout=1)
    broker.add_middleware(Results(backend=(backend := ResultBackend(broker)), store_results=True))
    broker.add_middleware(Retries(max_retries=0))
    broker.add_middleware(Outage())
    message = dramatiq.actor(lambda: 1 / 0, actor_name="fail", broker=broker).send()
    with contextlib.closing(broker.client), working(broker):
        has_retried = eventually(lambda: "job_will_retry" in caplog.text)
        cluster.resume(0)
        assert has_retried
        with pytest.raises(ResultFailure, match="ZeroDivisionError"):
            message.get_result(backend=backend, block=True, timeout=WAIT_MS)


def test_dramatiq_stores_results_and_runs_group_callback_once(broker):
    broker.add_middleware(Results(backend=(backend := ResultBackend(broker)), store_results=True))
    broker.add_middleware(GroupCallbacks(RateLimiterBackend(broker)))
    done = []
    invert = dramatiq.actor(lambda number: 1 / number, actor_name="invert", broker=broker)
    finish = dramatiq.actor(lambda: done.append(1), actor_name="finish", broker=broker)
    failing = invert.send(0)
    with pytest.raises(ResultMissing):
        failing.get_result(backend=backend)
    with pytest.raises(ResultTimeout):
        failing.get_result(backend=backend, block=True, timeout=10)
    members = [invert.message(number) for number in (1, 2, 4)]
    group = dramatiq.group(members, broker=broker)
    group.add_completion_callback(finish.message())
    group.run()
    with working(broker):
        results = [member.get_result(backend=backend, block=True, timeout=WAIT_MS) for member in members]
        with pytest.raises(ResultFailure, match="ZeroDivisionError"):
            failing.get_result(backend=backend, block=True, timeout=WAIT_MS)
        broker.join("default", timeout=WAIT_MS)
    assert (results, done) == ([1, 0.5, 0.25], [1])


def test_dramatiq_rate_limiters_enforce_limits(broker):
    backend = RateLimiterBackend(broker)
    concurrent = ConcurrentRateLimiter(backend, "concurrent", limit=3)
    with ThreadPoolExecutor(8) as threads:
        assert sum(threads.map(lambda _: concurrent._acquire(), range(8))) == 3
    assert [concurrent._release() for _ in range(4)] == [True, True, True, False]
    window = WindowRateLimiter(backend, "window", limit=3, window=100)
    assert backend.add(window._get_keys()[10], 1, WAIT_MS)
    assert [window._acquire() for _ in range(3)] == [True, True, False]


def test_dramatiq_barrier_wakes_waiters(broker):
    barrier = Barrier(RateLimiterBackend(broker), "barrier")
    assert (barrier.create(3), barrier.create(3)) == (True, False)
    assert not barrier.wait(timeout=10)
    with ThreadPoolExecutor(2) as threads:
        assert all(threads.map(lambda timeout: barrier.wait(timeout=timeout), (None, WAIT_MS)))


_CRASHING = """
import os, sys, dramatiq, raftcoord.dramatiq
broker = raftcoord.dramatiq.Broker(sys.argv[1], session_ttl="2s")
dramatiq.actor(lambda: os._exit(9), actor_name="work", broker=broker)
dramatiq.Worker(broker).start()
sys.stdin.read()
"""


def test_dramatiq_redelivers_message_of_crashed_worker(broker, url):
    done = []
    dramatiq.actor(lambda: done.append(1), actor_name="work", broker=broker).send()
    with subprocess.Popen([sys.executable, "-c", _CRASHING, url], stdin=subprocess.PIPE) as crashing:
        assert crashing.wait(60) == 9
    with working(broker):
        broker.join("default", timeout=WAIT_MS)
    assert done == [1]


def test_dramatiq_send_raises_connection_closed_during_outage(refused_address):
    broker = Broker(f"raftcoord://{refused_address}", timeout=0.05, middleware=[])
    with contextlib.closing(broker.client), pytest.raises(dramatiq.ConnectionClosed, match=refused_address):
        dramatiq.actor(print, broker=broker).send()


def test_dramatiq_actor_sends_to_another_broker_with_that_brokers_timeout(broker, url, monkeypatch):
    other, timeouts = Broker(f"{url}-other", middleware=[], timeout=2), []
    track = dramatiq.actor(lambda: None, actor_name="track", broker=other)
    order = dramatiq.actor(lambda: (track.send(), order.send()), actor_name="order", broker=broker)
    order.send()
    monkeypatch.setattr(Queue, "put", lambda queue, item, timeout, **_: timeouts.append(timeout))
    with working(broker), contextlib.closing(other.client):
        assert eventually(lambda: timeouts == [2, 30])


@pytest.mark.slow
@pytest.mark.parametrize("fails", [False, True])
def test_dramatiq_time_limit_does_not_interrupt_writes_after_actor(url, cluster, fails):
    limit, runs = TimeLimit(time_limit=2000, interval=50), []
    broker = Broker(url, middleware=[limit, Pipelines(), Retries(min_backoff=10)], session_ttl=300)
    limit.after_process_boot(broker)

    @dramatiq.actor(broker=broker)
    def step(name):
        runs.append(name)
        if len(runs) == 1:
            cluster.pause(0)
            if fails:
                raise KeyError(name)

    steps = [step.message("first"), step.message_with_options(args=("second",), pipe_ignore=True)]
    dramatiq.pipeline(steps, broker=broker).run()
    with contextlib.closing(broker.client), working(broker) as worker:
        assert eventually(lambda: runs)
        time.sleep(3)
        cluster.resume(0)
        broker.join("default", timeout=WAIT_MS)
        assert all(thread.is_alive() for thread in worker.workers)
    assert runs == ["first"] * (1 + fails) + ["second"]


_POISONED = """
import os, sys, dramatiq, raftcoord.dramatiq
broker = raftcoord.dramatiq.Broker(sys.argv[1], session_ttl="2s", deliveries_max=2)
dramatiq.actor(lambda name: os._exit(9), actor_name="work", broker=broker)
dramatiq.Worker(broker, worker_threads=2).start()
sys.stdin.read()
"""


@pytest.mark.slow
def test_dramatiq_dead_letters_only_the_message_that_crashes_its_worker(broker, url):
    work = dramatiq.actor(lambda name: None, actor_name="work", broker=broker)
    queue = Queue("queues/default", client=broker.client)
    for name in ("first", "second"):
        work.send(name)
    for _ in range(2):
        with subprocess.Popen([sys.executable, "-c", _POISONED, url], stdin=subprocess.PIPE) as crashing:
            assert crashing.wait(60) == 9
        assert eventually(lambda: queue.unfinished() == queue.qsize())
    assert ([letter.args for letter in broker.dead_letters()], queue.qsize()) == ([("first",)], 1)
    assert broker.retry_dead_letters() == 1


def test_dramatiq_deployments_do_not_dead_letter_a_message(url):
    broker = Broker(url, middleware=[], deliveries_max=2)
    with contextlib.closing(broker.client):
        dramatiq.actor(lambda: None, actor_name="note", broker=broker).send()
        for _ in range(3):
            consumer = broker.consume("default", timeout=WAIT_MS)
            consumer.requeue([next(consumer)])
            assert list(broker.dead_letters()) == []


def test_dramatiq_messages_returned_by_a_deployment_are_prefetched_together(url):
    broker = Broker(url, middleware=[], deliveries_max=2)
    with contextlib.closing(broker.client):
        note = dramatiq.actor(lambda: None, actor_name="note", broker=broker)
        ids = [note.send().message_id for _ in range(3)]
        for _ in range(3):
            consumer = broker.consume("default", prefetch=3, timeout=10_000)
            messages = [message for _ in ids if (message := next(consumer) or next(consumer))]
            assert [message.message_id for message in messages] == ids
            consumer.requeue(messages)


def test_paused_dramatiq_queue_keeps_its_messages_while_other_queues_run(broker):
    done, queue = [], Queue("queues/default", client=broker.client)
    note = dramatiq.actor(lambda what: done.append(what), actor_name="note", broker=broker)
    other = dramatiq.actor(lambda: done.append("other"), actor_name="other", queue_name="b", broker=broker)
    with working(broker):
        note.send("before")
        broker.join("default", timeout=WAIT_MS)
        queue.pause()
        note.send("paused")
        other.send()
        broker.join("b", timeout=WAIT_MS)
        assert (done, queue.qsize()) == (["before", "other"], 1)
        queue.resume()
        broker.join("default", timeout=WAIT_MS)
    assert done == ["before", "other", "paused"]


@pytest.mark.parametrize(
    "urls", ["{0}a/shop;{0}b/shop", "{0}:s3cr3t@a/shop;{0}:s3cr3t@b/shop", "{0}a/shop;b"]
)
def test_dramatiq_refuses_urls_joined_by_semicolons(urls):
    with pytest.raises(ValueError, match="with commas") as refused:
        Broker(urls.format("raftcoord://"))
    assert "s3cr3t" not in str(refused.value)
