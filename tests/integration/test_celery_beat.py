"""Celery beat during deploys: takeovers, and tasks that override `apply_async`."""

import contextlib
import functools
from datetime import timedelta

import celery
import kombu
import pytest

from benchmarks.tasks.app import add
from raftcoord import Admin, LocalCluster, Queue, Schedule, Variable
from raftcoord.celery import beat_roster
from tests.support.celery_apps import app_at, beat_of, make_shop, names_in
from tests.support.full_store import full_store
from tests.support.waiting import eventually

HOURLY = {"schedule": 3600}


@pytest.fixture
def app(cluster):
    with app_at(cluster.address) as app:
        yield app


@pytest.fixture
def start(app):
    """Start a beat with the given entries."""
    with contextlib.ExitStack() as beats:

        def start(**entries):
            beat = beats.enter_context(beat_of(app, **entries))
            beat.tick()
            return beat

        yield start


@pytest.fixture(autouse=True)
def run(monkeypatch):
    """Run beats for a number of virtual seconds."""
    now_s = [1.0]
    monkeypatch.setattr(beat_roster, "monotonic", lambda: now_s[0])

    def run(seconds, *beats):
        end_s = now_s[0] + seconds
        while now_s[0] < end_s:
            now_s[0] += min(beat.tick() for beat in beats)

    return run


def scheduled(app):
    return [name.removeprefix("beat/shop/") for name in names_in(app, "beat/")]


def test_surviving_beat_replaces_entries_of_withdrawn_canary_each_time(app, start, run, caplog):
    old = start(old=HOURLY)
    for takeovers, overlap_s in enumerate((60, 0), 1):
        canary = start(new=HOURLY)
        run(overlap_s, old, canary)
        canary.close()
        run(20, old)
        assert scheduled(app) == ["new"]
        run(5, old)
        assert scheduled(app) == ["old"]
        run(60, old)
        assert caplog.text.count("Taking over") == takeovers
        assert caplog.text.count("Removed beat/shop/new, because this beat does not define") == takeovers


@pytest.mark.parametrize(
    "change",
    [{"schedule": 60}, {"args": (1, 1)}]
    + [
        {"options": options}
        for options in ({"queue": "b"}, {"missed": "all"}, {"expires": 9}, {"countdown": 1})
    ],
    ids=str,
)
def test_surviving_beat_notices_changed_entry(app, start, run, caplog, change):
    old = start(prices=HOURLY)
    start(prices=HOURLY | change).close()
    run(30, old)
    status = Schedule("beat/shop/prices", client=app.backend.client).status()
    assert (status.times, status.into, caplog.text.count("Taking over")) == ("every 1h", "queues/celery", 1)


def test_only_newest_surviving_beat_takes_over(app, start, run, caplog):
    old, new = start(old=HOURLY), start(new=HOURLY)
    start(canary=HOURLY).close()
    run(60, old, new)
    assert (scheduled(app), caplog.text.count("Taking over")) == (["new"], 1)


def test_restarts_of_newest_beat_do_not_undo_deploy(app, start, run):
    old = start(old=HOURLY)
    for _ in range(3):
        new = start(new=HOURLY)
        run(5, old, new)
        new.close()
        run(15, old)
        assert scheduled(app) == ["new"]


def test_beats_keep_their_order_when_their_registrations_expire(app, start, run, caplog):
    old, new = start(old=HOURLY), start(new=HOURLY)
    for first in (old, new):
        for name in names_in(app, "beats/shop/running/"):
            Variable(name, client=app.backend.client).delete()
        run(15, first)
        run(60, old, new)
    assert (scheduled(app), caplog.text.count("Taking over")) == (["new"], 0)


def test_equal_beats_leave_entries_of_unregistered_beat_alone(app, start, run, monkeypatch):
    first = start(a=HOURLY, b=HOURLY)
    monkeypatch.setattr("celery.app.amqp.anon_nodename", lambda: "another host")
    second = start(b=HOURLY, a=HOURLY)
    Schedule("beat/shop/b", client=app.backend.client).stop()  # as a beat of release 0.9.1 does
    second.close()
    run(60, first)
    assert scheduled(app) == ["a"]


def test_newest_beat_repairs_overlapping_syncs(app, start, run, monkeypatch):
    started, store = [], Schedule.start

    def start_another_beat_first(schedule):
        monkeypatch.setattr(Schedule, "start", store)
        started.append(start(new=HOURLY))
        store(schedule)

    monkeypatch.setattr(Schedule, "start", start_another_beat_first)
    old = start(old=HOURLY)
    assert scheduled(app) == ["old"]
    run(30, old, *started)
    assert scheduled(app) == ["new"]


@pytest.mark.slow
def test_beat_removes_entry_although_full_store_refuses_its_registration(small_cluster, run, caplog):
    with app_at(small_cluster.address) as app, beat_of(app, flood=HOURLY) as old, beat_of(app) as new:
        old.tick()
        with full_store(app.backend.client, is_overfull=True):
            run(60, new, old)
            assert (scheduled(app), caplog.text.count("Cannot track")) == ([], 1)
        run(60, new, old)
        assert (scheduled(app), len(names_in(app, "beats/shop/running/"))) == ([], 2)


@pytest.mark.slow
def test_beat_works_with_token_that_forbids_its_registration(run, caplog):
    with LocalCluster(1) as cluster:
        prefixes = [f"shop/{prefix}/" for prefix in ("beat", "sent", "queues", "bindings")]
        admin = Admin(cluster.address, secret=cluster.secret)
        token = admin.add_token("shop", write=prefixes)
        url = f"raftcoord://:{token}@{cluster.address}/shop"
        with app_at(cluster.address, lambda _: make_shop(url)) as app, beat_of(app, prices=HOURLY) as beat:
            run(900, beat)
            assert (scheduled(app), caplog.text.count("Cannot track")) == (["prices"], 1)
            assert [denial.times for denial in admin.last_refusals()] == [1]


@pytest.mark.slow
def test_beat_outlives_its_token(run, caplog):
    with LocalCluster(1) as cluster:
        admin = Admin(cluster.address, secret=cluster.secret)
        url = f"raftcoord://:{admin.add_token('shop', write=['shop/'])}@{cluster.address}/shop"
        with app_at(cluster.address, lambda _: make_shop(url)) as app, beat_of(app, prices=HOURLY) as beat:
            beat.tick()
            admin.remove_token("shop")
            run(60, beat)
            assert caplog.text.count("Cannot track") == 1


def test_only_beat_that_wins_run_calls_overridden_apply_async(app, start, caplog, monkeypatch):
    class Unique(celery.Task):
        calls, is_locked = 0, False

        def apply_async(self, *args, **options):
            self.calls += 1
            if not self.is_locked:
                self.is_locked = True
                super().apply_async(*args, **options)

    now, client = [app.now()], app.backend.client
    app.now = lambda: now[0]
    task = app.task(name="bill", base=Unique, shared=False, lazy=False)(add)
    start(billing=HOURLY).close()
    first, second = (start(billing={**HOURLY, "task": "bill", "options": {"queue": "b"}}) for _ in range(2))
    assert (scheduled(app), task.calls) == ([], 0)
    assert "billing requires a running beat process, because its task overrides apply_async" in caplog.text
    assert "Removed beat/shop/billing, because beat now sends" in caplog.text

    def lose_to_second_beat(_, function):
        second.tick()
        return client.transact(function)

    for calls, (is_locked, sent) in enumerate([(False, 1), (True, 1), (False, 2)], 1):
        task.is_locked = is_locked
        now[0] += timedelta(hours=1)
        with monkeypatch.context() as patch:
            patch.setattr(type(client), "transact", lambda *args: patch.undo() or lose_to_second_beat(*args))
            first.tick()
        assert (task.calls, Queue("queues/b", client=client).qsize()) == (calls, sent)


def test_instrumented_base_class_and_unknown_task_need_no_running_beat(app, start, monkeypatch):
    # Like the wrappers of tracing libraries, this descriptor returns a new object for each access.
    monkeypatch.setattr(celery.Task, "apply_async", functools.partialmethod(celery.Task.apply_async))
    start(known=HOURLY, unknown={**HOURLY, "task": "elsewhere"})
    assert scheduled(app) == ["known", "unknown"]


def test_beat_names_message_ttl_as_reason_that_entry_needs_it(app, start, caplog):
    caplog.set_level("INFO", "raftcoord.celery.beat")
    expiring = kombu.Queue("b", routing_key="b", queue_arguments={"x-message-ttl": 60_000})
    app.conf.task_queues = [kombu.Queue("celery"), expiring]
    start(plain=HOURLY, expiring=HOURLY | {"options": {"queue": "b"}})
    assert scheduled(app) == ["plain"]
    assert "expiring requires a running beat process, because its queue has x-message-ttl" in caplog.text


@pytest.mark.parametrize(
    ("options", "task_expires", "missed"),
    [
        ({"expires": 60}, None, "all"),
        ({}, 60, "all"),
        ({}, None, "last"),
        ({"missed": "all"}, None, "all"),
        ({"expires": 60, "missed": "last"}, None, "last"),
    ],
)
def test_beat_entry_with_expires_sends_every_run_by_default(app, start, options, task_expires, missed):
    app.tasks["add"].expires = task_expires
    start(prices={"schedule": 1, "options": options})
    queue, schedule = Queue("queues/celery", client=app.backend.client), "beat/shop/prices"
    assert eventually(lambda: queue.qsize() > 1 or Schedule(schedule, client=queue.client).status().missed)
    assert (queue.qsize() > 1) == (missed == "all")
