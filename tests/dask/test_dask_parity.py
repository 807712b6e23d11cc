"""What sequential programs cannot show about the redirection: races, TTLs, settings and lost values."""

import asyncio
import contextlib
import gc
import threading
from concurrent.futures import ThreadPoolExecutor

import dask.config
import distributed
import numpy as np
import pytest
from distributed import Client, Lock, MultiLock, Queue, Variable, get_client, get_worker, worker_client

import raftcoord
from raftcoord import dask as ours
from raftcoord.dask import RaftcoordPlugin, settings
from raftcoord.dask.futures import HOLDER_PREFIX
from raftcoord.dask.own_objects import warn_client
from raftcoord.dask.queue import StoredQueue
from raftcoord.dask.variable import StoredVariable
from tests.dask.dask_world import dask_client, in_async_client, set_handler, start_dask
from tests.support.full_store import STORE_BYTES_MAX, full_store
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

LEASE = "distributed.scheduler.locks.lease-timeout"


@pytest.fixture(autouse=True)
def _warn_again():
    settings.warn_once.cache_clear()


@pytest.fixture
def redirect(raftcoord_cluster, name):
    """Return a function that starts a new redirecting cluster in this process."""
    return lambda workers=0, **options: dask_client(
        RaftcoordPlugin(raftcoord_cluster, namespace=name, redirect=True, **options), workers
    )


def holders(client):
    variables = client.cluster.scheduler.extensions["variables"].variables
    return [name for name in list(variables) if name.startswith(HOLDER_PREFIX)]


def test_tasks_get_worker_scope_while_its_client_connects(raftcoord_cluster, name):
    def attempt():
        """Create objects while another thread connects the worker's client, as a second task would."""
        connecting, created = threading.Event(), threading.Event()
        connect = Client._ensure_connected

        async def connect_late(client, timeout=None):
            connecting.set()
            await asyncio.to_thread(created.wait, 60)
            await connect(client, timeout)

        Client._ensure_connected = connect_late
        with ThreadPoolExecutor(1) as pool:
            pool.submit(get_worker()._get_client)
            assert connecting.wait(60)
            lock, variable = MultiLock(["a"], client=get_client()), ours.Variable("v", get_client())
            created.set()
        return lock.acquire(blocking=False), variable.get(0)

    def contend(_):
        with worker_client() as own:
            return MultiLock(["a"], client=own).acquire(blocking=False)

    with start_dask(workers=2, processes=True) as cluster, Client(cluster) as client:
        client.register_plugin(RaftcoordPlugin(raftcoord_cluster, namespace=name, redirect=True))
        first, second = client.nthreads()
        Variable("v").set(1)
        with MultiLock(["a"]):
            assert client.submit(attempt, workers=[first]).result() == (False, 1)
            assert client.gather(client.map(contend, range(8), workers=[second])) == [False] * 8


def test_warning_does_not_disturb_connecting_client(redirect):
    with redirect() as client:
        scheduler = client.cluster.scheduler
        handle_stream = scheduler.handle_stream

        def warn_before_first_batch(comm, extra):
            warn_client(scheduler, extra["client"], "own Variable 'own'")
            return handle_stream(comm=comm, extra=extra)

        scheduler.handle_stream = warn_before_first_batch
        with pytest.warns(UserWarning, match="own Variable 'own'") as warned, Client(scheduler.address):
            assert eventually(lambda: any("own Variable" in str(each.message) for each in warned))


def session_ttl_s():
    with Lock() as lock:
        return lock._object.client.core.session.ttl_s


@pytest.mark.parametrize(
    ("config", "expected_s"),
    [
        ({}, 30),
        ({LEASE: "2m"}, 120),
        ({LEASE: "1s"}, 10),
        ({LEASE: "inf"}, 3600),
        ({LEASE: "inf", "raftcoord.session-ttl": "10s"}, 10),
    ],
)
def test_default_ttl_is_dasks_lease_timeout(redirect, config, expected_s, caplog):
    with dask.config.set(config), redirect():
        assert session_ttl_s() == expected_s
        gc.collect()
    assert caplog.text.count("dask_lease_timeout_lowered") == (expected_s == 3600)


def test_worker_process_gets_lease_timeout_of_plugin_creator(client, redirected, raftcoord_cluster, name):
    for session_ttl, expected_s in ((None, 20), (10, 10)):
        with dask.config.set({LEASE: "20s"}):
            client.register_plugin(
                RaftcoordPlugin(raftcoord_cluster, session_ttl, namespace=name, redirect=True)
            )
        assert client.submit(session_ttl_s, pure=False).result() == expected_s


def test_changed_default_ttl_closes_only_unused_clients():
    with raftcoord.LocalCluster(1) as store, dask_client(RaftcoordPlugin(store), workers=0) as client:
        with ThreadPoolExecutor(1) as pool:
            assert pool.submit(lambda: ours.Lock("dropped handle").acquire()).result()
        before = ours.Lock()._object.client
        client.register_plugin(RaftcoordPlugin(store, namespace="x", redirect=True))
        during = Lock()._object.client
        kept = ours.Variable("x")
        kept.set(1)
        client.register_plugin(RaftcoordPlugin(store))
        assert not before.closed
        assert not during.closed
        del kept
        gc.collect()
        client.register_plugin(RaftcoordPlugin(store, namespace="x", redirect=True))
        assert during.closed
        raftcoord.sync.client.call(before.close())


def test_cluster_with_lower_maximum_ttl_warns(caplog):
    with (
        raftcoord.LocalCluster(1, limits={"session_ttl_ms_max": 20_000}) as store,
        dask_client(RaftcoordPlugin(store, namespace="x", redirect=True)),
    ):
        assert "limits the session TTL to 20 s" in caplog.text


def test_unverifiable_configured_address_applies_with_warning(
    raftcoord_cluster, refused_address, name, caplog
):
    with (
        dask.config.set({"raftcoord.addresses": raftcoord_cluster.address}),
        dask_client(RaftcoordPlugin(refused_address, namespace=name, redirect=True), workers=0),
    ):
        ours.Variable("v").set(1)
        assert Variable("v").get(0) == 1
        assert Variable("v").__reduce__()[1][2] == (refused_address,), "workers need the plugin's address"
    assert "dask_addresses_unverified" in caplog.text


@pytest.mark.parametrize("is_same", [True, False])
def test_configured_address_applies_only_if_it_leads_to_workers_cluster(
    client, redirected, raftcoord_cluster, name, is_same, caplog, monkeypatch
):
    monkeypatch.setattr("raftcoord.dask.scheduler_plugin.CONNECT_TIMEOUT_S", 60)
    with contextlib.ExitStack() as stack:
        store = raftcoord_cluster if is_same else stack.enter_context(raftcoord.LocalCluster(1))
        own = store.addresses[0]
        stack.enter_context(dask.config.set({"raftcoord.addresses": own}))
        for is_verified in (False, is_same):
            with Lock("x") as lock:
                assert not client.submit(lambda: Lock("x").acquire(blocking=False), pure=False).result()
                assert (lock._object.client.replicas.seeds == (own,)) is is_verified
            client.register_plugin(RaftcoordPlugin(raftcoord_cluster, namespace=name, redirect=True))
    assert ("dask_addresses_ignored" in caplog.text) is not is_same
    assert "dask_addresses_unverified" not in caplog.text


def test_lock_can_be_released_in_callback(client, redirected):
    lock = Lock("device")
    for _ in range(3):
        assert lock.acquire()
        future = client.submit(int, pure=False)
        future.add_done_callback(lambda _: lock.release())
    assert eventually(lambda: not lock.locked())


def test_concurrent_producers_that_close_their_handles_lose_nothing(client, redirected):
    def produce(number):
        with contextlib.closing(Queue("results")) as queue:
            queue.put(np.array(number) if number % 2 else number)

    with contextlib.closing(Queue("results")) as results:
        client.gather(client.map(produce, range(16)))
        results.put(16)
        assert sorted(map(int, results.get(batch=16))) == [*range(16)]
    assert Queue("results").qsize() == 0


def test_handle_that_opens_during_removal_keeps_its_items(redirect, monkeypatch):
    remove, removing, resume = StoredQueue.remove, threading.Event(), threading.Event()

    async def remove_late(queue):
        removing.set()
        await asyncio.to_thread(resume.wait, 60)
        return await remove(queue)

    with redirect(), ThreadPoolExecutor(2) as pool:
        monkeypatch.setattr(StoredQueue, "remove", remove_late)
        first = Queue("x")
        first.put("old")
        closing = pool.submit(first.close)
        assert removing.wait(60)
        producing = pool.submit(lambda: Queue("x").put("new"))
        client = raftcoord.Client(first._object.client.address, set_as_default=False)
        with contextlib.closing(client):
            lock = raftcoord.RWLock(first._share.count._lock.name, client)
            assert eventually(lambda: producing.done() or lock.status().waiting)
        resume.set()
        closing.result(), producing.result()
        assert Queue("x").get(batch=True) == ["new"]


def test_handle_count_survives_scheduler(redirect):
    with redirect():
        consumer = Queue("x")
    with redirect(), contextlib.closing(Queue("x")) as producer:
        producer.put(1)
    assert consumer.qsize() == 1


def test_close_keeps_items_of_uncounted_handles(redirect):
    with redirect():
        uncounted = ours.Queue("x")
        uncounted.put(1)
        Queue("x").close()
        assert uncounted.qsize() == 1

        closed = Queue("y")
        closed.close()
        ours.Queue("y").put(1)
        closed.close()
        assert ours.Queue("y").qsize() == 1


def test_close_in_full_store_keeps_items_for_consumers(caplog):
    with (
        raftcoord.LocalCluster(1, limits={"store_bytes_max": STORE_BYTES_MAX}) as store,
        dask_client(RaftcoordPlugin(store, namespace="x", redirect=True), workers=0),
        raftcoord.Client(store.address, set_as_default=False) as filler,
    ):
        counted = Queue("x")
        counted.put(1)
        with full_store(filler, is_overfull=True):
            consumer, other = Queue("x"), Queue("x")
            other.close(), counted.close()
            assert consumer.get(0) == 1
    assert "dask_queue_kept" in caplog.text


def test_handle_with_read_only_token_keeps_items(caplog):
    with raftcoord.LocalCluster(1, host="127.0.0.1") as store:
        token = raftcoord.Admin(store.address, secret=store.secret).add_token("reader", read=["x/"])
        with raftcoord.Client(store.address, token=store.token, namespace="x", set_as_default=False) as own:
            raftcoord.Queue("x", client=own).put(1)
        with dask_client(RaftcoordPlugin(store, namespace="x", redirect=True, token=token), workers=0):
            queue = Queue("x")
            queue.close()
            assert queue.qsize() == 1
    assert "dask_queue_handle_not_registered" in caplog.text


def test_one_task_can_close_and_open_handles_concurrently(dask_cluster, redirected):
    async def use(client):
        handles = [await Queue("x") for _ in range(3)]
        await handles[0].put(1)
        await asyncio.gather(*(handle.close() for handle in handles))
        last = await Queue("x")
        assert await last.qsize() == 0
        closing, new = last.close(), Queue("x")
        await new.put(2)
        await closing
        assert await new.get(0) == 2

    in_async_client(dask_cluster, use)


def test_cancelled_write_that_took_effect_keeps_its_value(dask_cluster, redirected, monkeypatch):
    swap, stored = StoredVariable.swap, threading.Event()

    async def swap_without_response(*arguments):
        await swap(*arguments)
        stored.set()
        await asyncio.Event().wait()

    async def use(client):
        setting = asyncio.ensure_future(Variable("x").set(1j))
        assert await asyncio.to_thread(stored.wait, 60)
        setting.cancel()
        await asyncio.wait([setting])
        await client.submit(int, pure=False)  # follows any unpin on the client's stream
        assert await Variable("x").get() == 1j

    monkeypatch.setattr(StoredVariable, "swap", swap_without_response)
    in_async_client(dask_cluster, use)


def test_asynchronous_client_counts_handles_and_passes_any_value(dask_cluster, redirected):
    async def use(client):
        first, second = await Queue("x", maxsize=1), Queue("x")
        await second.put(np.arange(3))
        with pytest.raises(TimeoutError):
            await second.put(1, timeout=0)
        await second.close()
        await Variable("x").set(await first.get())
        assert (await Variable("x").get()).tolist() == [0, 1, 2]
        await first.put(1)
        await first.close()
        assert await Queue("x").qsize() == 0

    in_async_client(dask_cluster, use)


def test_values_on_scheduler_warn_once_and_are_freed(redirect, caplog):
    with redirect() as client:
        variable, queue = Variable("x"), Queue("x")
        for write in (variable.set, variable.set, queue.put, queue.put):
            write(np.arange(2))
        assert eventually(lambda: len(holders(client)) == 3)
        variable.set(1), queue.get(), queue.close()
        assert eventually(lambda: not holders(client))
        assert caplog.text.count("dask_value_on_scheduler") == 1
        assert not client.warned
        with pytest.raises(TypeError):
            ours.Variable("x").set(np.arange(2))


def test_reader_of_value_on_scheduler_survives_concurrent_writes(redirect):
    with redirect() as client, ThreadPoolExecutor(1) as pool:
        variable = Variable("x")
        variable.set(np.array(0))
        get = client.cluster.scheduler.handlers["variable_get"]

        async def get_after_write(name, timeout):
            set_handler(client.cluster.scheduler, "variable_get", get)
            await asyncio.wrap_future(pool.submit(variable.set, np.array(1)))
            assert await asyncio.to_thread(eventually, lambda: name not in holders(client))
            return await get(name=name, timeout=timeout)

        set_handler(client.cluster.scheduler, "variable_get", get_after_write)
        assert variable.get() == 1


def test_values_lost_with_scheduler_raise_and_do_not_block_queue(redirect, caplog):
    with redirect():
        Variable("x").set(1j)
        for value in (1j, 1, 2j, 2):
            Queue("x").put(value)
    with redirect():
        for kind in (Variable, Queue):
            with pytest.raises(RuntimeError, match="lost with the Dask scheduler"):
                kind("x").get()
        assert Queue("x").get(batch=True) == [1, 2]
    assert "dask_values_lost count=1" in caplog.text


@pytest.mark.parametrize(
    ("typed", "expected"), [("11_2", "11_2"), ("0x10", "0x10"), ("17", "17"), ("1.10", "1.10"), ("'7'", "7")]
)
def test_namespace_variable_is_used_as_typed(typed, expected, monkeypatch, caplog):
    monkeypatch.setenv("DASK_RAFTCOORD__NAMESPACE", typed)
    with dask.config.set({"raftcoord.namespace": dask.config.collect_env()["raftcoord"]["namespace"]}):
        assert [ours.Lock()._namespace for _ in range(2)] == [expected] * 2
    assert not caplog.messages


def test_number_in_yaml_warns(refused_address, monkeypatch, caplog):
    monkeypatch.setenv("DASK_RAFTCOORD__NAMESPACE", "1")  # overridden below
    with dask.config.set({"raftcoord": {"namespace": 112, "session_ttl": "5s"}}):
        assert RaftcoordPlugin(refused_address).namespace == "112"
    (number,) = caplog.messages
    assert "dask_namespace_is_number" in number
    with dask.config.set({"raftcoord.namespace": 1.10}), pytest.raises(TypeError, match="put it in quotes"):
        RaftcoordPlugin(refused_address)


@pytest.mark.parametrize("is_redirected", [False, True])
def test_futures_and_arrays_leave_nothing_on_scheduler(raftcoord_cluster, is_redirected):
    def state():
        return len(scheduler.get_events()), len(scheduler.clients), len(scheduler.tasks), len(holders(client))

    module = distributed if is_redirected else ours
    with dask_client(RaftcoordPlugin(raftcoord_cluster, redirect=is_redirected)) as client:
        scheduler, queue, variable = client.cluster.scheduler, module.Queue(), module.Variable()
        client.submit(int).result()
        assert eventually(lambda: not scheduler.tasks)
        before = state()
        for number in range(10):
            value = np.arange(2) if is_redirected and number % 2 else client.submit(abs, number)
            queue.put(value), queue.get(), variable.set(value), variable.get()
        variable.delete()
        del value
        assert eventually(lambda: state() == before), (state(), before)


def test_cyclic_value_fails_immediately(redirect):
    root = {"children": []}
    root["children"] += [{"parent": root}, {"parent": root}]
    with redirect():
        with pytest.raises(ValueError, match="contains itself"):
            ours.Variable("x").set(root)
        with pytest.raises((RecursionError, TypeError, ValueError)):
            Variable("x").set(root)
