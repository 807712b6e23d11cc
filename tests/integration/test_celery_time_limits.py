"""A Celery task's time limits stop while Celery's own calls for it wait for the cluster."""

import contextlib
import os
import time
from pathlib import Path

import pytest
from celery import Celery, chord
from celery.exceptions import SoftTimeLimitExceeded, TimeLimitExceeded

from tests.support.celery_apps import app_at, worker_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


WAIT_S = 60
SOFT_S, HARD_S = 4, 6
FILES = Path(os.environ.get("FILES", ""))  # in a worker: the directory through which it reports to its test


def await_outage(name):
    (FILES / f"started {name}").touch()
    eventually((FILES / "outage").exists)


def make_app(url):
    app = Celery("shop", broker=url, backend=url, set_as_current=False)
    app.conf.update(task_acks_late=True, broker_transport_options={"session_ttl": 300})

    @app.task(name="same", shared=False)
    def same(value):
        return value

    @app.task(name="meet", shared=False)
    def meet(number, count):
        (FILES / f"ready {number}").touch()
        return eventually(lambda: len(list(FILES.glob("ready *"))) == count)

    @app.task(name="work", bind=True, shared=False)
    def work(task, how):
        if task.request.retries:
            return "retried"
        await_outage(how)
        if how == "retry":
            raise task.retry(countdown=0)
        if how == "replace":
            return task.replace(same.s("replaced"))
        if how == "fail":
            raise KeyError(how)
        if how == "publish":
            try:
                same.delay(0)
            finally:
                (FILES / "publish ended").touch()
        if how.startswith("hang"):
            task.retry(countdown=3600, throw=False)
            while how == "hang hard":
                with contextlib.suppress(SoftTimeLimitExceeded):
                    time.sleep(600)
            time.sleep(600)
        return how

    @app.task(name="hang", shared=False)
    def hang(request, error, traceback):
        try:
            time.sleep(600)
        finally:
            (FILES / "errback ended").touch()

    return app


app = make_app(os.environ.get("BROKER", "memory://"))  # for the worker processes
app.conf.worker_pool_start_method = os.environ.get("START_METHOD", "fork")


@pytest.mark.parametrize("pool", ["fork", "gevent", "spawn"])
def test_celery_time_limits_spare_its_own_writes_in_outage(cluster, tmp_path, pool):
    ways = ("retry", "replace", "fail", "publish", "hang", "hang hard", "chain")
    options = (f"-c{len(ways)}", "--without-mingle", "-P", "gevent" if pool == "gevent" else "prefork")
    environment = {"FILES": str(tmp_path), "START_METHOD": "spawn" if pool == "spawn" else "fork"}
    with (
        app_at(cluster.address, make_app) as app,
        worker_of(app, __name__, tmp_path / "log", *options, **environment),
    ):
        work, same = app.tasks["work"], app.tasks["same"]
        # Wait for the whole pool, or the first task would spend its limit waiting for the last process.
        meetings = [app.tasks["meet"].delay(number, len(ways)) for number in range(len(ways))]
        assert all(meeting.get(2 * WAIT_S) for meeting in meetings)
        tasks = {how: work.s(how).set(soft_time_limit=SOFT_S, time_limit=HARD_S) for how in ways}
        tasks["chain"] |= same.s()
        results = {how: task.delay() for how, task in tasks.items()}
        assert eventually(lambda: len(list(tmp_path.glob("started *"))) == len(ways))
        cluster.pause(0)
        try:
            (tmp_path / "outage").touch()
            time.sleep(HARD_S + 1.5)
            assert eventually((tmp_path / "publish ended").exists)  # the task's own call has its limit
        finally:
            cluster.resume(0)
        outcomes = {how: result.get(WAIT_S, propagate=False) for how, result in results.items()}
    soft = TimeLimitExceeded if pool == "gevent" else SoftTimeLimitExceeded  # gevent has no soft limits
    assert {how: type(one) if isinstance(one, Exception) else one for how, one in outcomes.items()} == {
        "retry": "retried",
        "replace": "replaced",
        "fail": KeyError,
        "publish": soft,
        "hang": soft,
        "hang hard": TimeLimitExceeded,
        "chain": "chain",
    }


def test_celery_time_limit_interrupts_errback_of_chord(cluster, tmp_path):
    (tmp_path / "outage").touch()
    with (
        app_at(cluster.address, make_app) as app,
        worker_of(app, __name__, tmp_path / "log", "-c1", "--without-mingle", FILES=str(tmp_path)),
    ):
        callback = app.tasks["same"].s().on_error(app.tasks["hang"].s())
        chord([app.tasks["work"].s("fail").set(soft_time_limit=2)], callback).delay()
        assert eventually((tmp_path / "errback ended").exists)
