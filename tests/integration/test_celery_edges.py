"""Celery edge cases: late bindings, long-running and resent chords, and a full store."""

from types import SimpleNamespace

import pytest
from celery import group, states
from celery.schedules import crontab
from kombu import Exchange
from kombu import Queue as KombuQueue
from kombu.common import Broadcast

from raftcoord import Queue, StoreFull
from raftcoord.celery.beat import RETRY_S
from tests.support.celery_apps import app_at, beat_of, names_in
from tests.support.full_store import full_store
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def app(cluster):
    with app_at(cluster.address) as app:
        yield app


def waiting_in(app, queue):
    return Queue(f"queues/{queue}", client=app.backend.client).qsize()


def end_member(app, number):
    request = SimpleNamespace(id=f"m{number}", group="g", group_index=number, chord=app.tasks["add"].s([]))
    app.backend.on_chord_part_return(request, states.SUCCESS, number)


def test_celery_group_reaches_queues_bound_during_publish(app):
    app.conf.task_queues = [KombuQueue(name, Exchange("tasks", "topic"), name) for name in "ab"]
    group([app.tasks["add"].s(1, 1).set(queue=name) for name in "ab"], app=app).apply_async()
    assert [waiting_in(app, name) for name in "ab"] == [1, 1]


def test_celery_beat_broadcast_reaches_workers_that_join_later(app):
    now = [app.now()]
    app.now = lambda: now[0]
    app.conf.task_queues = [Broadcast("all")]
    with app.connection() as workers:
        first, second = (Broadcast("all")(workers) for _ in range(2))
        first.declare()
        with beat_of(app, all={"schedule": 3600, "options": {"queue": "all"}}) as beat:
            beat.tick()
            assert names_in(app, "beat/") == []
            second.declare()
            now[0] += beat.schedule["all"].schedule.run_every
            beat.tick()
        assert [waiting_in(app, queue.name) for queue in (first, second)] == [1, 1]


def test_celery_beat_local_entry_keeps_app_time_zone(app):
    app.conf.timezone = "Asia/Tokyo"
    with beat_of(app, own={"schedule": crontab(0, 9, day_of_week=5, day_of_month=13)}) as beat:
        beat.tick()
        assert str(beat.schedule["own"].schedule.now().tzinfo) == "Asia/Tokyo"


def test_celery_chord_member_renews_ttl_of_all_chord_state(app):
    backend, inner = app.backend, app.GroupResult("inner", [app.AsyncResult("m0"), app.AsyncResult("m1")])
    backend.apply_chord(("g", [inner]), None)
    backend.set_chord_size("g", 2)
    backend.add_to_chord("g", SimpleNamespace(id="m2"))
    backend.expires = 1  # shorter than before, to make the TTL change observable
    end_member(app, 0)
    assert eventually(lambda: names_in(app, "") == [], 20), names_in(app, "")


def test_resent_celery_chord_counts_members_finished_before_size_is_set(app):
    for runs in (1, 2):
        app.backend.apply_chord(("g", [app.AsyncResult("m0"), app.AsyncResult("m1")]), None)
        end_member(app, 0)
        app.backend.set_chord_size("g", 2)
        end_member(app, 1)
        assert waiting_in(app, "celery") == runs


def full(app, **options):
    return full_store(app.backend.client, **options)


def test_new_celery_consumer_can_drain_full_store(small_cluster):
    with app_at(small_cluster.address) as app:
        app.tasks["add"].delay(1, 2)
        with full(app, is_overfull=True), app.connection() as connection:
            with connection.SimpleQueue(app.amqp.queues["celery"]) as queue:
                assert queue.get(timeout=60).headers["task"] == "add"
            with pytest.raises(StoreFull):  # otherwise its messages would be dropped
                KombuQueue("new", Exchange("celery"), "new")(connection).declare()


def test_celery_beat_retries_schedule_update_until_store_has_space(small_cluster):
    entry = {"schedule": 3600, "options": {"queue": "first"}}
    with app_at(small_cluster.address) as app:
        with beat_of(app, prices=entry) as beat:
            beat.tick()
        with beat_of(app, prices={**entry, "options": {"queue": "second"}}) as beat:
            with full(app):
                pause_s = beat.tick()
                assert names_in(app, "beat/") == ["beat/shop/prices"]
                assert pause_s == RETRY_S
            assert beat.tick() > RETRY_S
            assert (names_in(app, "beat/"), names_in(app, "sent/")) == (["beat/shop/prices"], [])


def test_celery_group_get_returns_results_fetched_by_another_thread(app, monkeypatch):
    backend, collect_into = app.backend, app.backend._collect_into

    def learn_first(member, bucket):  # simulates another thread that shares the backend
        backend.mark_as_done(member.id, member.id)
        member.get(60)
        collect_into(member, bucket)

    monkeypatch.setattr(backend, "_collect_into", learn_first)
    assert app.GroupResult("g", [app.AsyncResult("m0"), app.AsyncResult("m1")]).get(60) == ["m0", "m1"]


def test_celery_result_wait_survives_close_of_backend_client(app):
    first = app.backend.client

    def close_and_finish():
        first.close()
        app.backend.mark_as_done("late", 7)

    assert app.AsyncResult("late").get(20, on_interval=close_and_finish) == 7
    app.backend.client.close()
