"""Celery apps, workers and schedulers for the integration tests."""

import contextlib
import uuid
from pathlib import Path

from celery import Celery

from benchmarks.tasks.app import add
from benchmarks.tasks.brokers import Broker, Program
from raftcoord.celery.beat import Scheduler

_ROOT = Path(__file__).resolve().parents[2]


def make_shop(url):
    app = Celery("shop", broker=url, set_as_current=False)
    app.task(name="add", shared=False)(add)
    return app


@contextlib.contextmanager
def app_at(address, make_app=make_shop):
    """Yield an app with a new namespace, and close its client afterward."""
    with make_app(f"raftcoord://{address}/{uuid.uuid4().hex}") as app:
        app.conf.result_backend = "raftcoord://"
        with contextlib.closing(app.backend.client):
            yield app


def worker_of(app, module, log, *options, **environment):
    """Run a worker for the `app` of a module, with the broker of `app`."""
    arguments = ("--app", f"{module}:app", "worker", *options)
    broker = Broker(app.conf.broker_url, "")
    return contextlib.closing(Program(broker, log, *arguments, PYTHONPATH=str(_ROOT), **environment))


def beat_of(app, **entries):
    """Return a scheduler whose entries run `add(0, 0)` by default."""
    app.conf.beat_schedule = {
        name: {"task": "add", "args": (0, 0), **entry} for name, entry in entries.items()
    }
    return contextlib.closing(Scheduler(app))


def names_in(app, prefix, **filters):
    return sorted({info.name for info in app.backend.client.names(prefix, **filters)})
