"""Several jobs on one scheduler, and one job's handles on several schedulers in turn."""

import copy
from concurrent.futures import ThreadPoolExecutor

import dask.config
import distributed
import pytest
from distributed import Client, Lock, MultiLock, Queue, Semaphore

from raftcoord import dask as ours
from raftcoord.dask import RaftcoordPlugin
from tests.dask.dask_world import dask_client
from tests.dask.differential_runs import CLIENT_CONFIG
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:(Pub|Sub) .*deprecated")]

REFUSAL = "another client uses.*same options"


@pytest.fixture
def plugin(raftcoord_cluster):
    return RaftcoordPlugin(raftcoord_cluster, redirect=True)


def namespace_of_tasks(client):
    return client.submit(lambda: ours.Lock()._namespace, pure=False).result()


def close(client, observer):
    client.close()
    assert eventually(lambda: client.id not in observer.cluster.scheduler.client_comms)


@pytest.mark.parametrize("options", [{}, {"namespace": "first"}, {"namespace": "first", "redirect": True}])
def test_second_job_cannot_move_the_tasks_of_the_first(raftcoord_cluster, name, options):
    same, other = (RaftcoordPlugin(raftcoord_cluster, **each) for each in (options, {"namespace": name}))
    with dask_client() as idle, Client(idle.cluster) as first, Client(idle.cluster) as second:
        first.register_plugin(same)
        for refused in (other, RaftcoordPlugin(raftcoord_cluster)) if options else (other, other):
            with pytest.raises(RuntimeError, match=REFUSAL):
                second.register_plugin(refused)
        second.register_plugin(same)
        assert namespace_of_tasks(first) == options.get("namespace")
        close(first, idle)
        second.register_plugin(other)
        assert namespace_of_tasks(second) == name


def test_one_of_two_jobs_that_start_together_is_refused(raftcoord_cluster):
    def register(client):
        client.register_plugin(RaftcoordPlugin(raftcoord_cluster, namespace=client.id))

    with dask_client() as first, Client(first.cluster) as second, ThreadPoolExecutor(2) as pool:
        attempts = {client.id: pool.submit(register, client) for client in (first, second)}
        winners = [each for each, attempt in attempts.items() if attempt.exception() is None]
        assert winners == [namespace_of_tasks(first)]


def test_client_that_follows_the_redirection_keeps_it_until_it_closes(plugin, raftcoord_cluster):
    with dask_client(plugin, workers=0) as first:
        with dask.config.set(CLIENT_CONFIG), Client(first.cluster) as follower:
            for client in (first, follower, first):
                with pytest.raises(RuntimeError, match=REFUSAL):
                    client.unregister_worker_plugin("raftcoord")
            close(follower, first)
        first.unregister_worker_plugin("raftcoord")
        with Client(first.cluster) as second:  # the first client no longer counts
            second.register_plugin(plugin)
            second.register_plugin(RaftcoordPlugin(raftcoord_cluster))


def test_old_locks_exclude_their_namesakes_under_each_new_scheduler(plugin):
    def create():
        return Lock("a"), Semaphore(1, "a"), MultiLock(["a"]), ours.Lock("b")

    with dask_client(plugin, workers=0):
        old = create()
        for lock in old:
            lock.acquire()
    for is_first in (True, False):
        with dask_client(plugin) as client:
            for lock, namesake in zip(old, create(), strict=True):
                with namesake:
                    assert not client.submit(lambda each: each.acquire(timeout=0), lock).result()
                    if is_first and not isinstance(lock, ours.Semaphore):  # which the shutdown may delete
                        lock.release()
                    assert not lock.acquire(timeout=0)


def test_old_queue_and_topic_handles_follow_the_new_scheduler(plugin):
    with dask_client(plugin, workers=0):
        used, closed, pub, sub = Queue("a"), Queue("b"), distributed.Pub("a"), distributed.Sub("a")
        pub.put("old")
        assert sub.get(60) == "old"
    with dask_client(plugin, workers=0):
        new = Queue("a"), Queue("b")
        used.put(1), new[1].put(2)
        new[0].close(), closed.close()
        assert (used.get(0), new[1].get(0)) == (1, 2)
        pub.put("new"), pub.flush()
        assert (copy.copy(sub).get(0), sub.get(0)) == ("new", "new")


def test_old_handle_keeps_an_explicit_namespace(plugin, raftcoord_cluster, name):
    with dask_client(RaftcoordPlugin(raftcoord_cluster, namespace=name, redirect=True), workers=0):
        variable = distributed.Variable("x")
        variable.set(1)
    with dask_client(plugin, workers=0):
        assert variable.get(0) == 1
