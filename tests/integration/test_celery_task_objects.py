"""Which cluster the raftcoord objects in a Celery task use."""

import asyncio
import os
import socket
import time

import celery
import pytest
from celery import Celery

from raftcoord import Client, LocalCluster, Lock, Variable, aio
from tests.support.celery_apps import app_at, names_in, worker_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

_held = []


def make_app(url):
    app = Celery("shop", broker=url, backend=url, set_as_current=False)

    @app.task(name="count", shared=False)
    def count(name):
        with Lock(name):
            return Variable(name).add()

    @app.task(name="count_in_loop", shared=False)
    def count_in_loop(name):
        async def count():
            async with aio.Lock(name):
                return await aio.Variable(name).add()

        return asyncio.run(count())

    @app.task(name="holder", shared=False)
    def holder():
        with Lock("named/lock") as lock:
            (held,) = lock.client.names("named/")
        return [held.holders[0].name, os.getpid()]

    @app.task(name="hold", shared=False)
    def hold(hangs):
        lock = Lock("held", client=Client(session_ttl=600))
        _held.append(lock.acquire())
        try:
            Celery(broker=os.environ["OTHER"], set_as_current=False).send_task("sent")
            time.sleep(600 if hangs else 0)
        finally:
            if hangs:
                lock.release()

    return app


app = make_app(os.environ.get("BROKER", "memory://"))  # for the worker processes
app.conf.worker_pool_start_method = os.environ.get("START_METHOD", "fork")
if "HANGS" in os.environ:  # only the worker itself can publish to its `memory://` broker
    app.conf.update(broker_url="memory://", result_backend="rpc://")
    _hold = app.tasks["hold"].s(os.environ["HANGS"] == "True").set(soft_time_limit=5)
    celery.signals.worker_ready.connect(lambda **_: _hold.delay(), weak=False)


@pytest.mark.parametrize(
    ("has_address", "start_method"),
    [(False, "fork"), (True, "fork"), (False, "spawn")],
)
def test_objects_in_celery_task_use_env_address_or_else_broker_address(
    cluster, tmp_path, has_address, start_method
):
    name = f"counted in a task {has_address} {start_method}"
    with LocalCluster(1) as other, app_at(cluster.address, make_app) as app:
        environment = {
            "RAFTCOORD_ADDRESS": other.address if has_address else "",
            "START_METHOD": start_method,
        }
        with worker_of(app, __name__, tmp_path / "log", "--concurrency", "1", **environment):
            assert app.tasks["count"].delay(name).get(timeout=120) == 1
            for expected in (2, 3):  # each task has its own event loop
                assert app.tasks["count_in_loop"].delay(name).get(timeout=120) == expected
        for address, expected in (cluster.address, not has_address), (other.address, has_address):
            with Client(address):
                assert Variable(name).get(default=0) == 3 * expected


@pytest.mark.parametrize("start_method", ["fork", "spawn"])
def test_celery_worker_and_pool_process_clients_have_the_workers_name(cluster, tmp_path, start_method):
    options, host = ("-c1", "-nbilling@%h"), socket.gethostname()
    with (
        app_at(cluster.address, make_app) as app,
        worker_of(app, __name__, tmp_path / "log", *options, START_METHOD=start_method) as worker,
    ):
        name, pid = app.tasks["holder"].delay().get(timeout=120)
        assert name.startswith(f"billing@{host}:{pid}-")

        def consumers():
            queues = app.backend.client.names("queues/", kind="queue")
            return {waiter.name.rpartition("-")[0] for queue in queues for waiter in queue.waiters}

        assert eventually(lambda: consumers() == {f"billing@{host}:{worker.process.pid}"})


@pytest.mark.parametrize(
    ("hangs", "start"),
    [(False, "fork"), (False, "spawn"), (True, "fork")],
    ids=["process exit", "spawned process exit", "time limit"],
)
def test_task_on_another_broker_publishes_and_frees_its_lock(cluster, tmp_path, hangs, start):
    with app_at(cluster.address, make_app) as app, Client(cluster.address):
        environment = {
            "RAFTCOORD_ADDRESS": cluster.address,
            "OTHER": app.conf.broker_url,
            "HANGS": str(hangs),
            "START_METHOD": start,
        }
        with worker_of(app, __name__, tmp_path / "log", "-c1", "--max-tasks-per-child=1", **environment):
            assert eventually(lambda: names_in(app, "queues/"))
            lock = Lock("held")
            assert lock.acquire(timeout=60)
            lock.release()
