"""Fenced locks in thread pools, FastAPI dependencies, Celery tasks and Dramatiq actors."""

import contextlib
import os
import uuid
from concurrent.futures import ThreadPoolExecutor

import dramatiq
import pytest
from celery import Celery, chord
from dramatiq.rate_limits import ConcurrentRateLimiter
from dramatiq.results import Results
from fastapi import Depends, FastAPI
from fastapi.testclient import TestClient

from raftcoord import Client, Lock, LockLost, Queue, Variable, aio
from raftcoord.celery import pipeline
from raftcoord.dramatiq import Broker
from raftcoord.dramatiq.backends import RateLimiterBackend, ResultBackend
from tests.support.celery_apps import app_at, worker_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

WAIT_S = 60


@pytest.fixture
def client(cluster):
    with Client(cluster.address, namespace=uuid.uuid4().hex) as client:
        yield client


async def lose_session(client):
    client.core.on_session_lost(client.core.session, "test")


def lose_new_lock():
    """Leave the calling thread under a lost fenced lock."""
    lock = Lock(fenced=True)
    lock.acquire()
    lock.client.run(lose_session(lock.client.aio))


@pytest.mark.parametrize("block", [lambda lock: lock, Lock.hold])
def test_lost_block_that_ends_on_another_thread_frees_the_first_thread(client, block):
    def dependency():
        with block(Lock("l")):
            yield

    next(steps := dependency())
    client.run(lose_session(client.aio))
    with pytest.raises(LockLost):
        Variable("x").add()
    with ThreadPoolExecutor(1) as pool, pytest.raises(LockLost):
        pool.submit(list, steps).result()
    assert Variable("x").add() == 1


def leak_and_write(client, leaked):
    """Run one job, and return whether its writes before and after it lost a lock were rejected."""

    def is_rejected():
        with contextlib.suppress(LockLost):
            return not Variable("x", client).add()
        return True

    before = is_rejected()
    leaked.append(Lock(client=client))
    leaked[-1].acquire()
    client.run(lose_session(client.aio))
    return before, is_rejected()


@pytest.mark.parametrize("concurrency", [1, 2])
def test_lock_leaked_by_a_job_of_work_spares_later_jobs(cluster, client, concurrency):
    jobs, leaked, seen = Queue("jobs", group_limit=1), [], []
    jobs.put_many(range(4), group="one at a time")
    with Client(cluster.address, namespace=client.namespace) as other:
        jobs.work(lambda _: seen.append(leak_and_write(other, leaked)), concurrency=concurrency, timeout=0.5)
    assert seen == [(False, True)] * 4


def test_lock_leaked_by_a_celery_task_spares_later_tasks_but_not_their_caller(client):
    leaked = []

    @Celery(set_as_current=False).task(shared=False)
    def job():
        return leak_and_write(client, leaked)

    assert [job.apply().get(), job.apply().get()] == [(False, True)] * 2
    with contextlib.suppress(LockLost), Lock("caller"):
        job.apply()
        outcome = job.apply().get()
    assert outcome == (True, True)


def test_lock_leaked_by_a_dramatiq_actor_spares_later_messages(client):
    broker, leaked, seen = Broker(f"raftcoord://{client.address}/{client.namespace}"), [], []
    job = dramatiq.actor(lambda: seen.append(leak_and_write(client, leaked)), actor_name="job", broker=broker)
    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=50)
    with contextlib.closing(broker.client):
        worker.start()
        try:
            job.send(), job.send()
            assert eventually(lambda: len(seen) == 2)
        finally:
            worker.stop()
    assert seen == [(False, True)] * 2


def test_async_fastapi_dependency_fences_only_its_own_request(client):
    async def locked():
        async with aio.Client(client.address) as own, aio.Lock(fenced=True):
            await lose_session(own)
            yield

    def write():
        return Variable("x", client).add()

    web = FastAPI()
    web.post("/locked", dependencies=[Depends(locked)])(write)
    web.post("/free")(write)
    with TestClient(web) as browser:
        with pytest.raises(LockLost):
            browser.post("/locked")
        assert browser.post("/free").json() == 1


def make_app(url):
    app = Celery("shop", broker=url, backend=url, set_as_current=False)

    @app.task(name="book", bind=True, shared=False)
    def book(task, is_pipelined=False):
        lose_new_lock()
        if task.request.retries:
            return 1
        with pipeline() if is_pipelined else contextlib.nullcontext():
            with contextlib.suppress(LockLost):
                app.send_task("book", queue="stale")
            raise task.retry(countdown=0)

    @app.task(name="sum", shared=False)
    def total(numbers):
        return sum(numbers)

    return app


app = make_app(os.environ.get("BROKER", "memory://"))  # for the worker processes


@pytest.mark.parametrize("pool", ["prefork", "solo"])
def test_celery_stores_retry_result_and_callback_under_lost_lock(cluster, tmp_path, pool):
    options = (f"-P{pool}", "-c1", "--without-mingle")
    with app_at(cluster.address, make_app) as shop, worker_of(shop, __name__, tmp_path / "log", *options):
        book = shop.tasks["book"]
        assert chord([book.s(), book.s(True)], shop.tasks["sum"].s())().get(WAIT_S) == 2
        assert not any(info.length for info in shop.backend.client.names() if info.name == "queues/stale")


def test_dramatiq_stores_retry_and_result_and_frees_limiter_under_lost_lock(client):
    broker, runs = Broker(f"raftcoord://{client.address}/{client.namespace}"), []
    results, limiter = ResultBackend(broker), ConcurrentRateLimiter(RateLimiterBackend(broker), "one")
    broker.add_middleware(Results(backend=results))

    @dramatiq.actor(broker=broker, store_results=True, min_backoff=1, max_backoff=10)
    def book():
        runs.append(1)
        if len(runs) == 1:
            with limiter.acquire():
                lose_new_lock()
                book.send()
        return len(runs)

    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=50)
    with contextlib.closing(broker.client):
        worker.start()
        try:
            assert book.send().get_result(backend=results, block=True, timeout=WAIT_S * 1000) == 2
        finally:
            worker.stop()
        with limiter.acquire(raise_on_failure=False) as is_free:
            assert is_free
