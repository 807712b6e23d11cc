"""RabbitMQ's queue arguments: a dead-letter exchange keeps rejected tasks, and the others are reported."""

import contextlib
import os
import uuid

import celery
import pytest
from celery.exceptions import ImproperlyConfigured
from kombu import Connection, Consumer, Producer
from kombu import Queue as KombuQueue

from raftcoord import Admin, Client, LocalCluster, Queue, Variable
from raftcoord.celery import quota
from raftcoord.celery.settings import warn_once
from raftcoord.cli.commands.queue_status import read_queue
from tests.support.celery_apps import app_at, worker_of
from tests.support.full_store import full_store
from tests.support.waiting import eventually

WAIT_S = 60
WEEK_S = 7 * 24 * 3600
DEAD_LETTER_EXCHANGE = {"x-dead-letter-exchange": "dlx"}


def make_app(url):
    app = celery.Celery("shop", broker=url, backend="raftcoord://", set_as_current=False)
    app.conf.update(
        task_acks_late=True,
        task_acks_on_failure_or_timeout=False,
        task_default_queue="orders",
        task_queues=[KombuQueue("orders", routing_key="orders", queue_arguments=DEAD_LETTER_EXCHANGE)],
    )

    @app.task(name="charge", shared=False)
    def charge(how):
        if Variable("is_repaired", client=app.backend.client).get(default=False):
            return how
        raise celery.exceptions.Reject("no card", requeue=False) if how == "rejects" else ValueError(how)

    return app


app = make_app(os.environ.get("BROKER"))  # for the worker


@pytest.fixture(autouse=True)
def _forget_warnings():
    warn_once.cache_clear()


@contextlib.contextmanager
def connected(address, namespace, **options):
    with Connection(f"raftcoord://{address}/{namespace}", transport_options=options) as connection:
        connection.connect()
        client = connection.transport.raftcoord
        try:
            yield connection
        finally:
            connection.release()
            client.close()


@pytest.fixture
def store(cluster):
    with Client(cluster.address, namespace=uuid.uuid4().hex, set_as_default=False) as client:
        yield client


@pytest.fixture
def connection(cluster, store):
    with connected(cluster.address, store.namespace) as connection:
        yield connection


@contextlib.contextmanager
def receiving(connection, arguments=DEAD_LETTER_EXCHANGE):
    """Yield the next message of `orders`. At the end of the block, it has been settled."""
    arrived, queue = [], KombuQueue("orders", queue_arguments=arguments)
    with (
        connection.channel() as channel,
        Consumer(channel, [queue], on_message=arrived.append, prefetch_count=1),
    ):
        connection.drain_events(timeout=WAIT_S)
        yield arrived[0]


def send(connection, body="order", **options):
    Producer(connection).publish(body, routing_key="orders", **options)


def dead_letters(client, name="dead/orders"):
    return list(Queue(name, client=client).items())


def orders(client):
    return Queue("queues/orders", client=client)


@pytest.mark.slow
def test_celery_worker_keeps_rejected_failed_and_unknown_tasks_for_a_retry(cluster, tmp_path):
    with app_at(cluster.address, make_app) as app:
        client = app.backend.client
        results = [app.send_task("charge", [how]) for how in ("rejects", "raises")]
        app.send_task("refund")
        with worker_of(app, __name__, tmp_path / "log", "--concurrency=1", "--without-mingle"):
            for _ in range(2):
                assert eventually(lambda: len(dead_letters(client)) == 3)
                assert sorted(item.headers["rejected"] for item in dead_letters(client)) == [
                    "ValueError: raises",
                    "celery.exceptions.Reject: no card",
                    "the worker does not know this task",
                ]
                assert orders(client).requeue_dead_letters() == 3
            assert eventually(lambda: len(dead_letters(client)) == 3)
            Variable("is_repaired", client=client).set(True)
            orders(client).requeue_dead_letters()
            assert eventually(lambda: all(app.AsyncResult(result.id).successful() for result in results))
            assert eventually(lambda: len(dead_letters(client)) == 1)
    assert (tmp_path / "log").read_text().count("nothing is routed through this exchange") == 1


@pytest.mark.parametrize("exchange", ["dlx", ""])
def test_celery_dead_letter_keeps_its_priority_and_never_expires(connection, store, exchange):
    send(connection, priority=7)
    for _ in range(2):
        with receiving(connection, {"x-dead-letter-exchange": exchange}) as message:
            assert message.payload == "order"
            message.reject()
        (letter,) = dead_letters(store)
        assert (letter.priority, letter.headers) == (7, {"rejected": "rejected by the worker"})
        assert letter.expires_in_s is None
        assert (orders(store).unfinished(), orders(store).requeue_dead_letters()) == (0, 1)
        assert [(item.priority, item.expires_in_s) for item in orders(store).items()] == [(7, None)]


@pytest.mark.parametrize(("arguments", "settle"), [({}, "reject"), (DEAD_LETTER_EXCHANGE, "ack")])
def test_celery_keeps_no_other_message(connection, store, arguments, settle):
    send(connection)
    with receiving(connection, arguments) as message:
        getattr(message, settle)()
    assert (orders(store).unfinished(), dead_letters(store)) == (0, [])


@pytest.mark.parametrize(
    ("error", "is_recorded", "reason"),
    [
        (celery.exceptions.Reject(OSError("down")), True, "celery.exceptions.Reject: down"),
        (celery.exceptions.Reject(), True, "celery.exceptions.Reject"),
        (ValueError("é" * 100_000), True, "ValueError: ééé"),
        (ValueError("secret"), False, "rejected by the worker"),
    ],
)
def test_celery_dead_letter_has_a_bounded_reason(connection, store, error, is_recorded, reason):
    connection.transport.raftcoord.aio._records_failures = is_recorded
    send(connection)
    with receiving(connection) as message:
        message.channel.record_error(message.delivery_tag, error)
        message.reject()
    assert dead_letters(store)[0].headers["rejected"].startswith(reason)


def test_celery_requeued_run_of_a_schedule_keeps_its_task_id(connection, store):
    send(connection, headers={"task": "add", "id": "template"})
    labels = {"schedule": "beat/shop/prices", "due": "2026-01-01T00:00:00+00:00"}
    orders(store).put(orders(store).get(), headers=labels)
    with receiving(connection) as first:
        first.reject()
    orders(store).requeue_dead_letters()
    with receiving(connection) as second:
        assert first.headers["id"] == second.headers["id"] != "template"


def test_celery_large_body_of_a_dead_letter_stays_for_over_a_week(connection, store):
    body = "x" * 2**21
    with quota.finishing_task():  # only workers send large messages
        send(connection, body, headers={"task": "add", "id": "1"})
    with receiving(connection) as message:
        message.reject()
    (chunk,) = store.names("chunks/")
    assert Variable(chunk.name, client=store).ttl() > WEEK_S + 3600
    orders(store).requeue_dead_letters()
    with receiving(connection) as message:
        assert message.payload == body
        message.ack()
    assert list(store.names("chunks/")) == []


@pytest.mark.parametrize(("option", "deliveries_max"), [(None, 3), (0, 0), (5, 5)])
def test_celery_dead_letter_exchange_and_delivery_limit_are_independent(
    cluster, store, option, deliveries_max
):
    orders(store).configure(deliveries_max=3, dead_letter=False)
    with connected(cluster.address, store.namespace, deliveries_max=option) as connection:
        for arguments in (DEAD_LETTER_EXCHANGE, {}):  # the second worker has the previous configuration
            send(connection)
            with receiving(connection, arguments) as message:
                message.ack()
            assert orders(store).dead_letters().name == "dead/orders"
            assert read_queue(store, "queues/orders")[1].deliveries_max == deliveries_max


def test_celery_rejection_uses_the_dead_letter_queue_that_an_operator_chose(connection, store):
    orders(store).configure(dead_letter="failed")
    send(connection)
    with receiving(connection) as message:
        message.reject()
    assert (len(dead_letters(store, "failed")), orders(store).requeue_dead_letters()) == (1, 1)


@pytest.mark.slow
def test_celery_worker_that_may_not_write_dead_letters_does_not_start():
    with LocalCluster(1) as cluster:
        admin = Admin(cluster.address, secret=cluster.secret)
        owner = admin.add_token("owner", write=["shop/"])
        limited = admin.add_token("limited", write=["shop/queues/", "shop/bindings/"])
        with Client(cluster.address, token=owner, namespace="shop", set_as_default=False) as store:
            for count in (1, 2):
                with connected(f":{limited}@{cluster.address}", "shop") as connection:
                    send(connection)
                    with pytest.raises(ImproperlyConfigured, match="write permission"), receiving(connection):
                        pass
                assert orders(store).qsize() == count
                orders(store).configure(dead_letter="dead/orders")  # as a worker with more permissions does


def test_celery_rejection_after_the_dead_letter_queue_became_unreachable_is_redelivered(
    cluster, connection, store, caplog
):
    send(connection)
    with receiving(connection) as message, Client(cluster.address, set_as_default=False) as outside:
        Queue((store.namespace, "queues/orders"), client=outside).configure(dead_letter="elsewhere")
        message.reject()
    assert orders(store).unfinished() == 1
    assert eventually(lambda: "rejected_tasks_not_kept" in caplog.text)
    with pytest.raises(ImproperlyConfigured, match="in its namespace"), receiving(connection):
        pass


@pytest.mark.slow
@pytest.mark.parametrize("is_overfull", [False, True])
def test_celery_rejected_task_survives_a_full_store(small_cluster, caplog, is_overfull):
    with connected(small_cluster.address, uuid.uuid4().hex) as connection:
        client = connection.transport.raftcoord
        send(connection)
        with full_store(client, is_overfull=is_overfull), receiving(connection) as message:
            message.reject()
        assert (orders(client).unfinished(), len(dead_letters(client))) == ((1, 0) if is_overfull else (0, 1))
        assert eventually(lambda: ("dead_letter_not_stored" in caplog.text) == is_overfull)


def test_celery_warns_once_about_each_ignored_queue_argument(connection, caplog):
    supported = {"x-expires": 60_000, "x-message-ttl": 1, "x-max-priority": 9, "x-queue-type": "quorum"}
    KombuQueue("plain", queue_arguments=supported | {"x-overflow": None})(connection).declare()
    assert caplog.messages == []
    ignored = {"x-max-length": 5, "x-queue-type": "stream", "x-new": 1, **DEAD_LETTER_EXCHANGE}
    for name in ("first", "second"):
        KombuQueue(name, queue_arguments=ignored)(connection).declare()
    assert [line.split(" text=")[0] for line in caplog.messages] == [
        f"queue_argument_ignored option={name!r}" for name in ignored
    ]


@pytest.mark.parametrize(
    ("options", "argument"),
    [
        ({"queue_arguments": {"x-message-ttl": 0, **DEAD_LETTER_EXCHANGE}}, "x-message-ttl"),
        ({"message_ttl": 60, "queue_arguments": {"x-dead-letter-exchange": ""}}, "x-message-ttl"),
        ({"queue_arguments": {"x-single-active-consumer": True}}, "x-single-active-consumer"),
    ],
)
def test_celery_refuses_a_queue_argument_that_is_unsafe_to_ignore(connection, store, options, argument):
    with pytest.raises(ImproperlyConfigured, match=argument):
        send(connection, declare=[KombuQueue("orders", **options)])
    assert orders(store).qsize() == 0
