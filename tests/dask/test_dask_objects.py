"""Variable, Queue, Event and topics match Dask's API: in clients, tasks and threads, and without Dask."""

import asyncio
import pickle
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any

import dask
import pytest
from distributed import Client, worker_client

from raftcoord import MessagesMissed, TopicDeleted, aio
from raftcoord.dask import Event, Lock, MultiLock, Pub, Queue, Semaphore, Sub, Variable, bridge
from raftcoord.dask.names import RECORD_MARKER, Record, encode
from raftcoord.local.local_cluster import LocalCluster
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.errors import QueueClosed
from raftcoord.protocol.operation import Operation
from tests.dask.dask_world import kill_worker
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


VALUES: list[Any] = [
    *(None, True, 0, 1.5, "text", b"bytes", [1, [2]], (1, (2,)), {"a": [1]}, timedelta(1)),
    ("\0raftcoord.dask", "future", "key", "holder"),
]


def test_dask_variable_and_queue_round_trip_values(client: Client, name: str) -> None:
    variable, queue = Variable(name), Queue(name)
    for value in VALUES:
        variable.set(value)
        queue.put(value)
        assert variable.get() == value
        assert type(variable.get()) is type(value)
    assert queue.get(batch=True) == VALUES


def test_dask_variable_converts_builtin_subclasses_to_base_types(client: Client, name: str) -> None:
    class Words(str):
        pass

    class Numbers(list[int]):
        pass

    variable = Variable(name)
    variable.set([Words("a"), Numbers([1]), bytearray(b"b"), {Words("c")}])
    found = variable.get()
    assert found == ["a", [1], b"b", {"c"}]
    assert [type(item) for item in found] == [str, list, bytes, set]


@pytest.mark.parametrize("value", [object(), 1j, [object()], 2**70, "x" * 2_000_000, {(1, 2): 3}])
def test_dask_objects_reject_unserializable_value_without_side_effects(
    client: Client, name: str, value: Any
) -> None:
    variable, queue, sub = Variable(name), Queue(name), Sub(name)
    variable.set("kept")
    for put in (variable.set, queue.put, Pub(name).put):
        with pytest.raises((TypeError, ValueError)):
            put(value)
    assert variable.get() == "kept"
    assert queue.qsize() == 0
    with pytest.raises(TimeoutError):
        sub.get(timeout=0)


@pytest.mark.parametrize("kind", [Variable, Queue, Lock, Event, Pub, lambda name: Semaphore(1, name)])
@pytest.mark.parametrize("bad", [object(), {1}, ("a", object()), "x" * 600, 2**70])
def test_dask_objects_reject_invalid_names(kind: Any, bad: Any) -> None:
    with pytest.raises((TypeError, ValueError)):
        kind(bad)


def test_dask_variable_accepts_same_names_as_dask(client: Client, name: str) -> None:
    names: list[Any] = [name, (name, 1), (name, None, ("x", b"y")), (name, 1.5), (name, "")]
    for number, one in enumerate(names):
        Variable(one).set(number)
    assert [Variable(one).get() for one in names] == list(range(len(names)))
    assert Variable([name, 1]).get() == Variable((name, True)).get() == Variable((name, 1.0)).get() == 1
    assert Variable().name != Variable().name
    assert Variable("").name.startswith("variable-")
    assert Variable((name, 1)).name == (name, 1)


def test_dask_variable_get_returns_set_value_or_times_out(client: Client, name: str) -> None:
    variable = Variable(name)
    started = time.monotonic()
    with pytest.raises(TimeoutError):
        variable.get(timeout="200ms")
    assert time.monotonic() - started > 0.1
    assert variable.set(1) is None
    assert variable.set(2, timeout=timedelta(seconds=5)) is None
    assert Variable(name, client=client).get() == 2
    assert variable.client is client
    assert variable.delete() is None
    with pytest.raises(TimeoutError):
        variable.get(timeout=0)


def test_dask_variable_get_blocks_until_first_set(client: Client, name: str) -> None:
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(Variable(name).get, timeout="60s")
        Variable(name).set("there")
        assert reading.result() == "there"


def test_concurrent_dask_variable_sets_end_with_one_writers_last_value(client: Client, name: str) -> None:
    def last_of(start: int) -> int:
        variable = Variable(name)
        for value in range(start, start + 20):
            variable.set(value)
        return start + 19

    with ThreadPoolExecutor(4) as pool:
        last = list(pool.map(last_of, range(0, 400, 100)))
    assert Variable(name).get() in last


def test_dask_variable_set_takes_one_request(
    client: Client, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls: list[type[Operation[Any]]] = []
    request = aio.Client.request

    async def recording_request(
        self: aio.Client, operation: Operation[Any], *args: Any, **options: Any
    ) -> tuple[int, Any]:
        calls.append(type(operation))
        return await request(self, operation, *args, **options)

    monkeypatch.setattr(aio.Client, "request", recording_request)
    Variable(name).set(0)
    assert calls == [variables.Swap]


def test_concurrent_dask_variable_sets_return_each_replaced_future_once(client: Client, name: str) -> None:
    records = [Record("k" * 10**digits, str(n)) for n in range(5) for digits in range(6)]
    values = [value for record in records for value in (record, RECORD_MARKER)]  # a lookalike is no record

    async def set_all(variable: Any) -> list[Record | None]:
        return await asyncio.gather(*(variable.swap(encode(value), 60) for value in values))

    variable = Variable(name)
    variable.set(0)
    assert sorted(filter(None, bridge.call(set_all(variable._object)))) == sorted(records)


def test_dask_queue_delivers_higher_priority_first(client: Client, name: str) -> None:
    queue = Queue(name)
    queue.put("later")
    queue.put(client.submit(int, "7"), priority=1)
    queue.put("now", priority=9)
    assert queue.get() == "now"
    assert queue.get().result() == 7
    assert queue.get() == "later"


def test_dask_queue_is_fifo_and_enforces_maxsize(client: Client, name: str) -> None:
    queue = Queue(name, maxsize=3)
    for item in ("a", "b", "c"):
        assert queue.put(item) is None
    assert queue.qsize() == 3
    with pytest.raises(TimeoutError):
        queue.put("d", timeout="100ms")
    assert Queue(name).get() == "a"
    assert queue.get(batch=2) == ["b", "c"]
    assert queue.get(batch=True) == []
    started = time.monotonic()
    with pytest.raises(TimeoutError):
        queue.get(timeout=timedelta(milliseconds=200))
    assert time.monotonic() - started > 0.1


def test_dask_batch_get_takes_nothing_on_timeout(client: Client, name: str) -> None:
    queue = Queue(name)
    queue.put([1])
    with pytest.raises(TimeoutError):
        queue.get(timeout="100ms", batch=2)
    queue.put((2,))
    assert queue.get(timeout=60, batch=2) == [[1], (2,)]


def test_dask_queue_close_takes_nothing_from_another_handle(client: Client, name: str) -> None:
    consumer, producer = Queue(name), Queue(name)
    producer.put(1)
    assert producer.close() is None
    assert consumer.get(timeout=0) == 1


def test_dask_queue_delete_drops_items_and_fails_waiters(client: Client, name: str) -> None:
    queue = Queue(name)
    queue.put(1)
    assert queue.delete() is None
    assert queue.qsize() == 0
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(Queue(name).get, timeout=60)
        assert eventually(lambda: bool(delete_until(queue, waiting)))
        with pytest.raises(QueueClosed):
            waiting.result()


def delete_until(queue: Queue, waiting: Any) -> bool:
    """Delete the queue and return whether the getter has finished; it may not be waiting yet."""
    queue.delete()
    return bool(waiting.done())


def test_dask_event_wait_succeeds_only_while_set(client: Client, name: str) -> None:
    event = Event(name)
    assert event.is_set() is False
    assert event.wait(timeout="100ms") is False
    assert event.set() is None
    assert Event(name).wait() is True
    assert event.is_set() is True
    assert event.clear() is None
    assert event.wait(timeout=0) is False


def test_dask_subscribers_get_only_messages_published_after_subscribing(client: Client, name: str) -> None:
    Pub(name).put("before")
    first, second = Sub(name), Sub(name)
    pub = Pub(name)
    for number in range(10):
        pub.put(number)
    assert [first.get() for _ in range(10)] == list(range(10))
    assert [next(second) for _ in range(10)] == list(range(10))
    with pytest.raises(TimeoutError):
        first.get(timeout="100ms")
    assert first.missed == 0


def test_dask_sub_gets_many_messages_once_in_order(client: Client, name: str) -> None:
    sub, pub = Sub(name), Pub(name)
    for number in range(5000):
        pub.put(number)
    pub.flush(timeout=60)
    assert [sub.get(timeout=0) for _ in range(5000)] == list(range(5000))


def publish_numbers(pub, count):
    for number in range(count):
        pub.put(number)
    pub.flush(timeout=60)


def test_dask_pub_takes_its_retention_to_a_task(client: Client, name: str) -> None:
    sub = Sub(name)
    client.submit(publish_numbers, Pub(name, retention_count=12_000), 12_000).result()
    assert [sub.get(timeout=0) for _ in range(12_000)] == list(range(12_000))


def test_dask_sub_raises_a_gap_once_but_not_for_the_start_of_a_copy(client: Client, name: str) -> None:
    sub, pub = Sub(name), Pub(name, retention_count=3)
    publish_numbers(pub, 5)
    oldest = Sub(name, from_offset="start")
    publish_numbers(pub, 1)
    with pytest.raises(MessagesMissed):
        sub.get(timeout=0)
    assert (sub.get(timeout=0), sub.missed) == (3, 3)
    assert client.submit(Sub.get, oldest, 0).result() == 3


def test_dask_sub_and_its_copy_learn_that_a_new_topic_was_deleted(client: Client, name: str) -> None:
    sub, pub = Sub(name), Pub(name)
    publish_numbers(pub, 1)
    assert bridge.call(pub._object.delete())
    with pytest.raises(TopicDeleted):
        client.submit(Sub.get, sub, 10).result()
    with pytest.raises(TopicDeleted):
        sub.get(timeout=10)


@pytest.mark.parametrize("limit", ["retention_count", "retention_bytes"])
def test_dask_pub_sets_only_the_limits_that_it_names(client: Client, name: str, limit: str) -> None:
    plain, small = Pub(name), Pub(name, **{limit: 3})  # each message has one byte
    publish_numbers(plain, 1)
    publish_numbers(small, 10)
    assert Sub(name, from_offset="start").get(timeout=0) == 7
    client.submit(publish_numbers, Pub(name, **{limit: 100}), 1).result()
    publish_numbers(plain, 10)  # it shares an outbox with `small`, whose limit would drop messages
    assert Sub(name, from_offset="start").get(timeout=0) == 7
    assert plain.__reduce__()[1][:2] == (Pub, {"name": name})
    with pytest.raises(ValueError, match=limit):
        Pub(name, **{limit: 0})


def test_pickled_dask_sub_resumes_at_its_offset(client: Client, name: str) -> None:
    sub, pub = Sub(name), Pub(name)
    pub.put(1)
    pub.put(2)
    assert sub.get() == 1
    assert pickle.loads(pickle.dumps(sub)).get(timeout=60) == 2  # noqa: S301  # trusted data


def in_a_task(variable: Variable, queue: Queue, lock: Lock, event: Event, number: int) -> int:
    assert event.wait(timeout=60)
    with lock:
        variable.set(variable.get() + 1)
        queue.put(number)
    return threading.get_ident()


def test_handles_work_as_dask_task_arguments(client: Client, name: str) -> None:
    variable, queue, lock, event = Variable(name), Queue(name), Lock(name), Event(name)
    variable.set(1)
    tasks = [client.submit(in_a_task, variable, queue, lock, event, number) for number in range(10)]
    event.set()
    client.gather(tasks)
    assert variable.get() == 11
    assert sorted(queue.get(batch=10)) == list(range(10))


def subscribe_in_a_task(name: str, read_from_followers: bool) -> list[int]:
    sub = Sub(name, read_from_followers=read_from_followers)
    sub = pickle.loads(pickle.dumps(sub))  # noqa: S301  # trusted data
    Queue(name).put("subscribed")
    return [sub.get(timeout=60) for _ in range(10)]


def test_subscribers_in_dask_tasks_get_all_messages(client: Client, name: str) -> None:
    subscribers = [client.submit(subscribe_in_a_task, name, followers) for followers in (False, True)]
    assert Queue(name).get(timeout=60, batch=2) == ["subscribed"] * 2
    pub = Pub(name)
    for number in range(10):
        pub.put(number)
    assert client.gather(subscribers) == [list(range(10))] * 2


async def in_an_async_task(name: str) -> Any:
    queue = await Queue(name)
    await queue.put("from the event loop of the worker")
    async with Lock(name) as lock, Semaphore(2, name), MultiLock([name, "other"]):
        return [await queue.get(), await lock.locked(), await Event(name).wait(timeout="50ms")]


def test_handles_work_in_async_dask_tasks(client: Client, name: str) -> None:
    found = client.submit(in_an_async_task, name).result()
    assert found == ["from the event loop of the worker", True, False]


def from_a_worker_client(name: str) -> Any:
    with worker_client() as client:
        return client.submit(lambda queue: queue.get(timeout=60), Queue(name, client=client)).result()


def test_handles_work_with_dask_worker_client(client: Client, name: str) -> None:
    Queue(name).put(7)
    assert client.submit(from_a_worker_client, name).result() == 7


def test_dask_handle_works_with_address_and_no_dask_client(
    raftcoord_cluster: LocalCluster, name: str
) -> None:
    queue = Queue(name, address=raftcoord_cluster.address)
    queue.put(1)
    assert pickle.loads(pickle.dumps(queue)).get() == 1  # noqa: S301  # trusted data
    assert queue.client is None


def block_on_a_queue(name: str) -> Any:
    Event((name, "blocks")).set()
    return Queue(name).get()


def test_dask_worker_killed_during_queue_get_loses_no_item(client: Client, name: str) -> None:
    address = next(iter(client.scheduler_info()["workers"]))
    future = client.submit(block_on_a_queue, name, workers=[address], allow_other_workers=False)
    assert Event((name, "blocks")).wait(timeout=60)
    kill_worker(client, address)
    future.cancel()
    queue = Queue(name)
    queue.put("item")
    assert queue.get(timeout=60) == "item"


@pytest.mark.parametrize("callback_timeout", [None, "300ms"])
def test_dask_calls_honor_timeouts_when_cluster_is_unreachable(
    name: str, refused_address: str, callback_timeout: str | None
) -> None:
    timeout = None if callback_timeout else 0.3
    started = time.monotonic()
    for get in (Variable(name, address=refused_address).get, Queue(name, address=refused_address).get):
        with pytest.raises(TimeoutError):
            get(timeout=timeout, callback_timeout=callback_timeout)
    with pytest.raises(TimeoutError):
        Variable(name, address=refused_address).set(1, timeout="300ms")
    with dask.config.set({"raftcoord.timeout": "300ms"}), pytest.raises(TimeoutError):
        Event(name, address=refused_address).wait(timeout="300ms")
    for lock in (
        Lock(name, address=refused_address),
        Semaphore(1, name, address=refused_address),
        MultiLock([name], address=refused_address),
    ):
        assert lock.acquire(timeout="300ms") is False
    assert time.monotonic() - started < 10
