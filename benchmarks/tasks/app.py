"""The Celery app under test. The `BROKER` environment variable selects its broker and result backend."""

import os
import time
from pathlib import Path
from typing import Any, Final

from celery import Celery, schedules

import raftcoord.celery  # noqa: F401

BROKER: Final = os.environ.get("BROKER", "memory://")
TICK_S: Final = 1.0  # the interval of the beat entry that the cluster schedules
OFTEN_S: Final = 0.5  # the interval of the entry that beat schedules itself


def make_app(url: str) -> Any:
    """Return the app, with `url` as its broker and result backend."""
    app = Celery("measured", broker=url, backend=url, set_as_current=False)
    app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, beat_scheduler="raftcoord")
    app.conf.broker_transport_options = {"session_ttl": float(os.environ.get("SESSION_TTL_S", "10"))}
    app.conf.beat_schedule = {
        "tick": {"task": "note", "schedule": TICK_S, "args": ["tick"], "options": {"missed": "all"}},
        "often": {"task": "note", "schedule": schedules.schedule(OFTEN_S), "args": ["often"]},
    }
    app.task(name="nothing", ignore_result=True, shared=False)(nothing)
    app.task(name="add", shared=False)(add)
    app.task(name="times", shared=False)(times)
    app.task(name="now", shared=False)(now)
    app.task(name="note", bind=True, shared=False)(note)
    return app


def nothing() -> None:
    """Do nothing, and store no result."""


def add(one: int, other: int) -> int:
    """Return a small result."""
    return one + other


def times(text: str, count: int) -> str:
    """Return a large result."""
    return text * count


def now() -> float:
    """Return the monotonic time at which this task ran."""
    return time.monotonic()


def note(task: Any, what: Any, work_s: float = 0.0, retries: int = 0) -> Any:
    """Sleep for `work_s`, then retry, or record the run in a file that is independent of the broker."""
    time.sleep(work_s)
    if task.request.retries < retries:
        raise task.retry(countdown=0)
    what = sum(what) if isinstance(what, list) else what  # a chord passes a list of results
    with Path(os.environ["NOTES"]).open("a") as notes:
        notes.write(f"{task.request.id} {what} {task.request.get('due') or '-'} {time.time()}\n")
    return what


app: Final = make_app(BROKER)
