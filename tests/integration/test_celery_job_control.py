"""Operating Celery's queues with real workers: poison tasks, delivery limits, revocation and pausing."""

import os
import signal
import time
from pathlib import Path

import pytest
from celery import Celery
from celery.exceptions import Reject
from celery_apps import app_at, worker_of
from waiting import eventually

from raftcoord import Queue
from raftcoord.celery.messages import decode_message

pytest_plugins = ["cluster_fixtures"]

WAIT_S = 60
FILES = Path(os.environ.get("FILES", ""))  # in a worker: the directory through which it reports to its test


def make_app(url):
    app = Celery("shop", broker=url, backend=url, set_as_current=False)
    app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
    if "DELIVERIES_MAX" in os.environ:
        deliveries_max = int(os.environ["DELIVERIES_MAX"])
        app.conf.broker_transport_options = {"deliveries_max": deliveries_max, "session_ttl": 4}

    @app.task(name="do", shared=False)
    def do(what):
        with (FILES / "runs").open("a") as runs:
            runs.write(f"{what}\n")
        if what == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        if what == "reject":
            raise Reject(requeue=True)
        if what == "hang":
            time.sleep(600)
        return what

    return app


app = make_app(os.environ.get("BROKER", "memory://"))  # for the worker processes


@pytest.fixture
def shop(cluster):
    with app_at(cluster.address, make_app) as shop:
        yield shop


def worker(shop, files, *options, **environment):
    options = ("--without-mingle", "-nw@test", *options)
    return worker_of(shop, __name__, files / "log", *options, FILES=str(files), **environment)


def runs_in(files):
    return (files / "runs").read_text().split() if (files / "runs").exists() else []


def queue_of(shop, name="queues/celery"):
    return Queue(name, client=shop.backend.client)


def ids_in(queue):
    return [decode_message(item.value)["headers"]["id"] for item in queue.items()]


@pytest.mark.parametrize("poison", ["reject", "kill"])
def test_celery_tasks_that_keep_returning_do_not_starve_the_queue(shop, tmp_path, poison):
    do = shop.tasks["do"]
    queue_of(shop).configure(retry_delay=300)
    poisoned = [do.delay(poison).id for _ in range(2)]
    good = do.delay("good")
    with worker(shop, tmp_path, "-c2", "--prefetch-multiplier=1"):
        assert good.get(WAIT_S) == "good"
        assert eventually(lambda: len(list(queue_of(shop).items(delayed=True))) == 2)
    assert sorted(ids_in(queue_of(shop))) == sorted(poisoned)
    assert runs_in(tmp_path).count(poison) == 4  # the first redelivery is immediate


def test_celery_task_is_dead_lettered_at_delivery_limit_and_can_be_requeued(shop, tmp_path):
    result, dead = shop.tasks["do"].delay("reject"), queue_of(shop, "dead/celery")
    with worker(shop, tmp_path, "-c1", DELIVERIES_MAX="3"):
        assert eventually(lambda: ids_in(dead) == [result.id])
        assert runs_in(tmp_path) == ["reject"] * 3
        assert [str(item.last_failure) for item in dead.items()] == ["rejected by the worker"]
    assert "transport_option_ignored" not in (tmp_path / "log").read_text()
    assert queue_of(shop).requeue_dead_letters() == 1
    with worker(shop, tmp_path, "-c1", DELIVERIES_MAX="0"):
        queue_of(shop).configure(retry_delay=0)
        assert eventually(lambda: len(runs_in(tmp_path)) > 10)
    assert ids_in(dead) == []


def test_celery_delivery_limit_spares_tasks_prefetched_with_one_that_kills_the_worker(shop, tmp_path):
    do = shop.tasks["do"]
    poison, *others = [do.delay(what) for what in ("kill", "a", "b")]
    for _ in range(2):
        with worker(shop, tmp_path, "-Psolo", "-c1", DELIVERIES_MAX="2") as program:
            assert program.process.wait(WAIT_S) == -signal.SIGKILL
        assert eventually(lambda: queue_of(shop).unfinished() == queue_of(shop).qsize())
    assert ids_in(queue_of(shop, "dead/celery")) == [poison.id]
    assert ids_in(queue_of(shop)) == [result.id for result in others]


def test_celery_deployments_do_not_dead_letter_a_task(shop, tmp_path):
    result = shop.tasks["do"].delay("hang")
    for count in (1, 2):
        with worker(shop, tmp_path, "-c1", DELIVERIES_MAX="2") as program:
            assert eventually(lambda count=count: len(runs_in(tmp_path)) == count)
            program.process.send_signal(signal.SIGQUIT)
            program.process.wait(WAIT_S)
        assert eventually(lambda: queue_of(shop).unfinished() == queue_of(shop).qsize())
    assert ids_in(queue_of(shop)) == [result.id]


@pytest.mark.parametrize("count", [1, -1, "5", True])
def test_celery_refuses_invalid_delivery_limit(shop, count):
    connection = shop.connection(transport_options={"deliveries_max": count})
    with connection, pytest.raises(ValueError, match="at least 2"):
        connection.connect()
