"""The job queue behind a Celery worker's main loop."""

import contextlib
import sys
import threading

import pytest
from kombu.exceptions import OperationalError

from raftcoord import AccessDenied, ClientClosed, NoAnswer, ValueTooLarge
from raftcoord.brokers.outages import keep_trying
from raftcoord.celery import background, quota
from raftcoord.celery.outages import outlast_for_state

WAIT_S = 60


@pytest.fixture
def jobs(monkeypatch):
    monkeypatch.setattr(background, "WAIT_S", 0.001)
    return background.JobQueue("test")


def test_celery_task_settles_after_only_its_own_background_jobs(jobs):
    done, gates, is_settled = [], [threading.Event(), threading.Event()], threading.Event()
    jobs.run(lambda: gates[0].wait(WAIT_S), "a")
    jobs.after("a", lambda: (done.append("settled a"), is_settled.set()))
    jobs.run(gates[1].set, "b")
    jobs.run(lambda: done.append("second job of a"), "a")
    jobs.after("c", lambda: done.append("settled c"))
    gates[0].set()
    assert is_settled.wait(WAIT_S)
    assert done == ["settled c", "second job of a", "settled a"]
    assert not jobs._last_by_task


def test_failed_celery_background_job_does_not_stop_next_job(jobs, caplog):
    done = []
    jobs.run(lambda: 1 / 0)
    jobs.run(lambda: jobs.run(lambda: done.append("nested")))
    jobs.wait(WAIT_S)
    assert done == ["nested"]
    assert "ZeroDivisionError" in caplog.text


def test_celery_background_job_interrupted_by_exit_settles_no_task(jobs, monkeypatch):
    settled, gate = [], threading.Event()
    monkeypatch.setattr(background, "is_exiting", gate.is_set)
    jobs.run(lambda: gate.wait(WAIT_S) and sys.exit(), "a")
    jobs.after("a", lambda: settled.append("a"))
    gate.set()
    jobs._thread.join(WAIT_S)
    assert settled == []


def test_full_celery_background_queue_blocks_caller_until_shutdown(jobs, monkeypatch):
    monkeypatch.setattr(background, "JOBS_MAX", 1)
    has_started, gate, answers = threading.Event(), threading.Event(), [True, False, False]
    monkeypatch.setattr(background.quota, "is_stopping", answers.pop)
    jobs.run(lambda: (has_started.set(), gate.wait(WAIT_S)))
    assert has_started.wait(WAIT_S)
    jobs.run(int)
    jobs.run(int)
    gate.set()
    assert answers == []


@pytest.mark.parametrize("caller", ["job", "task", "other"])
def test_celery_state_write_retries_depend_on_calling_context(monkeypatch, caller):
    monkeypatch.setattr("raftcoord.brokers.outages.RETRY_S", 0)
    causes = [ValueTooLarge("final"), AccessDenied("token"), NoAnswer("outage")]

    def fail():
        raise OperationalError from causes.pop()

    def store():
        with pytest.raises(OperationalError):
            outlast_for_state(fail)

    if caller == "job":
        background.task_states.run(store)
        background.task_states.wait(WAIT_S)
    else:
        with quota.finishing_task() if caller == "task" else contextlib.nullcontext():
            store()
    assert len(causes) == {"job": 0, "task": 1, "other": 2}[caller]


@pytest.mark.parametrize("error", [KeyError(), ValueTooLarge("final"), ClientClosed("closed")])
def test_outage_retry_ignores_timeout_in_implicit_exception_context(error):
    errors = [pytest.fail.Exception("retried"), error]

    def fail():
        try:
            raise NoAnswer("the task's own timeout")
        except NoAnswer:
            raise errors.pop()  # noqa: B904

    with pytest.raises(type(error)):
        keep_trying(fail)
