"""Operating Celery's queues with real workers: poison tasks, delivery limits, revocation and pausing."""

import os
import signal
import time
import uuid
from datetime import timedelta
from pathlib import Path

import pytest
from celery import Celery, chord, group, signals, signature, states
from celery.exceptions import ChordError, Reject, TaskRevokedError
from celery.schedules import schedule

from raftcoord import Queue
from raftcoord.celery import pipeline
from raftcoord.celery.messages import decode_message
from tests.support.celery_apps import app_at, beat_of, worker_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


WAIT_S = 60
FILES = Path(os.environ.get("FILES", ""))  # in a worker: the directory through which it reports to its test


def make_app(url):
    app = Celery("shop", broker=url, backend=url, set_as_current=False)
    app.conf.update(task_acks_late=True, task_reject_on_worker_lost=True)
    if "DELIVERIES_MAX" in os.environ:
        deliveries_max = int(os.environ["DELIVERIES_MAX"])
        app.conf.broker_transport_options = {"deliveries_max": deliveries_max, "session_ttl": 4}
        if "STAYS_PENDING" in os.environ:
            app.conf.broker_transport_options["fail_dead_letters"] = False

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

if "REPORTS_REVOKED" in os.environ:

    @signals.task_revoked.connect
    def report_revoked(request, expired, **_):
        with (FILES / "runs").open("a") as runs:
            runs.write(f"revoked:{request.args[0]}:{expired}\n")


if "REPORTS_DELIVERIES" in os.environ:

    @signals.task_received.connect
    def report_delivery(request, **_):
        with (FILES / "deliveries").open("a") as deliveries:
            deliveries.write(f"{request.id}\n")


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
    with worker(shop, tmp_path, "-c2", "--prefetch-multiplier=1", REPORTS_DELIVERIES="1"):
        assert good.get(WAIT_S) == "good"
        assert eventually(lambda: len(list(queue_of(shop).items(delayed=True))) == 2)
    assert sorted(ids_in(queue_of(shop))) == sorted(poisoned)
    # The first redelivery is immediate.
    assert sorted((tmp_path / "deliveries").read_text().split()) == sorted([*poisoned, *poisoned, good.id])
    # Within a delivery, Celery's pool resends a task whose process dies before the pool has seen it start.
    runs = runs_in(tmp_path).count(poison)
    assert runs >= 4 if poison == "kill" else runs == 4


def test_celery_task_is_dead_lettered_at_delivery_limit_and_can_be_requeued(shop, tmp_path):
    result, dead = shop.tasks["do"].delay("reject"), queue_of(shop, "dead/celery")
    with worker(shop, tmp_path, "-c1", DELIVERIES_MAX="3", STAYS_PENDING="1"):
        assert eventually(lambda: ids_in(dead) == [result.id])
        assert runs_in(tmp_path) == ["reject"] * 3
        assert [str(item.last_failure) for item in dead.items()] == ["rejected by the worker"]
    assert "transport_option_ignored" not in (tmp_path / "log").read_text()
    assert result.state == states.PENDING
    assert queue_of(shop).requeue_dead_letters() == 1
    with worker(shop, tmp_path, "-c1", DELIVERIES_MAX="0"):
        queue_of(shop).configure(retry_delay=0)
        assert eventually(lambda: len(runs_in(tmp_path)) > 10)
    assert ids_in(dead) == []


def test_celery_delivery_limit_spares_tasks_prefetched_with_one_that_kills_the_worker(shop, tmp_path):
    do = shop.tasks["do"]
    poison, *others = [do.delay(what) for what in ("kill", "a", "b")]
    for _ in range(2):
        with worker(shop, tmp_path, "-Psolo", "-c1", DELIVERIES_MAX="2", STAYS_PENDING="1") as program:
            assert program.process.wait(WAIT_S) == -signal.SIGKILL
        assert eventually(lambda: queue_of(shop).unfinished() == queue_of(shop).qsize())
    assert ids_in(queue_of(shop, "dead/celery")) == [poison.id]
    assert ids_in(queue_of(shop)) == [result.id for result in others]


def test_celery_delivery_limit_fails_a_task_that_kills_its_workers_and_its_chord(shop, tmp_path):
    do, options = shop.tasks["do"], {"DELIVERIES_MAX": "2"}
    result = chord([do.s("kill"), do.s("a")])(do.si("sum"))
    poison, prefetched = result.parent.results
    for _ in range(2):
        with worker(shop, tmp_path, "-Psolo", "-c1", **options) as program:
            assert program.process.wait(WAIT_S) == -signal.SIGKILL
        assert eventually(lambda: not queue_of(shop).claimed())
    with worker(shop, tmp_path, "-c1", **options):
        assert prefetched.get(WAIT_S) == "a"
        assert eventually(lambda: result.failed() and ids_in(queue_of(shop, "dead/celery")) == [poison.id])
    assert "reached deliveries_max=2" in str(poison.result)
    assert runs_in(tmp_path) == ["kill", "kill", "a"]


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


def test_celery_revoke_cancels_delayed_tasks_without_a_worker(shop):
    do = shop.tasks["do"]
    kept, single = (do.apply_async(["a"], countdown=3600, task_id=name) for name in ("kept", "single"))
    with pipeline():
        bulk = [do.apply_async(["a"], countdown=3600, queue="other") for _ in range(150)]
    single.revoke()
    shop.control.revoke([result.id for result in bulk])
    assert (ids_in(queue_of(shop)), ids_in(queue_of(shop, "queues/other"))) == ([kept.id], [])
    assert [result.state for result in (kept, single, bulk[-1])] == [states.PENDING, *[states.REVOKED] * 2]


@pytest.mark.parametrize("task_id", ["reminder", str(uuid.UUID(int=0, version=4)), "x" * 2000], ids=len)
def test_delayed_celery_tasks_may_share_an_id(shop, task_id):
    def send():
        shop.send_task("do", ["a"], countdown=3600, task_id=task_id, ignore_result=True)

    send()
    send()
    assert queue_of(shop).qsize() == 2
    with pipeline():
        send()
    assert queue_of(shop).qsize() == 3


@pytest.mark.parametrize("canvas", [group, lambda members: chord(members, signature("do"))])
def test_frozen_delayed_celery_signatures_can_be_sent_twice(shop, canvas):
    members = [shop.tasks["do"].s("a").set(countdown=3600) for _ in range(150)]
    ids = [member.freeze().id for member in members]
    for _ in range(2):
        canvas(members).delay()
    assert sorted(ids_in(queue_of(shop))) == sorted(ids * 2)


def test_celery_pipeline_repeats_only_the_delayed_tasks_whose_key_is_taken(shop):
    ids = [str(uuid.uuid4()), "custom", str(uuid.uuid4())]
    with pipeline():
        for task_id in ids * 2:
            shop.send_task("do", ["a"], countdown=3600, task_id=task_id)
            shop.send_task("do", ["a"], task_id="now")
            shop.send_task("do", ["a"], task_id="now")
    assert sorted(ids_in(queue_of(shop))) == sorted(ids * 2 + ["now"] * 12)
    # The listing is in order of due time, which also depends on how long each task took to publish.
    assert sorted(item.key for item in queue_of(shop).items() if item.key) == sorted(ids)


def test_celery_pipeline_keeps_repeated_delayed_task_for_full_queue(shop):
    queue, task_id = queue_of(shop), str(uuid.uuid4())
    queue.configure(maxsize=1)
    shop.send_task("do", ["a"], countdown=3600, task_id=task_id)
    with pipeline():
        shop.send_task("do", ["a"], countdown=3600, task_id=task_id)
        queue.configure(maxsize=2)
    assert ids_in(queue) == [task_id] * 2


def test_celery_beat_sends_every_run_of_delayed_entry_with_fixed_id(shop):
    now = [shop.now()]
    entry = {
        "task": "do",
        "args": ["a"],
        "schedule": schedule(60, nowfun=lambda: now[0]),
        "options": {"countdown": 3600, "task_id": "report"},
    }
    with beat_of(shop, report=entry) as beat:
        for _ in range(3):
            beat.tick()
            now[0] += timedelta(seconds=60)
    assert ids_in(queue_of(shop)) == ["report"] * 2


def test_celery_retry_is_enqueued_while_task_with_its_id_waits(shop):
    do = shop.tasks["do"]
    waiting = do.apply_async(["a"], countdown=3600)
    do.push_request(id=waiting.id, args=["a"], called_directly=False, delivery_info={})
    try:
        do.retry(countdown=3600, throw=False)
    finally:
        do.pop_request()
    assert ids_in(queue_of(shop)) == [waiting.id] * 2


def test_revoked_delayed_celery_chord_member_fails_its_chord(shop, tmp_path):
    do = shop.tasks["do"]
    with worker(shop, tmp_path, "-c1"):
        assert eventually(lambda: shop.control.ping(["w@test"]))
        callback = chord([do.s("member").set(countdown=3600)], do.s())()
        callback.parent.revoke()
        assert isinstance(callback.get(WAIT_S, propagate=False), ChordError | TaskRevokedError)
        assert eventually(lambda: queue_of(shop).unfinished() == 0)
    assert runs_in(tmp_path) == []


def test_celery_worker_sees_revoked_delayed_task_if_app_has_handler(shop, tmp_path):
    def on_revoked(**_):
        pass

    signals.task_revoked.connect(on_revoked)
    try:
        with worker(shop, tmp_path, "-c1", "--loglevel=info"):
            assert eventually(lambda: shop.control.ping(["w@test"]))
            shop.tasks["do"].apply_async(["a"], countdown=3600).revoke()
            assert eventually(lambda: "Discarding revoked task" in (tmp_path / "log").read_text())
    finally:
        signals.task_revoked.disconnect(on_revoked)


def test_celery_worker_reports_revoked_delayed_task_even_if_it_missed_the_command(shop, tmp_path):
    do = shop.tasks["do"]
    with worker(shop, tmp_path, "-Psolo", REPORTS_REVOKED="1"):
        assert eventually(lambda: shop.control.ping(["w@test"]))
        do.apply_async(["a"], countdown=3600).revoke()
        assert eventually(lambda: runs_in(tmp_path) and queue_of(shop).unfinished() == 0)
        queue_of(shop).pause()
        do.apply_async(["b"], countdown=3600).revoke()
    with worker(shop, tmp_path, "-Psolo", REPORTS_REVOKED="1"):
        queue_of(shop).resume()
        assert eventually(lambda: len(runs_in(tmp_path)) == 2 and queue_of(shop).unfinished() == 0)
    assert runs_in(tmp_path) == ["revoked:a:False", "revoked:b:False"]


def test_celery_worker_sends_event_for_revoked_delayed_task(shop, tmp_path):
    with worker(shop, tmp_path, "-Psolo", "-E"), shop.connection() as connection:
        assert eventually(lambda: shop.control.ping(["w@test"]))
        result, seen = shop.tasks["do"].apply_async(["a"], countdown=3600), []
        receiver = shop.events.Receiver(connection, handlers={"task-revoked": seen.append})
        receiver.on_consume_ready = lambda *_, **__: result.revoke()
        deadline = time.monotonic() + WAIT_S  # heartbeats restart the receiver's timeout
        for _ in receiver.itercapture(timeout=WAIT_S):
            if seen or time.monotonic() > deadline:
                break
    assert [(event["uuid"], event["expired"]) for event in seen] == [(result.id, False)]


def test_celery_worker_discards_revoked_delayed_task_whose_id_it_evicts(shop, tmp_path):
    forgetful = {"CELERY_WORKER_REVOKES_MAX": "1", "CELERY_WORKER_REVOKE_EXPIRES": "1e-9"}
    with worker(shop, tmp_path, "-Psolo", REPORTS_REVOKED="1", **forgetful):
        assert eventually(lambda: shop.control.ping(["w@test"]))
        shop.tasks["do"].apply_async(["a"], countdown=3600).revoke()
        assert eventually(lambda: runs_in(tmp_path) and queue_of(shop).unfinished() == 0)
    assert [run.partition(":")[0] for run in runs_in(tmp_path)] == ["revoked"]


def test_celery_revoke_of_delayed_task_respects_destination(shop, tmp_path):
    with worker(shop, tmp_path, "-Psolo", REPORTS_REVOKED="1"):
        assert eventually(lambda: shop.control.ping(["w@test"]))
        queue_of(shop).pause()  # a task that overtakes its command waits in the worker until it is due
        for node, countdown in (("w@test", 3600), ("other@test", 2)):
            shop.control.revoke(shop.send_task("do", [node], countdown=countdown).id, destination=[node])
        assert eventually(lambda: (shop.control.inspect(["w@test"]).revoked() or {}).get("w@test"))
        queue_of(shop).resume()
        assert eventually(lambda: len(runs_in(tmp_path)) == 2)
    assert sorted(runs_in(tmp_path)) == ["other@test", "revoked:w@test:False"]


def test_paused_celery_queue_keeps_its_tasks_while_other_queues_run(shop, tmp_path):
    do = shop.tasks["do"]
    with worker(shop, tmp_path, "-c1", "-Qcelery,other"):
        assert do.delay("before").get(WAIT_S) == "before"
        queue_of(shop).pause()
        paused = do.delay("paused")
        assert do.apply_async(["other"], queue="other").get(WAIT_S) == "other"
        assert ids_in(queue_of(shop)) == [paused.id]
        queue_of(shop).resume()
        assert paused.get(WAIT_S) == "paused"
