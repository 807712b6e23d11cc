"""The kombu transport on a real replica: publishing, routing, prefetch and redelivery."""

import asyncio
import contextlib
import os
import subprocess
import sys
import uuid

import pytest
from celery import Celery, group
from celery.exceptions import ImproperlyConfigured
from kombu import Connection, Consumer, Exchange, Producer
from kombu import Queue as KombuQueue
from kombu.exceptions import OperationalError

import raftcoord.celery
from raftcoord import (
    AccessDenied,
    Admin,
    AuthenticationFailed,
    Client,
    LocalCluster,
    Queue,
    ValueTooLarge,
    aio,
)
from tests.support.waiting import eventually


@pytest.fixture
def namespace():
    return uuid.uuid4().hex


@pytest.fixture
def url(cluster, namespace):
    return f"raftcoord://{cluster.address}/{namespace}"


@pytest.fixture
def connection(url):
    with Connection(url) as connection:
        yield connection
        connection.connect()
        client = connection.transport.raftcoord
    client.close()


@pytest.fixture
def store(cluster, namespace):
    with Client(cluster.address, namespace=namespace, set_as_default=False) as client:
        yield client


def send(connection, queue, *bodies, **options):
    for body in bodies:
        Producer(connection).publish(body, routing_key=queue, **options)


@contextlib.contextmanager
def consuming(connection, *queues, **options):
    """Consume from the queues, and yield a function that returns the next message."""
    arrived = []

    def receive():
        connection.drain_events(timeout=30)
        return arrived.pop()

    queues = [KombuQueue(queue) if isinstance(queue, str) else queue for queue in queues]
    with connection.channel() as channel, Consumer(channel, queues, on_message=arrived.append, **options):
        yield receive


def waiting_in(store, queue):
    return Queue(f"queues/{queue}", client=store).qsize()


def test_kombu_redelivers_unacked_messages_in_order(connection, store):
    send(connection, "q", 1, 2, 3, 4, 5)
    with consuming(connection, "q", prefetch_count=3) as receive:
        first, second, third = receive(), receive(), receive()
        assert (first.payload, second.payload, third.payload) == (1, 2, 3)
        assert waiting_in(store, "q") == 2
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0)
        second.ack()
        assert receive().payload == 4
    with consuming(connection, "q") as receive:
        again = [receive() for _ in range(4)]
    assert [(one.payload, one.delivery_info["redelivered"]) for one in again] == [
        (1, True),
        (3, True),
        (4, True),
        (5, False),
    ]


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("is_deleted", [True, False])
def test_refused_ack_warns_only_if_message_is_redelivered(connection, store, caplog, count, is_deleted):
    """Remote control deletes its reply queue while the acknowledgements of the replies still linger."""
    send(connection, "late", *range(count))
    with consuming(connection, "late") as receive:
        messages = [receive() for _ in range(count)]
        if is_deleted:
            connection.default_channel.queue_delete("late")
        else:
            queue = Queue("queues/late", client=store)
            for claimed in queue.claimed():
                queue.take_back(claimed.fence, delay="1h")
        caplog.set_level("INFO")
        for message in messages:
            message.ack()
    assert eventually(lambda: sum("queues/late" in text for text in caplog.messages) == count)
    levels = {record.levelname for record in caplog.records if "queues/late" in record.getMessage()}
    assert levels == {"INFO" if is_deleted else "WARNING"}


@pytest.mark.parametrize(("auto_delete", "declarations"), [(False, 1), (True, 3)])
def test_publish_copies_and_declares_queue_only_until_declaration_is_cached(
    connection, store, monkeypatch, auto_delete, declarations
):
    copies, bind = [], KombuQueue.bind
    monkeypatch.setattr(KombuQueue, "bind", lambda *arguments: copies.append(1) or bind(*arguments))
    queue = KombuQueue("q", Exchange("orders"), "new", auto_delete=auto_delete)
    for number in range(3):
        Producer(connection).publish(
            number, exchange="orders", routing_key="new", declare=[queue], retry=True
        )
    assert (len(copies), waiting_in(store, "q")) == (declarations, 3)


def test_producer_without_channel_declares_bound_queue_of_other_transport():
    with Connection("memory://") as other:
        queue = KombuQueue(uuid.uuid4().hex)(other.default_channel)
        assert [Producer(None).maybe_declare(queue) for _ in range(2)] == [True, False]


def test_kombu_consumer_round_robins_queues_with_one_shared_wait(connection, store):
    send(connection, "0", "a", "a", "a")
    send(connection, "9", "b", "b")
    send(connection, "5", "urgent", priority=9)
    with consuming(connection, *map(str, range(10)), prefetch_count=1) as receive:
        order = []
        for _ in range(6):
            order.append((message := receive()).payload)
            message.ack()
        assert order[0] == "urgent"
        assert order[1:] in (list("ababa"), list("babaa"))
        assert eventually(lambda: [one.waiting for one in store.names("queues/")] == [1] * 10)


@pytest.mark.slow
def test_kombu_consumer_retries_when_wait_is_refused_by_waiter_limit(connection, store, caplog):
    names = [f"queues/{number}" for number in range(256)]

    async def crowd():
        group = aio.QueueGroup(names, client=store.aio)
        waits = [asyncio.ensure_future(group.claim()) for _ in range(100)]
        await asyncio.wait(waits, return_when=asyncio.FIRST_EXCEPTION)  # the waiter limit is reached
        return waits

    waits = store.run(crowd())
    with consuming(connection, *(f"other {number}" for number in range(256))) as receive:
        assert eventually(lambda: "LimitReached" in caplog.text)
        send(connection, "other 7", "found")
        assert receive().payload == "found"

    async def end():
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)

    store.run(end())


def test_kombu_exchanges_route_for_publisher_that_declared_nothing(connection, url, store):
    for name, kind, key in (
        ("a", "topic", "x.#"),
        ("b", "topic", "*.z"),
        ("c", "fanout", ""),
        ("d", "direct", "x"),
    ):
        KombuQueue(name, Exchange(kind, kind), key)(connection).declare()
    KombuQueue("a", Exchange("topic", "topic"), "x.*")(connection).declare()  # two bindings, but one delivery
    with Connection(url) as other:
        for exchange in ("topic", "fanout", "direct", "unknown"):
            for key in ("x", "x.z", "y.z", "y"):
                Producer(other).publish(key, exchange=exchange, routing_key=key)
    assert [waiting_in(store, name) for name in "abcd"] == [2, 2, 4, 1]
    KombuQueue("a")(connection).delete()
    KombuQueue("b", Exchange("topic", "topic"), "*.z")(connection).unbind_from(Exchange("topic"), "*.z")
    assert connection.default_channel.get_table("topic") == []
    assert KombuQueue("c")(connection).purge() == 4
    assert [waiting_in(store, name) for name in "abcd"] == [0, 2, 0, 1]


def test_kombu_auto_delete_queue_is_removed_with_last_consumer(connection, url, store):
    news = KombuQueue("news", Exchange("all", "fanout"), auto_delete=True, expires=0.2)
    with Connection(url) as first, consuming(first, news) as receive:
        with Connection(url) as second:
            news(second).declare()
        Producer(connection).publish("still bound", exchange="all")
        assert receive().payload == "still bound"
    assert list(store.names("bindings/")) == []
    assert eventually(lambda: not list(store.names()))  # including the unacknowledged message


def test_kombu_delete_if_empty_spares_a_queue_with_messages_each_time(connection, store):
    jobs = KombuQueue("jobs", Exchange("e"), "k")(connection)
    for number in range(2):
        jobs.declare()
        Producer(connection).publish(number, exchange="e", routing_key="k")
        jobs.delete(if_empty=True)
        assert list(store.names("bindings/"))
        assert jobs.get(no_ack=True).payload == number
        jobs.delete(if_empty=True)
        assert list(store.names()) == []


def test_kombu_messages_expire_by_message_or_queue_ttl(connection, store):
    short = KombuQueue("short", Exchange("e"), "k", message_ttl=0.05)
    send(connection, "q", "expires", expiration=0.05)
    send(connection, "q", "stays")
    Producer(connection).publish("expires", exchange="e", routing_key="k", declare=[short])
    assert eventually(lambda: (waiting_in(store, "q"), waiting_in(store, "short")) == (1, 0))
    assert KombuQueue("q")(connection).get(no_ack=True).payload == "stays"


def test_kombu_treats_session_end_as_recoverable_connection_error(cluster, connection, store):
    send(connection, "q", 1, 2)
    with consuming(connection, "q", prefetch_count=1) as receive:
        message = receive()
        Admin(cluster.address).end_session(connection.transport.raftcoord.session_id)
        assert eventually(lambda: connection.transport._is_session_lost)
        with pytest.raises(connection.recoverable_connection_errors, match="the session has ended"):
            receive()
        message.ack()  # too late
    assert eventually(lambda: waiting_in(store, "q") == 2)


_ENDS_AT_ONCE = """
import sys, kombu, raftcoord.celery, raftcoord.objects.queue.handles.acks
raftcoord.objects.queue.handles.acks.LINGER_S = 3600
kombu.Connection(sys.argv[1]).SimpleQueue("q").get_nowait().ack()
"""


def test_kombu_ack_just_before_process_exit_takes_effect(connection, url, store):
    send(connection, "q", 1, 2)
    subprocess.run([sys.executable, "-c", _ENDS_AT_ONCE, url], check=True)
    assert KombuQueue("q")(connection).get(no_ack=True).payload == 2


def test_kombu_consumer_drops_and_logs_non_kombu_item(connection, store, caplog):
    Queue("queues/q", client=store).put({"private": 1})
    send(connection, "q", "a message")
    with consuming(connection, "q", no_ack=True) as receive:
        assert receive().payload == "a message"
    assert waiting_in(store, "q") == 0
    assert "item_dropped" in caplog.text
    assert "private" not in caplog.text


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_kombu_close_in_forked_child_leaves_parent_consumer_intact(connection, url, store):
    send(connection, "q", 1)
    with consuming(connection, KombuQueue("q", Exchange("e"), auto_delete=True)) as receive:
        message = receive()
        if (child := os.fork()) == 0:
            code = 1
            try:
                connection.close()
                send(Connection(url), "of the child", 2)
                code = 0
            finally:
                os._exit(code)
        assert os.waitpid(child, 0)[1] == 0
        assert (waiting_in(store, "q"), waiting_in(store, "of the child")) == (0, 1)
        assert len(list(store.names("bindings/"))) == 1
        message.requeue()
        assert receive().payload == 1


def test_celery_pipelines_and_groups_batch_tasks_into_few_log_entries(
    cluster, connection, url, store, monkeypatch
):
    def entries():
        return cluster.status(0)["commit_index"]

    # Make pipelines send only when they end. Otherwise a replica that is faster than the publisher would
    # receive each task separately.
    monkeypatch.setattr("raftcoord.objects.client.sync_pipeline._on_loop_thread", lambda function: None)
    with Celery(broker=url, set_as_current=False) as app:
        before = entries()
        with raftcoord.celery.pipeline():
            for number in range(300):
                app.send_task("t", [number])
        assert waiting_in(store, "celery") == 300
        group([app.signature("t", [number]) for number in range(300, 600)], app=app).delay()
        assert waiting_in(store, "celery") == 600
        assert entries() - before < 300
    with consuming(connection, "celery", no_ack=True) as receive:
        assert [receive().payload[0] for _ in range(600)] == [[number] for number in range(600)]


def test_kombu_batch_discards_unsent_messages_on_exception(connection, store):
    producer = Producer(connection)
    with contextlib.suppress(KeyError), producer.batch(max_size=2):
        for number in range(3):
            producer.publish(number, routing_key="q")
        raise KeyError
    assert eventually(lambda: waiting_in(store, "q") == 2)


def test_kombu_does_not_retry_oversized_publish(connection):
    with pytest.raises(ValueTooLarge):
        send(connection, "q", "x" * 2**20, retry=True, retry_policy={"errback": pytest.fail})


def test_kombu_reports_outage_as_operational_error_not_timeout(refused_address):
    with Connection(f"raftcoord://{refused_address}", connect_timeout=0.05) as connection:
        with pytest.raises(OperationalError, match=refused_address) as raised:
            connection.ensure_connection(max_retries=0)
        assert not isinstance(raised.value.__cause__, TimeoutError)
        connection.transport.raftcoord.close()


def test_broker_url_without_hosts_starts_no_local_cluster(monkeypatch, tmp_path, cluster):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("raftcoord.local.shared_cluster._own_cluster.address", None)
    monkeypatch.delenv("RAFTCOORD_ADDRESS", raising=False)
    with Connection("raftcoord:///nearby") as connection:
        with pytest.raises(OperationalError, match="raftcoord up"):
            connection.ensure_connection(max_retries=0)
        monkeypatch.setenv("RAFTCOORD_ADDRESS", cluster.address)
        send(connection, "q", 1)
        connection.transport.raftcoord.close()


@pytest.mark.parametrize(
    ("settings", "remedy"),
    [
        ({"broker_transport_options": {"global_keyprefix": "staging:"}}, "global_keyprefix.*namespace"),
        ({"broker_transport_options": {"queue_name_prefix": "staging-"}}, "queue_name_prefix.*namespace"),
        ({"broker_use_ssl": {"cert_reqs": 2}}, "plaintext.*RAFTCOORD_TOKEN"),
    ],
)
def test_celery_sends_no_task_with_a_setting_that_is_unsafe_to_ignore(url, store, settings, remedy):
    app = Celery(broker=url, set_as_current=False)
    app.conf.update(settings)
    with app, pytest.raises(ImproperlyConfigured, match=remedy):
        app.send_task("charge")
    assert waiting_in(store, "celery") == 0


@pytest.mark.slow
def test_celery_accepts_ssl_with_a_token_and_the_backends_key_prefix():
    with LocalCluster(1, host="127.0.0.1") as cluster:
        url = f"raftcoord://:{cluster.token}@{cluster.address}/shop"
        app = Celery(broker=url, backend="raftcoord://", set_as_current=False)
        app.conf.update(broker_use_ssl=True, broker_transport_options={"global_keyprefix": ""})
        app.conf.result_backend_transport_options = {"global_keyprefix": "shop:"}
        with app.backend.client, app:
            app.send_task("charge", ignore_result=True)
            assert waiting_in(app.backend.client, "celery") == 1


def test_broker_url_token_grants_access_only_to_its_namespace():
    with LocalCluster(1) as cluster:
        token = Admin(cluster.address, secret=cluster.secret).add_token("shop", write=["shop/"])
        for url, error in (
            (f"raftcoord://:{token}@{cluster.address}/shop", None),
            (f"raftcoord://:{token}@{cluster.address}/bank", AccessDenied),
            (f"raftcoord://{cluster.address}/shop", AuthenticationFailed),
        ):
            with Connection(url) as connection, pytest.raises(error) if error else contextlib.nullcontext():
                try:
                    with consuming(connection, "q", "other") as receive:
                        send(connection, "q", 1)
                        assert receive().payload == 1
                finally:
                    connection.transport.raftcoord.close()
