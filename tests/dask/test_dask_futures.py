"""Dask Futures stored in a Variable or Queue: the lifetime of their results, and what readers receive."""

import asyncio
import contextlib
import operator
import subprocess
import sys
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from distributed import CancelledError, Client, wait, worker_client
from distributed import LocalCluster as DaskCluster

import raftcoord
from raftcoord import OutcomeUnknown
from raftcoord.dask import Event, Queue, RaftcoordPlugin, Variable, bridge, futures, names
from raftcoord.local.local_cluster import LocalCluster
from raftcoord.protocol.sessions import CloseSession
from tests.dask.dask_world import in_async_client, set_handler, start_dask
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def known_to_scheduler(client: Client, key: Any) -> bool:
    found: bool = client.run_on_scheduler(lambda dask_scheduler: key in dask_scheduler.tasks)
    return found


def is_released(client: Client, key: Any) -> bool:
    """Return whether the scheduler forgets `key` before a timeout."""
    return eventually(lambda: not known_to_scheduler(client, key))


def holders(client: Client) -> list[str]:
    """Return the client names under which the scheduler pins results for raftcoord."""
    found: list[str] = client.run_on_scheduler(
        lambda dask_scheduler: [name for name in dask_scheduler.clients if "raftcoord" in name]
    )
    return found


@pytest.fixture(autouse=True, scope="module")
def _no_earlier_pins(dask_cluster: DaskCluster) -> None:
    """Release the Futures that other test files have left in variables and queues."""
    with Client(dask_cluster, set_as_default=False) as client:
        for holder in holders(client):
            client.run_on_scheduler(lambda name, dask_scheduler: dask_scheduler.remove_client(name), holder)


@pytest.fixture(autouse=True)
def _nothing_is_left_behind(dask_cluster: DaskCluster) -> Iterator[None]:
    yield
    with Client(dask_cluster, set_as_default=False) as client:
        assert eventually(lambda: not holders(client)), holders(client)


# The scheduler runs in this process, and warns when a client asks for a key that no longer exists.
IGNORE_UNKNOWN_KEY = pytest.mark.filterwarnings("ignore:Client .* but key is unknown:UserWarning")


def submit_one(client: Client, name: str, number: int = 1) -> Any:
    return client.submit(operator.add, number, 1, key=(name, number))


def test_dask_variable_pins_future_result_and_returns_live_future(client: Client, name: str) -> None:
    variable = Variable(name)
    future = submit_one(client, name)
    key = future.key
    variable.set(future)
    wait(future)
    assert variable.get().status == "finished"
    assert variable.get().key == key
    del future
    assert variable.get().result() == 2
    assert known_to_scheduler(client, key)
    variable.set("something else")
    assert is_released(client, key)
    assert not holders(client)


@pytest.mark.parametrize("end", ["set", "future", "delete"])
def test_dask_variable_releases_future_result_on_overwrite_or_delete(
    client: Client, name: str, end: str
) -> None:
    Variable(name).set(submit_one(client, name))
    Variable((name, "other")).set(submit_one(client, name, 5))
    assert known_to_scheduler(client, (name, 1))
    if end == "set":
        Variable(name).set(None)
    elif end == "delete":
        Variable(name).delete()
    else:
        Variable(name).set(Variable((name, "other")).get())
    assert is_released(client, (name, 1))
    Variable(name).delete()
    assert Variable((name, "other")).get().result() == 6
    Variable((name, "other")).delete()
    assert is_released(client, (name, 5))
    assert not holders(client)


def test_stored_dask_future_outlives_client_that_submitted_it(
    client: Client, dask_cluster: DaskCluster, name: str
) -> None:
    with Client(dask_cluster, set_as_default=False) as maker:
        Variable(name, client=maker).set(submit_one(maker, name))
        Queue(name, client=maker).put(submit_one(maker, name, 5))
    assert Variable(name).get().result() == 2
    assert Queue(name).get().result() == 6
    Variable(name).delete()
    assert is_released(client, (name, 1))
    assert is_released(client, (name, 5))


def test_dask_future_stays_pinned_if_store_outcome_is_unknown(client: Client, name: str) -> None:
    future, records = submit_one(client, name), []

    async def store(error: Exception) -> None:
        async with futures.pin_result(client, future, None) as (record, _):
            records.append(record)
            raise error

    with pytest.raises(ValueError, match="nothing was sent"):
        client.sync(store, ValueError("nothing was sent"))
    assert eventually(lambda: not holders(client))
    with pytest.raises(OutcomeUnknown):
        client.sync(store, OutcomeUnknown("no answer came"))
    assert len(holders(client)) == 1
    futures.unpin(client, records[-1])


def test_dask_variable_works_after_its_dask_client_closes(
    client: Client, dask_cluster: DaskCluster, name: str
) -> None:
    with Client(dask_cluster, set_as_default=False) as other:
        variable = Variable(name, client=other)
        variable.set(submit_one(other, name))
    assert variable.get().result() == 2
    variable.set("plain")
    assert variable.get() == "plain"
    assert is_released(client, (name, 1))


def test_dask_future_stays_queued_if_dask_client_is_closed(dask_cluster: DaskCluster, name: str) -> None:
    with Client(dask_cluster, set_as_default=False) as maker:
        queue = Queue(name, client=maker)
        queue.put(submit_one(maker, name))
    with pytest.raises(RuntimeError, match="Future"):
        queue.get(timeout=60)
    assert queue.qsize() == 1
    with Client(dask_cluster):
        assert queue.get(timeout=60).result() == 2


def test_dask_queue_pins_future_result_until_dequeued(client: Client, name: str) -> None:
    queue = Queue(name)
    future = submit_one(client, name)
    for _ in range(2):
        queue.put(future)
    queue.put("plain")
    del future
    first = queue.get()
    assert first.result() == 2
    del first
    assert known_to_scheduler(client, (name, 1))
    second, plain = queue.get(batch=2)
    assert (second.result(), plain) == (2, "plain")
    del second
    assert is_released(client, (name, 1))
    assert not holders(client)


def test_dask_queue_delete_releases_future_results(client: Client, name: str) -> None:
    queue = Queue(name)
    queue.put(submit_one(client, name))
    queue.put("plain")
    assert known_to_scheduler(client, (name, 1))
    queue.delete()
    assert is_released(client, (name, 1))


def test_stored_dask_future_keeps_its_exception(client: Client, name: str) -> None:
    future = client.submit(operator.truediv, 1, 0, key=(name, 1))
    wait(future)
    Variable(name).set(future)
    Queue(name).put(future)
    del future
    for found in (Variable(name).get(), Queue(name).get()):
        assert found.status == "error"
        with pytest.raises(ZeroDivisionError):
            found.result()
        assert isinstance(found.exception(), ZeroDivisionError)
    Variable(name).delete()


def test_dask_variable_returns_pending_future(client: Client, name: str) -> None:
    event = Event(name)
    Variable(name).set(client.submit(event.wait, key=(name, 1)))
    found = Variable(name).get()
    assert found.status == "pending"
    event.set()
    assert found.result(timeout=60) is True
    Variable(name).delete()


def is_cancelled(future: Any) -> bool:
    """Assert that `result()` raises instead of blocking, and return whether the Future is cancelled."""
    with pytest.raises(CancelledError):
        future.result(timeout=60)
    return bool(future.status == "cancelled")


@IGNORE_UNKNOWN_KEY
def test_cancelled_dask_future_is_read_back_as_cancelled(client: Client, name: str) -> None:
    future = client.submit(Event(name).wait, key=(name, 1))
    Variable(name).set(future)
    Queue(name).put(future)
    client.cancel([future], force=True)
    assert is_cancelled(Variable(name).get())
    assert is_cancelled(Queue(name).get())
    with pytest.raises((TimeoutError, CancelledError)):
        Variable(name).set(future, timeout="1s")
    Event(name).set()
    Variable(name).delete()


def test_future_from_lost_dask_scheduler_is_read_back_as_cancelled(
    raftcoord_cluster: LocalCluster, name: str
) -> None:
    options: dict[str, Any] = {"workers": 1, "processes": False}
    with start_dask(**options) as cluster, Client(cluster) as client:
        client.register_plugin(RaftcoordPlugin(raftcoord_cluster.address))
        Variable(name).set(submit_one(client, name))
        Queue(name).put(submit_one(client, name))
        Variable((name, "plain")).set([1])
    with start_dask(**options) as cluster, Client(cluster) as client:
        lost = [Variable(name).get(), Queue(name).get()]
        assert client.gather(lost, errors="skip") == []
        again = submit_one(client, name)
        assert all(is_cancelled(future) and future.key == again.key for future in lost)
        del lost
        assert again.result(timeout=60) == 2
        assert Variable((name, "plain")).get() == [1]
        Variable(name).set("new")
        assert Variable(name).get() == "new"


@IGNORE_UNKNOWN_KEY
def test_stored_future_is_cancelled_after_dask_worker_restart(
    raftcoord_cluster: LocalCluster, name: str
) -> None:
    with start_dask(workers=1, processes=True) as cluster, Client(cluster) as client:
        client.register_plugin(RaftcoordPlugin(raftcoord_cluster.address))
        future = submit_one(client, name)
        wait(future)
        Variable(name).set(future)
        client.restart()
        assert is_cancelled(Variable(name).get())


def read_in_a_task(variable: Variable, queue: Queue) -> list[Any]:
    return [variable.get().result(), queue.get(timeout=60).result()]


def test_dask_tasks_can_read_stored_futures(client: Client, name: str) -> None:
    (future,) = client.scatter([[1, 2, 3]], hash=False)
    variable, queue = Variable(name), Queue(name)
    variable.set(future)
    for _ in range(10):
        queue.put(future)
    tasks = [client.submit(read_in_a_task, variable, queue, pure=False) for _ in range(10)]
    assert client.gather(tasks) == [[[1, 2, 3]] * 2] * 10
    variable.delete()


def replace_in_a_task(name: str) -> None:
    with worker_client() as client:
        Variable(name).set(submit_one(client, name))


def test_dask_overwrite_from_stale_client_still_releases_future_result(client: Client, name: str) -> None:
    Variable(name).set("plain")
    client.submit(replace_in_a_task, name).result()
    assert known_to_scheduler(client, (name, 1))
    Variable(name).set("plain again")
    assert is_released(client, (name, 1))


def test_dask_futures_round_trip_with_async_client(
    dask_cluster: DaskCluster, raftcoord_cluster: LocalCluster, name: str
) -> None:
    raftcoord_cluster.heal()

    async def body(client: Client) -> None:
        future = client.submit(operator.add, 1, 1, key=(name, 1))
        variable, queue = Variable(name), await Queue(name)
        assert variable.client is client
        await variable.set(future)
        await queue.put(future)
        await queue.put(3)
        del future
        assert await (await variable.get()).result() == 2
        found, three = await queue.get(batch=2)
        assert (await found.result(), three) == (2, 3)
        variable.delete()
        with pytest.raises(TimeoutError):
            await variable.get(timeout="50ms")

    in_async_client(dask_cluster, body)


def test_dask_variable_rejects_future_unknown_to_scheduler(client: Client, name: str) -> None:
    from distributed import Future

    unknown = Future((name, "unknown"), client)
    with pytest.raises(TimeoutError, match="the Dask scheduler did not confirm it"):
        Variable(name).set(unknown, timeout="300ms")
    with pytest.raises(TimeoutError):
        Variable(name).get(timeout=0)
    assert not holders(client)


def test_dask_variable_rejects_future_nested_in_value(client: Client, name: str) -> None:
    with pytest.raises(TypeError):
        Variable(name).set([submit_one(client, name)])


WITHOUT_DASK = """
import sys
from raftcoord.dask import Queue, Variable
name, address = sys.argv[1:]
for get in (Variable(name, address=address).get, Queue(name, address=address).get):
    try:
        get(timeout=60)
    except RuntimeError as error:
        print(type(error).__name__)
print(Queue(name, address=address).qsize())
"""


def test_reading_future_without_dask_client_raises_and_keeps_item(
    client: Client, raftcoord_cluster: LocalCluster, name: str
) -> None:
    Variable(name).set(submit_one(client, name))
    Queue(name).put(submit_one(client, name))
    command = [sys.executable, "-c", WITHOUT_DASK, name, raftcoord_cluster.address]
    output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert output.split() == ["RuntimeError", "RuntimeError", "1"]
    assert Queue(name).get(timeout=60).result() == 2
    Variable(name).delete()


def test_value_resembling_dask_future_record_decodes_as_plain_value() -> None:
    record = names.Record("key", "holder")
    looks_alike = ("\0raftcoord.dask", "future", "key", "holder")
    assert names.decode(names.encode(record)) == record
    assert type(names.decode(names.encode(looks_alike))) is tuple
    assert names.decode(names.encode(looks_alike)) == looks_alike


def test_dask_queue_put_deduplicates_by_key(client: Client, name: str) -> None:
    queue = Queue(name)
    assert queue.put(1, key="task 1", once_for="1 day") is True
    assert queue.put(client.submit(int, "2"), key=("task", 2)) is True
    assert queue.put(client.submit(int, "3"), key=("task", 2)) is False
    assert queue.get() == 1
    assert queue.put(1, key="task 1", once_for="1 day") is False
    assert queue.get().result() == 2
    assert queue.put(2, key=("task", 2)) is True
    assert queue.get(batch=True) == [2]


@contextlib.contextmanager
def before_lookup(cluster, action):
    """Make the scheduler run `action` before it reports the state of tasks."""

    async def get_task_status(keys):
        await asyncio.to_thread(action)
        return cluster.scheduler.get_task_status(keys)

    original = cluster.scheduler.handlers["get_task_status"]
    set_handler(cluster.scheduler, "get_task_status", get_task_status)
    try:
        yield
    finally:
        set_handler(cluster.scheduler, "get_task_status", original)


@pytest.fixture(params=["sync", "async"])
def get(request, client):
    if request.param == "sync":
        return lambda handle, **options: handle.get(**options)
    return lambda handle, **options: client.sync(handle.get, **options)


@pytest.mark.parametrize("kind", [Queue, Variable])
def test_silent_scheduler_loses_no_future(client, dask_cluster, name, kind, get, monkeypatch):
    monkeypatch.setattr(futures, "LOOKUP_TIMEOUT_MIN_S", 0.01)
    handle, responds = kind(name), threading.Event()
    (handle.put if kind is Queue else handle.set)(client.scatter(name))
    with before_lookup(dask_cluster, lambda: responds.wait(60)):
        with pytest.raises(TimeoutError, match="is still stored"):
            get(handle, timeout=0)
        threading.Timer(0.1, responds.set).start()
        assert get(handle, timeout=60).result() == name
    Variable(name).delete()


def test_session_loss_during_lookup_delivers_future_once(client, dask_cluster, raftcoord_cluster, name, get):
    with raftcoord.Client(raftcoord_cluster.address) as store:
        queue, core = Queue(name), store.aio.core
        queue.put(client.scatter(name))
        session = core.session

        async def end_session():
            if core.session is session:
                with contextlib.suppress(raftcoord.SessionLost):
                    await store.aio.request(CloseSession(), None)
                core.on_session_lost(session, "the test ended it")

        with before_lookup(dask_cluster, lambda: bridge.call(end_session())):
            assert get(queue, timeout=60).result() == name
        assert queue.qsize() == 0


def test_batch_of_futures_needs_one_scheduler_request(client, dask_cluster, name, get):
    queue, lookups = Queue(name), []
    for future in client.scatter(list(range(20)), hash=False):
        queue.put(future)
    with before_lookup(dask_cluster, lambda: lookups.append(1)):
        assert client.gather(get(queue, batch=20)) == list(range(20))
    assert len(lookups) == 1
