"""Celery and Dramatiq under gevent: real workers, and publishers that are patched late."""

import contextlib
import os
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftcoord import LocalCluster
from tests.support.scripts import run_script

pytestmark = pytest.mark.slow


PATCH = "from gevent import monkey; monkey.patch_all()"
# Celery's own imports refer to names in `ssl`, which gevent reports.
LATE_PATCH = f"import warnings; warnings.filterwarnings('ignore', 'Monkey-patching ssl')\n{PATCH}"

CELERY_TASKS = """
import os, celery, raftcoord, raftcoord.celery

app = celery.Celery("shop", broker=os.environ["URL"], backend="raftcoord://")
app.conf.update(task_acks_late=True, worker_send_task_events=True, result_backend_thread_safe=True)
name = os.environ["URL"]

@app.task
def meet(number, parties):
    raftcoord.Barrier(parties, name).wait(timeout=60)  # passes only if the tasks run concurrently
    return number

@app.task
def total(numbers):
    return sum(numbers)

@app.task(time_limit=0.5)
def stuck():
    try:
        raftcoord.Queue(name).get()
    finally:
        raftcoord.Variable(name).set("stopped")
"""
DRAMATIQ_ACTORS = """
import os, dramatiq, raftcoord, raftcoord.dramatiq
from dramatiq.results import Results

broker = raftcoord.dramatiq.Broker(os.environ["URL"])
broker.add_middleware(Results(backend=raftcoord.dramatiq.ResultBackend(broker)))
dramatiq.set_broker(broker)

@dramatiq.actor(store_results=True)
def meet(number, parties):
    raftcoord.Barrier(parties, os.environ["URL"]).wait(timeout=60)
    return number
"""


@pytest.fixture
def environment(cluster: LocalCluster, tmp_path: Path) -> dict[str, str]:
    (tmp_path / "tasks.py").write_text(CELERY_TASKS)
    (tmp_path / "actors.py").write_text(DRAMATIQ_ACTORS)
    url = f"raftcoord://{cluster.address}/{uuid.uuid4().hex}"
    return {"URL": url, "RAFTCOORD_ADDRESS": cluster.address, "PYTHONPATH": str(tmp_path)}


@contextlib.contextmanager
def worker(environment: dict[str, str], command: str) -> Iterator[None]:
    """Run a worker during the block. It must then stop cleanly."""
    program, *arguments = command.split()
    log = Path(environment["PYTHONPATH"], "log")
    with log.open("w") as output:
        process = subprocess.Popen(
            [Path(sys.executable).with_name(program), *arguments],
            env={**os.environ, **environment},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        yield
        process.terminate()
        assert (process.wait(60), "Traceback" in log.read_text()) == (0, False)
    finally:
        print(log.read_text())
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, 9)
        process.wait()


def test_celery_gevent_worker_runs_tasks_concurrently(environment: dict[str, str]) -> None:
    publisher = """
        import celery, gevent, raftcoord, tasks
        jobs = [gevent.spawn(lambda n: tasks.meet.delay(n, 20).get(timeout=90), n) for n in range(20)]
        print([job.get() for job in jobs] == [*range(20)])
        print(celery.chord(tasks.meet.s(n, 20) for n in range(20))(tasks.total.s()).get(timeout=60))
        tasks.stuck.delay()
        next(value for value, _ in raftcoord.Variable(tasks.name).watch() if value == "stopped")
        raftcoord.Queue(tasks.name).put("kept")
        print(len(tasks.app.control.ping(timeout=60, limit=1)), raftcoord.Queue(tasks.name).qsize())
        """
    with worker(environment, "celery -A tasks worker -P gevent -c 50 --without-mingle"):
        assert run_script(PATCH, publisher, **environment) == "True\n190\n1 1\n"


def test_dramatiq_gevent_worker_runs_actors_concurrently(environment: dict[str, str]) -> None:
    publisher = """
        import actors, gevent
        def send(number):
            return actors.meet.send(number, 20).get_result(block=True, timeout=90_000)
        print([job.get() for job in [gevent.spawn(send, number) for number in range(20)]] == [*range(20)])
        """
    with worker(environment, "dramatiq-gevent actors --processes 1 --threads 20"):
        assert run_script(PATCH, publisher, **environment) == "True\n"


def test_celery_objects_created_before_gevent_patch_work_in_greenlets(environment: dict[str, str]) -> None:
    """`gunicorn --preload` imports the application first, and patches later."""
    early = """
        import raftcoord.celery, tasks
        from raftcoord.celery import background, publishing
        consumer = tasks.app.backend.result_consumer
        """
    source = """
        import gevent
        direct = publishing._thread_state.publisher
        with raftcoord.celery.pipeline():
            print(gevent.spawn(lambda: publishing._thread_state.publisher).get() is direct)
        for number in range(2):
            background.replies.run(lambda: print("job"))
            gevent.sleep(0.01)
        consumer.drain_events()
        gevent.spawn_later(0.01, consumer._notify_threads)
        consumer.drain_events()
        """
    assert run_script(early, LATE_PATCH, source, **environment) == "True\njob\njob\n"


def test_celery_group_callback_runs_after_timed_out_get_under_gevent(environment: dict[str, str]) -> None:
    """The drainer's greenlet runs the callback, and the application never waits again."""
    source = """
        from gevent import monkey; monkey.patch_all()
        import celery, contextlib, threading, tasks

        result, called = celery.group(tasks.total.s([n]) for n in range(3))(), threading.Event()
        with contextlib.suppress(celery.exceptions.TimeoutError, TimeoutError):
            result.get(timeout=0.1)
        result.then(lambda *_: called.set())
        for member in result.results:
            tasks.app.backend.mark_as_done(member.id, 0)
        print(called.wait(20))
        """
    assert run_script(source, **environment) == "True\n"
