"""Redirected waits and leases end with their Dask client."""

import asyncio
import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import dask.config
import distributed
import pytest
from distributed import Client, Event, Lock, MultiLock, Queue, Semaphore, Variable
from distributed.comm import CommClosedError

import raftcoord
from raftcoord import dask as ours
from raftcoord.dask import RaftcoordPlugin, client_end
from tests.dask.dask_world import dask_client

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:(Pub|Sub) .*deprecated")]

LEASE = "distributed.scheduler.locks.lease-timeout"
POLL_S = 0.05


@pytest.fixture
def first(raftcoord_cluster, name, monkeypatch):
    """The client of a redirecting cluster, which stays open."""
    monkeypatch.setattr(client_end, "POLL_S", POLL_S)
    monkeypatch.setattr(client_end, "GRACE_S", POLL_S)
    with dask_client(RaftcoordPlugin(raftcoord_cluster, namespace=name, redirect=True), workers=0) as client:
        yield client


def second_client(first, **options):
    return Client(first.scheduler.address, **options)


def test_every_wait_raises_when_its_client_closes(first):
    def poll(wait):
        while True:
            with contextlib.suppress(TimeoutError):
                wait(timeout=POLL_S / 5)

    with ThreadPoolExecutor(12) as pool, Lock("x"), MultiLock(["x"]), Semaphore(1, "x"):
        with second_client(first) as client:
            full = Queue("full", maxsize=1)
            full.put(0)
            calls = [
                *(Variable("x").get, Queue("x").get, Event("x").wait, distributed.Sub("x").get),
                *(Lock("x").__enter__, MultiLock(["x"]).acquire, Semaphore(1, "x").acquire),
            ]
            waits = [pool.submit(call) for call in calls]
            waits += [pool.submit(full.put, value) for value in (1, client.submit(abs, 1))]
            waits += [pool.submit(poll, wait) for wait in (Event("x").wait, Queue("x").get)]
            imported = pool.submit(ours.Variable("later").get, 20)
            time.sleep(10 * POLL_S)
            assert not any(wait.done() for wait in waits)
            first.close()  # or new waits would follow this client
        assert [type(wait.exception(60)) for wait in waits] == [CommClosedError] * len(waits)
        assert full.get(timeout=0) == 0
        ours.Variable("later").set(False)
        assert imported.result(60) is False


def test_asynchronous_waits_raise_and_take_nothing(first):
    async def run():
        async with second_client(first, asynchronous=True):
            calls = (await Queue("x")).get(), Variable("x").get(), Lock("x").acquire()
            waits = asyncio.gather(*calls, return_exceptions=True)
            await asyncio.sleep(POLL_S)
        return {type(each) for each in await asyncio.wait_for(waits, 60)}

    with Lock("x"):
        assert asyncio.run(run()) == {CommClosedError}
    Queue("x").put(1)
    assert (Queue("x").get(0), Lock("x").locked()) == (1, False)


def test_lease_ends_one_timeout_after_close_and_its_release_frees_no_newer_grant(first, caplog):
    with ThreadPoolExecutor(1) as thread:
        with dask.config.set({LEASE: "1s"}), second_client(first):
            lock, semaphore, multi, fenced = (
                Lock("x"),
                Semaphore(1, "x"),
                MultiLock(["x"]),
                Lock("f", fenced=True),
            )
            assert all(thread.submit(each.acquire).result() for each in (lock, semaphore, multi))
            fenced.acquire()
            closed_at = time.monotonic()
        assert lock.acquire(timeout=60)
        assert time.monotonic() - closed_at > 1
        assert semaphore.acquire(timeout=60)
        for each in (lock, semaphore):
            assert isinstance(thread.submit(each.release).exception(), raftcoord.LockLost)
            assert each.get_value() == 1
            each.release()
        assert not MultiLock(["x"]).acquire(timeout=0.2)
        multi.release(), fenced.release()
    assert caplog.text.count("dask_lease_expired") == 2


def test_lost_scheduler_ends_waits_only_after_reconnecting_and_keeps_locks(first):
    with (
        dask.config.set({LEASE: "100ms"}),
        second_client(first, timeout=2) as client,
        ThreadPoolExecutor(1) as pool,
        Lock("x") as lock,
    ):
        waiting = pool.submit(Event("x").wait, 60)
        first.close()
        first.cluster.close()
        assert isinstance(waiting.exception(), CommClosedError)
        assert client.status == "closed"
        time.sleep(10 * POLL_S)
        assert lock.locked()
