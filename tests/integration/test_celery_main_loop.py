"""A real worker's main loop keeps running while its writes wait for the cluster or for free space."""

import contextlib
import os
import signal
import time
from datetime import timedelta
from pathlib import Path

import psutil
import pytest
from billiard.exceptions import WorkerLostError
from celery import Celery, chord, signals, states
from celery.exceptions import ChordError, TaskRevokedError, TimeLimitExceeded
from celery.worker import control

from raftcoord import Queue, Variable
from tests.support.celery_apps import app_at, worker_of
from tests.support.full_store import full_store
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


WAIT_S = 60
FILES = Path(os.environ.get("FILES", ""))  # in a worker: the directory through which it reports to its test


def make_app(url):
    app = Celery("shop", broker=url, backend=os.environ.get("BACKEND", url), set_as_current=False)
    app.conf.update(task_acks_late=True, broker_transport_options={"session_ttl": 300, "timeout": 300})

    @app.task(name="hang", shared=False)
    def hang(name):
        (FILES / name).symlink_to(str(os.getpid()))  # unlike a write, this is atomic
        time.sleep(600)

    @app.task(name="same", shared=False)
    def same(value):
        return value

    @app.task(name="too_large", shared=False)
    def too_large():
        return "x" * 17 * 2**20

    @app.task(name="notify", shared=False)
    def notify(request, error, traceback):
        with (FILES / "notices").open("a") as notices:
            notices.write(".")
        Variable("on call", client=app.backend.client).get(timeout=0.01)

    return app


app = make_app(os.environ.get("BROKER", "memory://"))  # for the worker processes

if "FILES" in os.environ:

    @signals.worker_ready.connect
    def count_turns(sender, **_):
        def tick():
            with (FILES / "turns").open("a") as turns:
                turns.write(".")

        sender.timer.call_repeatedly(0.05, tick)

    @signals.task_revoked.connect
    def fail_another_task(sender, **_):
        sender.backend.mark_as_failure("dependent", KeyError())

    @control.control_command()
    def in_an_outage(state, replica, command, arguments):
        """Pause the replica, and then handle another command."""
        while not (FILES / "published").exists():
            time.sleep(0.01)
        os.kill(replica, signal.SIGSTOP)
        return control.Panel.data[command](state, **arguments)

    @control.control_command()
    def text_of(state, length):
        return os.urandom(length // 2).hex()


class Worker:
    def __init__(self, app, process, files):
        self.app, self.process, self.files = app, process, files

    def is_turning(self):
        """Return whether the main loop goes on firing timers."""
        turns = self.files / "turns"
        assert eventually(turns.exists)
        wanted = turns.stat().st_size + 20
        return eventually(lambda: turns.stat().st_size >= wanted)

    def process_of(self, name):
        """Wait for a `hang` task to start, and return its pool process."""
        assert eventually((self.files / name).is_symlink)
        return psutil.Process(int((self.files / name).readlink().name))

    def stops(self):
        self.process.terminate()
        return self.process.wait(WAIT_S) == 0


@contextlib.contextmanager
def worker_at(cluster, files, *options, **environment):
    with app_at(cluster.address, make_app) as shop:
        shop.set_current()
        arguments = (__name__, files / "log", "--without-mingle", "-nw@test", *options)
        with worker_of(shop, *arguments, FILES=str(files), **environment) as program:
            worker = Worker(shop, program.process, files)
            assert worker.is_turning()
            yield worker


@contextlib.contextmanager
def outage(cluster):
    cluster.pause(0)
    try:
        yield
    finally:
        cluster.resume(0)


def has_ended(process):
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.status() == psutil.STATUS_ZOMBIE
    return True


def queue_of(shop):
    return Queue("queues/celery", client=shop.backend.client)


def test_celery_worker_stores_terminal_states_after_outage(cluster, tmp_path):
    with worker_at(cluster, tmp_path, "-c2") as worker:
        hang, same = worker.app.tasks["hang"], worker.app.tasks["same"]
        expires = worker.app.now() + timedelta(seconds=5)  # before the time limit frees a process
        limited = hang.s("limited").set(time_limit=6)
        callback = chord([limited], same.s())()
        lost = hang.delay("lost")
        processes = [worker.process_of(name) for name in ("limited", "lost")]
        expired = same.apply_async([0], expires=expires)
        assert eventually(lambda: queue_of(worker.app).qsize() == 0)
        with outage(cluster):
            assert eventually(lambda: has_ended(processes[0]))
            processes[1].kill()
            assert eventually(lambda: not processes[1].is_running())  # the main loop has reaped it
            assert worker.is_turning()
        errors = [result.get(WAIT_S, propagate=False) for result in (callback.parent[0], lost, expired)]
        assert list(map(type, errors)) == [TimeLimitExceeded, WorkerLostError, TaskRevokedError]
        assert isinstance(callback.get(WAIT_S, propagate=False), ChordError)
        queue_of(worker.app).join(WAIT_S)


def test_celery_errback_raising_timeout_is_not_retried(cluster, tmp_path):
    with worker_at(cluster, tmp_path, "-c1") as worker:
        hang, notify = worker.app.tasks["hang"], worker.app.tasks["notify"]
        hang.apply_async(["first"], time_limit=1, link_error=notify.s())
        later = hang.apply_async(["later"], time_limit=1)
        assert isinstance(later.get(WAIT_S, propagate=False), TimeLimitExceeded)
        queue_of(worker.app).join(WAIT_S)
    assert (tmp_path / "notices").read_text() in (".", "..")  # Celery itself reports a time limit twice


@pytest.mark.parametrize("backend", ["raftcoord://", "rpc://"])
def test_celery_time_limits_end_warm_shutdown_during_outage(cluster, tmp_path, backend):
    with worker_at(cluster, tmp_path, "-c2", BACKEND=backend) as worker:
        for name, limit_s in (("first", 4), ("second", 8)):
            worker.app.tasks["hang"].apply_async([name], time_limit=limit_s)
        first, second = map(worker.process_of, ("first", "second"))
        with outage(cluster):
            assert eventually(lambda: has_ended(first))
            worker.process.terminate()
            assert eventually(lambda: has_ended(second))
            assert worker.process.wait(WAIT_S) == 0


def test_celery_revoke_during_outage_completes_in_background(cluster, tmp_path):
    with worker_at(cluster, tmp_path, "-c1") as worker:
        worker.app.backend.mark_as_started("elsewhere")
        running = worker.app.tasks["hang"].delay("running")
        process, ids = worker.process_of("running"), ["queued", "elsewhere", running.id]
        arguments = {"task_id": ids, "terminate": True}
        command = {"replica": cluster.pid(0), "command": "revoke", "arguments": arguments}
        mailbox = worker.app.control.mailbox
        with worker.app.connection() as connection:
            try:
                mailbox(connection)._publish("in_an_outage", command, reply_ticket="ticket")
                (tmp_path / "published").touch()
                assert eventually(lambda: has_ended(process))
                assert worker.is_turning()
            finally:
                os.kill(cluster.pid(0), signal.SIGCONT)
        queued = worker.app.AsyncResult("queued")
        assert eventually(lambda: (running.state, queued.state) == (states.REVOKED, states.REVOKED))
        assert eventually(lambda: worker.app.AsyncResult("dependent").state == states.FAILURE)
        assert worker.app.AsyncResult("elsewhere").state == states.STARTED


def test_expired_celery_task_stays_queued_until_state_is_stored(small_cluster, tmp_path):
    with worker_at(small_cluster, tmp_path, "-c1") as worker:
        shop = worker.app
        os.killpg(worker.process.pid, signal.SIGSTOP)
        expired = shop.tasks["same"].apply_async([0], expires=0.001)
        with full_store(shop.backend.client, is_overfull=True):
            os.killpg(worker.process.pid, signal.SIGCONT)
            assert eventually(lambda: "waiting_for_quota" in (tmp_path / "log").read_text())
            assert worker.is_turning()
            assert worker.stops()
            assert (queue_of(shop).qsize(), expired.state) == (1, states.PENDING)
        with worker_of(shop, __name__, tmp_path / "log", "-c1", "--without-mingle"):
            assert isinstance(expired.get(WAIT_S, propagate=False), TaskRevokedError)
            queue_of(shop).join(WAIT_S)


def test_oversized_celery_result_fails_task_in_full_store(small_cluster, tmp_path):
    with app_at(small_cluster.address, make_app) as shop:
        result = shop.tasks["too_large"].delay()
        arguments = (__name__, tmp_path / "log", "-Pthreads", "--without-mingle")
        with full_store(shop.backend.client), worker_of(shop, *arguments):
            assert "16 MiB" in str(result.get(WAIT_S, propagate=False))


def test_celery_control_reply_is_limited_to_16_mib(cluster, tmp_path):
    def reply_of(length):
        arguments = {"length": length}
        (reply,) = worker.app.control.broadcast("text_of", arguments, ["w@test"], reply=True, timeout=WAIT_S)
        return reply["w@test"]

    with worker_at(cluster, tmp_path, "-c1") as worker:
        assert len(reply_of(16 * 2**20)) == 16 * 2**20
        assert "the limit is 16 MiB" in reply_of(17 * 2**20)["error"]
        assert eventually(lambda: not list(worker.app.backend.client.names("chunks/")))
