"""Ordinary programs with exact results. Each runs in its own process, whose threads pause (`pauses.py`).

A workload appends a line to the file `progress` for each step, and asserts its results. `__main__.py` starts
it, and watches that file. Celery's worker imports `app` from this module.
"""

import collections
import contextlib
import logging
import os
import random
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import celery
import dramatiq

import raftcoord
import raftcoord.celery
import raftcoord.dramatiq
from tests.thread_pauses import pauses

SEED, SIZE = int(os.environ["PAUSES_SEED"]), int(os.environ["PAUSES_SIZE"])
ADDRESS, NAMESPACE = os.environ["PAUSES_ADDRESS"], Path.cwd().name
URL = f"raftcoord://{ADDRESS}/{NAMESPACE}"
THREADS = 16
SESSION_TTL_S = 120

if variant := os.environ.get("PAUSES_VARIANT"):
    pauses.BROKEN_VARIANTS[variant]()
pauses.install(SEED)


def record(step, number):
    with open("progress", "a") as file:
        file.write(f"{step} {number}\n")


def assert_each_once(step, count=SIZE):
    lines = collections.Counter(Path("progress").read_text().splitlines())
    wrong = {line: lines[line] for number in range(count) if lines[line := f"{step} {number}"] != 1}
    assert not wrong, f"not exactly once: {wrong}"


def in_threads(function, arguments):
    with ThreadPoolExecutor(THREADS) as pool:
        return list(pool.map(function, arguments))


app = celery.Celery("shop", broker=URL, backend=URL)
app.conf.update(task_acks_late=True, broker_transport_options={"session_ttl": SESSION_TTL_S})


@app.task(name="work", bind=True)
def work(task, number):
    if number % 7 == 0 and not task.request.retries:
        raise task.retry(countdown=0.01)
    record("ran", number)
    return number


def celery_worker():
    """Each countdown, and so each retry, changes the worker's prefetch limit from another thread."""
    dice = random.Random(SEED)
    countdowns = [dice.choice((None, 0.01, 0.01)) for _ in range(SIZE)]

    def send(number):
        result = work.apply_async((number,), countdown=countdowns[number])
        record("sent", number)
        return result

    app.finalize()  # Celery's lazy task proxy is not thread-safe on first use
    results = in_threads(send, range(SIZE))
    pool = dice.choice(("prefork", "prefork", "threads"))
    command = f"celery -A {__spec__.name} worker --concurrency 2 --pool {pool} --without-mingle"
    worker = subprocess.Popen([sys.executable, "-m", *command.split()])
    assert [result.get() for result in results] == list(range(SIZE))
    worker.terminate()
    assert worker.wait() == 0
    assert_each_once("ran")
    assert raftcoord.Queue("queues/celery", client=app.backend.client).unfinished() == 0


def celery_results():
    """Many threads wait for the results of one backend. Most results are stored just as their wait begins."""
    backend, results = app.backend, [app.AsyncResult(f"task-{number}") for number in range(SIZE)]
    read_results = backend.read_results
    in_threads(lambda result: backend.mark_as_done(result.id, result.id), results[::4])

    def read_and_finish(task_ids, timeout_s):
        try:
            return read_results(task_ids, timeout_s)
        finally:
            backend.mark_as_done(task_ids[0], task_ids[0])

    def wait(result):
        pauses.pause_often()
        assert result.get() == result.id
        record("got", result.id)

    backend.read_results = read_and_finish
    in_threads(wait, results)


def celery_shared_waits():
    """Several threads use each task: they wait for it, time out, or poll it and then finish it."""
    backend, clean_up, dice = app.backend, app.backend.on_result_fulfilled, random.Random(SEED)

    def clean_up_late(result):  # Celery has just found no other waiter, and its own code never pauses
        if result._cache is None:
            time.sleep(5 * pauses.PAUSE_S_MAX * dice.random())
        clean_up(result)

    def wait(task_id, timeout=None):
        assert app.AsyncResult(task_id, backend=backend).get(timeout) == task_id

    def give_up(task_id):
        with contextlib.suppress(celery.exceptions.TimeoutError):
            wait(task_id, 0.001)

    def finish(task_id):
        backend.remove_pending_result(app.AsyncResult(task_id, backend=backend))  # as its `__del__` does
        assert not app.AsyncResult(task_id, backend=backend).ready()
        backend.mark_as_done(task_id, task_id)

    def run(step):
        action, task_id = step
        pauses.pause_often()
        action(task_id)
        record(action.__name__, task_id)

    # Some tasks have a single wait, because a second wait would replace a watch that the first has lost.
    mixes = [(finish, wait), (finish, wait), (wait, give_up, finish), (give_up, wait, finish, wait, wait)]
    steps = [(action, f"task-{number}") for number in range(SIZE // 3) for action in dice.choice(mixes)]
    backend.on_result_fulfilled = clean_up_late
    in_threads(run, steps)
    backend.on_result_fulfilled = clean_up


def celery_abandoned_waits():
    """Threads give up on tasks and groups that never finish, while other threads wait for finished tasks."""
    backend, dice = app.backend, random.Random(SEED)
    app.conf.result_backend_thread_safe, app._backend = True, backend  # for the groups' waits
    drain = backend.result_consumer.drain_events

    def run(numbers):
        pauses.pause_often()
        members = [app.AsyncResult(f"task-{number}") for number in numbers]
        awaited = app.GroupResult("group", members) if len(members) > 1 else members[0]
        with contextlib.suppress(celery.exceptions.TimeoutError):
            awaited.get(0.001)
        record("got", numbers[0])

    backend.mark_as_done("task-0", 0)
    backend.result_consumer.drain_events = lambda timeout: drain(0.01)
    for _ in range(SIZE // 100 + 1):  # a later wait for the same task would remove a leaked watch
        in_threads(run, [dice.sample(range(8), dice.choice((1, 1, 2))) for _ in range(THREADS)])
        assert not backend.result_consumer._watches


def dramatiq_worker():
    """Eight threads work on two queues, with delays and retries."""
    broker, failed = raftcoord.dramatiq.Broker(URL, session_ttl=SESSION_TTL_S), set()

    def run(number):
        if number % 7 == 0 and number not in failed:
            failed.add(number)
            raise dramatiq.Retry(delay=10)
        record("ran", number)

    actors = [dramatiq.actor(run, actor_name=name, queue_name=name, broker=broker) for name in ("a", "b")]
    worker = dramatiq.Worker(broker, worker_threads=8, worker_timeout=100)
    worker.start()

    def send(number):
        actors[number % 2].send_with_options(args=(number,), delay=10 if number % 3 == 0 else None)
        record("sent", number)

    in_threads(send, range(SIZE))
    for actor in actors:
        broker.join(actor.queue_name)
    worker.stop()
    assert_each_once("ran")


def blocking_client():
    """Many threads share one client and its handles."""
    with raftcoord.Client(ADDRESS, namespace=NAMESPACE, session_ttl=SESSION_TTL_S) as client:
        jobs, lock = raftcoord.Queue("jobs"), raftcoord.Lock("lock")
        guarded, added, piped = (raftcoord.Variable(name) for name in ("guarded", "added", "piped"))
        slots, news, reader = raftcoord.Semaphore(3, "slots"), raftcoord.Pub("news"), raftcoord.Sub("news")
        in_slots = []

        def produce(number):
            if number % 4 == 0:
                with lock:
                    guarded.set(guarded.get(default=0) + 1)
            elif number % 4 == 1:
                with slots:
                    in_slots.append(number)
                    added.add(1)
                    assert len(in_slots) <= 3
                    in_slots.remove(number)
            with client.pipeline() as pipeline:
                pipeline.put(jobs, number)
                pipeline.add(piped, 1)
            news.put(number)
            record("sent", number)

        def consume(options):
            for claim in jobs.claims(timeout=0, **options):
                with claim:
                    record("ran", claim.value)

        in_threads(produce, range(SIZE))
        in_threads(consume, [{}, {"ack_with_next": True}, {"prefetch": 2}, {"prefetch": 8}] * (THREADS // 4))
        jobs.join()
        assert_each_once("ran")
        assert sorted(in_threads(lambda _: reader.get(), range(SIZE))) == list(range(SIZE))
        counts = len(range(0, SIZE, 4)), len(range(1, SIZE, 4)), SIZE
        assert (guarded.get(), added.get(), piped.get()) == counts


if __name__ == "__main__":
    logging.basicConfig(level=logging.WARNING)
    globals()[sys.argv[1]]()
