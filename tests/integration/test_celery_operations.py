"""Celery in operation: outages, shutdown, remote control, events and beat's hooks."""

import contextlib
import json
import os
import uuid
from types import SimpleNamespace

import celery.beat
import celery.exceptions
import pytest
from celery import Celery, signals
from celery.contrib.migrate import migrate_task
from celery.utils.collections import LimitedSet
from celery.worker.consumer.connection import Connection as ConnectionStep
from kombu import Consumer, Producer
from kombu import Queue as KombuQueue
from kombu.asynchronous import Hub

from raftcoord import LocalCluster, Queue, Variable
from raftcoord.celery import events, worker
from raftcoord.celery.beat import RETRY_S
from raftcoord.celery.messages import decode_message
from tests.support.celery_apps import app_at, beat_of, names_in
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


WAIT_S = 60


@pytest.fixture
def app(cluster):
    with app_at(cluster.address) as app:
        yield app


@pytest.fixture
def in_worker(monkeypatch):
    monkeypatch.setattr(events, "worker_exchanges", {"celeryev"})


def test_celery_worker_events_are_batched_in_order(app, in_worker, monkeypatch):
    monkeypatch.setattr(events, "LINGER_S", 1)
    with app.connection() as monitor:
        queue = app.events.Receiver(monitor).queue(monitor)
        queue.declare()
        with app.connection() as connection:
            dispatcher = app.events.Dispatcher(connection, buffer_group=["task"])
            for number in range(50):
                dispatcher.send("task-started", number=number)
                dispatcher.flush()
            dispatcher.send("worker-offline")
        messages = [message.payload for message in iter(lambda: queue.get(no_ack=True), None)]
    assert messages.pop()["type"] == "worker-offline"
    assert [event["number"] for batch in messages for event in batch] == list(range(50))
    assert len(messages) < 10


def test_celery_events_are_dropped_during_outage(in_worker, monkeypatch, caplog):
    monkeypatch.setattr(events, "SEND_TIMEOUT_S", 0.05)
    caplog.set_level("INFO", events.__name__)
    with LocalCluster(1) as cluster, app_at(cluster.address) as app, app.connection() as connection:
        dispatcher = app.events.Dispatcher(connection.connect() and connection, buffer_while_offline=False)
        cluster.kill(0)
        dispatcher.send("worker-heartbeat")
        assert eventually(lambda: "events_dropped" in caplog.text)


def test_celery_result_get_honors_timeout_during_outage(refused_address, monkeypatch):
    monkeypatch.setattr("raftcoord.celery.backend.READ_TIMEOUT_S", 0.05)
    with app_at(refused_address) as app:
        with pytest.raises(ConnectionError, match=r"within 0\.05 s"):
            app.AsyncResult("id").ready()
        for result in (app.AsyncResult("id"), app.GroupResult("g", [app.AsyncResult("member")])):
            with pytest.raises(celery.exceptions.TimeoutError, match="within 1 s"):
                result.get(timeout=0.5)
        app.backend.result_consumer.stop()


def test_kombu_transport_yields_to_hub_after_each_message(app):
    with app.connection() as connection, contextlib.closing(Hub()) as hub:
        for number in range(5):
            Producer(connection).publish(number, routing_key="q")
        delivered = []
        connection.register_with_event_loop(hub)
        with Consumer(connection, [KombuQueue("q")], on_message=delivered.append):
            loop = hub.create_loop()
            while (before := len(delivered)) < 5:
                next(loop)
                assert len(delivered) <= before + 1
        connection.close()


@contextlib.contextmanager
def node_of(app, handlers):
    """Yield the connection of a remote control node. All nodes have the same name."""
    with app.connection() as connection:
        mailbox = app.control.mailbox(connection)
        mailbox.Node("same", channel=connection.default_channel, handlers=handlers).listen()
        yield connection


def test_celery_nodes_with_same_name_get_all_commands_except_stale_ones(app):
    seen = []
    handlers = {"note": lambda _, number: seen.append(number)}
    with node_of(app, handlers) as first, node_of(app, handlers) as second:
        app.control.broadcast("note", {"number": 1})
        for connection in (first, second):
            connection.drain_events(timeout=WAIT_S)
        app.control.broadcast("note", {"number": "stale"})
    with node_of(app, handlers) as third:
        app.control.broadcast("note", {"number": 2})
        third.drain_events(timeout=WAIT_S)
    assert seen == [1, 1, 2]


def test_celery_control_command_carries_50000_revoked_ids(app):
    revoked, seen = [str(uuid.uuid4()) for _ in range(50_000)], []
    with node_of(app, {"hello": lambda _, revoked: seen.extend(revoked)}) as connection:
        app.control.broadcast("hello", {"revoked": revoked})
        connection.drain_events(timeout=WAIT_S)
    assert seen == revoked


@pytest.mark.parametrize("serializer", ["json", "msgpack"])
def test_oversized_celery_control_command_is_sent_in_chunks(app, serializer):
    app.conf.update(task_serializer=serializer, accept_content=[serializer])
    text, seen = os.urandom(2**20 + 1).hex(), []
    handlers = {"note": lambda _, text: seen.append(text)}
    with node_of(app, handlers) as first, node_of(app, handlers) as second:
        app.control.broadcast("note", {"text": text})
        for connection in (first, second):
            connection.drain_events(timeout=WAIT_S)
    assert seen == [text, text]
    assert eventually(lambda: not names_in(app, "chunks/"))


def test_celery_control_command_with_missing_chunks_logs_the_cause(app, caplog):
    with node_of(app, {}) as connection:
        app.control.broadcast("note", {"text": os.urandom(2**20 + 1).hex()})
        Variable(names_in(app, "chunks/")[0], client=app.backend.client).delete()
        connection.drain_events(timeout=WAIT_S)
    assert "chunks are missing" in caplog.text


def test_celery_mingle_continues_if_revoked_ids_exceed_size_limit(app, caplog):
    revoked = [str(number) * 2**20 for number in range(17)]
    state = SimpleNamespace(revoked=LimitedSet(data=revoked))
    with node_of(app, {}), app.connection() as connection:
        consumer = SimpleNamespace(
            app=app, connection=connection, hostname="w", controller=SimpleNamespace(state=state)
        )
        assert worker._send_hello_that_fits(None, consumer) == {}
    assert "Cannot send this worker's revoked task ids" in caplog.text


@pytest.mark.parametrize("url", ["raftcoord://:s3cr3t@a:1,b:2", "raftcoord://s3cr3t@a;raftcoord://s3cr3t@b"])
def test_celery_worker_stats_redact_token(url):
    consumer = SimpleNamespace(connection=Celery(broker=url, set_as_current=False).connection())
    for _ in range(2):
        assert "s3cr3t" not in repr(worker._redacted_connection_info(ConnectionStep, consumer))
        if consumer.connection.alt:
            consumer.connection.maybe_switch_next()


def test_late_celery_rpc_reply_expires_with_its_queue(app):
    with Celery(broker=app.conf.broker_url, backend="rpc://", set_as_current=False) as rpc:
        rpc.conf.result_expires = 0.05
        rpc.backend.store_result("id", 1, "SUCCESS", request=celery.app.task.Context(reply_to="caller"))
    assert eventually(lambda: not names_in(app, "queues/"))


def test_celery_task_migrates_from_broker_that_encodes_bodies(app):
    with app.connection_for_write("memory://") as source, app.connection() as destination:
        app.tasks["add"].apply_async((1, 2), connection=source)
        migrate_task(Producer(destination), None, source.default_channel.basic_get("celery", no_ack=True))
        assert destination.default_channel.basic_get("celery", no_ack=True).payload[0] == [1, 2]


def test_celery_beat_retries_local_entry_via_apply_entry_after_outage(app, monkeypatch):
    now, applied, apply_entry = [app.now()], [], celery.beat.Scheduler.apply_entry

    def monitored(scheduler, entry, producer):
        applied.append(entry.name)
        apply_entry(scheduler, entry, producer)

    def fail(*_, **__):
        raise ConnectionError

    monkeypatch.setattr(celery.beat.Scheduler, "apply_entry", monitored)
    app.now = lambda: now[0]
    app.conf.beat_cluster_schedules = False
    with beat_of(app, hourly={"schedule": 3600}) as beat:
        beat.tick()
        assert (names_in(app, "beat/"), applied) == ([], [])
        now[0] += beat.schedule["hourly"].schedule.run_every
        with monkeypatch.context() as outage:
            outage.setattr(app.tasks["add"], "apply_async", fail)
            assert beat.tick() == RETRY_S
        beat.tick()
    assert applied == ["hourly"] * 2
    assert Queue("queues/celery", client=app.backend.client).qsize() == 1


def test_celery_beat_strips_trace_headers_from_scheduled_tasks(app):
    def trace(headers, **_):
        headers.update({"traceparent": "TRACE", "headers": {"sentry-trace": "TRACE"}, "tenant": "kept"})

    signals.before_task_publish.connect(trace)
    try:
        with beat_of(app, often={"schedule": 1}) as beat:
            beat.tick()
    finally:
        signals.before_task_publish.disconnect(trace)
    headers = decode_message(Queue("queues/celery", client=app.backend.client).get(WAIT_S))["headers"]
    assert "TRACE" not in json.dumps(headers)
    assert headers["tenant"] == "kept"


def test_celery_beat_shortens_long_entry_names_without_collisions(app):
    long, local = "ü" * 300, {"schedule": 3600, "options": {"countdown": 1}}
    entries = {f"{long}1": {"schedule": 3600}, f"{long}2": {"schedule": 3600}, f"{long}3": local}
    for kept, counts in ((entries, (2, 1)), (entries, (2, 1)), ({}, (0, 0))):
        with beat_of(app, **kept) as beat:
            beat.tick()
        assert (len(names_in(app, "beat/", kind="schedule")), len(names_in(app, "sent/"))) == counts
