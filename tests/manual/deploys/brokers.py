"""Deploys of Celery and Dramatiq applications, with real workers. Each is rolled back."""

import contextlib
import functools
import os
import uuid
from unittest import mock

import dramatiq
from celery import Celery, signals

from raftcoord import LocalCluster, Queue
from raftcoord.celery import beat_roster
from raftcoord.dramatiq import Broker
from tests.support.celery_apps import app_at, beat_of, worker_of
from tests.support.waiting import eventually

OLD, NEW = ("known",), ("known", "added")  # the tasks of the two releases


def make_app(url):
    app = Celery("shop", broker=url, backend=url, set_as_current=False)
    app.conf.task_acks_late = True
    if limit := os.environ.get("DELIVERIES_MAX"):
        app.conf.broker_transport_options = {"deliveries_max": int(limit)}

    def run(job):
        Queue("done", client=app.backend.client).put(job)

    for name in os.environ.get("SHOP_TASKS", "").split():
        app.task(name=name, shared=False, ignore_result=True)(run)
    return app


if "SHOP_TASKS" in os.environ:  # in a worker process
    app = make_app(os.environ["BROKER"])
    signals.worker_ready.connect(lambda **_: Queue("ready", client=app.backend.client).put(0), weak=False)


class _Shop:
    """An application's workers and callers. Subclasses start a worker and send a task."""

    def __init__(self, client, queue):
        self.jobs, self.dead, self.done = (
            Queue(name, client=client) for name in (f"queues/{queue}", f"dead/{queue}", "done")
        )
        self.sent, self.stop_worker = [], lambda: None

    def call(self, tasks):
        for task in tasks * 5:
            self.sent.append(len(self.sent))
            self.send(task, self.sent[-1])

    def deploy(self, tasks, limit=None):
        """Start the new worker, and stop the old worker while both have tasks to run."""
        self.call(OLD)
        stop_old, self.stop_worker = self.stop_worker, self.start_worker(tasks, limit)
        self.call(OLD)
        stop_old()

    def drain(self):
        self.jobs.join(60)
        assert self.dead.qsize() == 0, "tasks were dead-lettered"
        assert {item.value for item in self.done.items()} == set(self.sent), "tasks were discarded"

    def deliveries_allowed(self):
        """Stop the worker, and count the deliveries of an item that always fails, up to 10."""
        self.stop_worker()
        self.jobs.put("poison")
        for count in range(1, 11):
            self.jobs.claim(timeout=60).nack(delay=0)
            if self.dead.qsize():
                return count
        return None


class CeleryShop(_Shop):
    def __init__(self, stack, address, directory):
        self.stack, self.log = stack, directory / "log"
        self.app = stack.enter_context(app_at(address, make_app))
        super().__init__(self.app.backend.client, "celery")

    def send(self, task, job):
        self.app.send_task(task, [job], ignore_result=True)

    def start_worker(self, tasks, limit):
        options = ("--pool=solo", "--without-mingle", "--without-gossip", f"-n{uuid.uuid4()}@test")
        environment = {"SHOP_TASKS": " ".join(tasks), "DELIVERIES_MAX": "" if limit is None else str(limit)}
        worker = self.stack.enter_context(worker_of(self.app, __name__, self.log, *options, **environment))
        Queue("ready", client=self.jobs.client).get(timeout=120)

        def stop():
            assert worker.process.poll() is None, self.log.read_text()
            worker.process.terminate()
            assert worker.process.wait(60) == 0, self.log.read_text()

        return stop


class DramatiqShop(_Shop):
    def __init__(self, stack, address, directory):
        self.stack, self.url = stack, f"raftcoord://{address}"
        self.caller = self._broker(NEW, None)
        super().__init__(self.caller.client, "default")

    def _broker(self, tasks, limit):
        broker = Broker(self.url, deliveries_max=limit, middleware=[])
        self.stack.callback(broker.client.close)
        self.stack.callback(broker.close)

        def run(job):
            self.done.put(job)

        for name in tasks:
            dramatiq.actor(run, actor_name=name, broker=broker)
        return broker

    def send(self, task, job):
        self.caller.get_actor(task).send(job)

    def start_worker(self, tasks, limit):
        worker = dramatiq.Worker(self._broker(tasks, limit), worker_threads=1, worker_timeout=50)
        worker.start()
        stop = self.stack.enter_context(contextlib.ExitStack())
        stop.callback(worker.stop)
        assert eventually(lambda: worker.consumers["default"].consumer is not None)
        return stop.close


def with_real_workers(deploy):
    """Turn `deploy(shop, …)` into a function of a directory and the shop's class."""

    @functools.wraps(deploy)
    def run(directory, shop, **options):
        with LocalCluster(1) as cluster, contextlib.ExitStack() as stack:
            deploy(shop(stack, cluster.address, directory), **options)

    return run


@with_real_workers
def new_task(shop, is_safe=True):
    shop.deploy(OLD)
    if is_safe:
        shop.deploy(NEW)
    shop.call(NEW)
    shop.drain()
    shop.deploy(OLD)
    shop.drain()


@with_real_workers
def delivery_limit(shop, pauses, is_safe=True):
    shop.deploy(OLD)
    for limit in (4, 0 if is_safe else None):
        if pauses:
            shop.jobs.pause()
        shop.deploy(OLD, limit)
        shop.jobs.resume()
        shop.drain()
    assert shop.deliveries_allowed() is None, "the limit stayed"


@with_real_workers
def beat_entry(shop):
    clock = shop.stack.enter_context(mock.patch.object(beat_roster, "monotonic", return_value=0))

    def beat(task):
        app = shop.stack.enter_context(make_app(shop.app.conf.broker_url))
        return beat_of(app, **{task: {"task": task, "args": [task], "schedule": 1}})

    def runs_only(task, *beats):
        clock.return_value += 10
        for each in beats:
            each.tick()
        names = [info.name for info in shop.jobs.client.names("beat/", kind="schedule")]
        return names == [f"beat/shop/{task}"] and [item.value for item in shop.done.items()][-1:] == [task]

    stop_worker = shop.start_worker(NEW, None)
    with beat("known") as old:
        assert eventually(lambda: runs_only("known", old))
        with beat("added") as new:
            assert eventually(lambda: runs_only("added", new, old))
        assert eventually(lambda: runs_only("known", old))
    stop_worker()
    assert shop.dead.qsize() == 0
