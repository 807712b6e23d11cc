"""Objects that could miss the redirection: they are redirected anyway, or the scheduler refuses them."""

import asyncio
import copy
import pathlib
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import dask.config
import pytest
from distributed import Client, Event, Lock, MultiLock, Nanny, Queue, Semaphore, Variable, get_worker
from distributed.diagnostics.plugin import InstallPlugin

from raftcoord.dask import RaftcoordPlugin, own_objects
from raftcoord.dask.handle import DaskHandle
from raftcoord.dask.scopes import kept_scopes
from tests.dask.dask_world import dask_client, start_dask
from tests.dask.differential_runs import CLIENT_CONFIG

pytestmark = pytest.mark.slow


@pytest.fixture
def plugin(raftcoord_cluster):
    return RaftcoordPlugin(raftcoord_cluster, redirect=True)


def test_objects_from_before_the_client_are_redirected_by_any_first_use(plugin):
    entered, passed, raced, jobs = (
        Lock("entered"),
        Lock("passed"),
        Semaphore(8, "raced"),
        Queue("x", maxsize=1),
    )
    inspected, odd, barrier = Event("x"), Variable(pathlib.Path("x")), threading.Barrier(8)
    with dask_client(plugin) as client, ThreadPoolExecutor(8) as pool:
        with entered, Lock("passed"):
            assert Lock("entered").locked()
            assert client.submit(lambda lock: lock.locked(), passed).result()
        assert not Lock("entered").locked()
        list(pool.map(lambda _: (barrier.wait(), raced.acquire()), range(8)))
        assert Semaphore(8, "raced").get_value() == 8
        assert all(raced.release() for _ in range(8))
        jobs.put(1)
        with pytest.raises(TimeoutError):
            Queue("x").put(2, timeout=0)
        assert inspected.client is client
        assert isinstance(inspected, DaskHandle)
        assert not client.warned
        with pytest.raises(RuntimeError, match="refused"):
            odd.set(1)


def test_copy_of_an_object_that_dask_has_bound_stays_dasks_own(plugin):
    with dask_client(workers=0) as client:
        bound = Variable()
        bound.set(1)
        client.register_plugin(plugin)
        assert bound.get(0) == copy.copy(bound).get(0) == 1


@pytest.mark.parametrize("is_finished", [False, True])
def test_object_that_was_sent_before_the_registration_stays_with_its_copy(plugin, is_finished):
    lock, result = Lock(), Variable()
    with dask_client() as client:
        task = client.submit(lambda: lock.acquire() and result.set(1))
        if is_finished:
            task.result()
            task.release()
        client.register_plugin(plugin)
        client.register_plugin(plugin)
        assert result.get(10) == 1
        assert lock.locked()


def test_early_lock_is_redirected_even_if_its_first_use_is_a_needless_release(plugin):
    lock = Lock("x")
    with dask_client(plugin):
        with pytest.raises(RuntimeError):
            lock.release()
        with lock:
            assert Lock("x").locked()


def test_early_object_that_is_only_sent_belongs_to_each_scheduler_in_turn(plugin):
    lock = Lock("x")
    for each in (plugin, plugin, None):
        with dask_client(each) as client, Lock("x"):
            assert client.submit(lambda: lock.locked()).result()


PRELOAD = """
from distributed import Variable
async def dask_setup(worker):
    await worker.client
    worker.is_redirected = type(Variable("x")) is not Variable
"""


def test_workers_own_preload_and_client_named_worker_are_redirected(plugin):
    with (
        dask.config.set(CLIENT_CONFIG),
        start_dask(0, preload=[PRELOAD]) as cluster,
        Client(cluster) as client,
    ):
        client.register_plugin(plugin)
        with Client(cluster.scheduler_address, name="worker-3") as named:
            assert named in kept_scopes
        cluster.scale(1)
        assert client.submit(lambda: get_worker().is_redirected).result(120)


def own(kind, *arguments):
    """Create one of Dask's own objects, as a process without the redirection would."""
    return type("Own", (kind,), {})(*arguments)


def test_strict_scheduler_refuses_own_objects_and_changes_of_scope(plugin, raftcoord_cluster, monkeypatch):
    with dask.config.set({"raftcoord.strict": True}), dask_client() as client:
        with Lock("held"), pytest.raises(RuntimeError, match="while Dask's own Lock or Semaphore 'held'"):
            client.register_plugin(plugin)
        client.register_plugin(plugin)
        client.register_plugin(plugin)
        for change in (
            lambda: client.register_plugin(RaftcoordPlugin(raftcoord_cluster)),
            lambda: client.register_plugin(RaftcoordPlugin(raftcoord_cluster, namespace="x", redirect=True)),
            lambda: client.unregister_worker_plugin("raftcoord"),
        ):
            with pytest.raises(RuntimeError, match="forbids a change"):
                change()
        variable, queue, event = own(Variable, "x"), own(Queue, "x"), own(Event, "x")
        for call in (
            *(own(Lock, socket.gethostname()).acquire, own(Lock, "x").locked, own(Semaphore, 2).acquire),
            *(own(MultiLock, ["x"]).acquire, lambda: variable.set(1), variable.get),
            *(lambda: queue.put(1), queue.get, queue.qsize, event.set, event.clear, event.wait, event.is_set),
        ):
            with pytest.raises(RuntimeError, match=r"refused.*distributed\.client\.preload"):
                call()
        variable.delete(), queue.close()
        Variable("x").set(client.submit(abs, -1))
        assert Variable("x").get().result() == 1

        client.register_plugin(InstallPlugin(lambda: None, restart_workers=False))
        monkeypatch.setattr(own_objects, "HOST_TIMEOUT_S", 0.1)
        with pytest.raises(RuntimeError, match="refused"):
            own(Lock, "x").acquire()


@pytest.mark.parametrize("is_strict", [False, True])
def test_scheduler_admits_installers_of_a_starting_nanny_and_worker(plugin, caplog, is_strict):
    async def start_nanny(address):
        async with Nanny(address, nthreads=1, dashboard_address="127.0.0.1:0"):
            pass

    with dask.config.set({"raftcoord.strict": is_strict}), dask_client(plugin, workers=0) as client:
        client.register_plugin(InstallPlugin(lambda: None, restart_workers=True))
        client.register_plugin(InstallPlugin(lambda: None, restart_workers=False))
        asyncio.run(asyncio.wait_for(start_nanny(client.scheduler.address), 120))
    assert "is refused" not in caplog.text
