"""Which lost holds end a Dask call. `tests/contract` has the main rule for every API."""

import asyncio
import contextlib

import distributed
import pytest

import raftcoord
from raftcoord import Admin, LockLost, SessionLost
from raftcoord.dask import Lock, MultiLock, Queue, Semaphore, queue
from tests.dask.dask_world import lose_session, start_dask
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def end_waiters_session(raftcoord_cluster):
    """Wait for a call that waits for an object with this text in its name, and end the call's session."""

    def end(name):
        def sessions():
            found = (each for each in rival.names() if name in str(each.name))
            return [waiter.session_id for each in found for waiter in each.waiters]

        assert eventually(sessions)
        Admin(raftcoord_cluster.address).end_session(sessions()[0])

    with raftcoord.Client(raftcoord_cluster.address, set_as_default=False) as rival:
        yield end


@pytest.fixture
def one_thread(client):
    """A client whose tasks all run on one thread."""
    with start_dask(1, 1, processes=False) as cluster, distributed.Client(cluster) as own:
        yield own


def dask_or_plain(kind, name):
    lock = Lock(name)
    lock.locked()
    return lock if kind == "dask" else raftcoord.Lock(name, lock._store[0])


@pytest.mark.parametrize("kind", ["dask", "plain"])
def test_only_a_hold_of_the_running_task_ends_its_wait(one_thread, end_waiters_session, name, kind):
    def take(leak=None):
        if leak:
            assert dask_or_plain(kind, leak).acquire()
        return Queue(name).get()

    def outcome(**options):
        task = one_thread.submit(take, pure=False, **options)
        end_waiters_session(name)
        if options:  # until the task ends, its lost lock also stops this thread, which shares its client
            task.exception(60)
        Queue(name).put("item")
        return task.exception(60) or task.result()

    assert one_thread.submit(lambda: bool(dask_or_plain(kind, f"{name}-earlier").acquire())).result()
    assert outcome() == "item"
    assert isinstance(outcome(leak=f"{name}-own"), LockLost)
    assert Queue(name).get(timeout=60) == "item"


def test_hold_of_an_earlier_run_of_the_same_task_does_not_end_the_retry(
    one_thread, end_waiters_session, name
):
    def fail_then_take():
        if Lock(f"{name}-once").acquire(blocking=False):
            raise RuntimeError("the first run fails")
        return Queue(name).get()

    task = one_thread.submit(fail_then_take, retries=1)
    end_waiters_session(name)
    Queue(name).put("item")
    assert task.result(60) == "item"


class Writer:
    def acquire(self, name):
        self.lock = Lock(name)
        self.lock.acquire()

    def take(self, name):
        try:
            return Queue(name).get()
        except LockLost:
            return "lost"


class Reader(Writer):
    pass


@pytest.mark.parametrize(("kind", "outcome"), [(Writer, "lost"), (Reader, "item")])
def test_only_actors_of_one_class_share_a_loss(one_thread, end_waiters_session, name, kind, outcome):
    futures = [one_thread.submit(each, actor=True, pure=False) for each in (Writer, kind)]
    holder, other = one_thread.gather(futures)
    holder.acquire(f"{name}-held").result(60)
    call = other.take(name)
    end_waiters_session(name)
    if outcome == "item":  # otherwise the lost lock also stops this thread, which shares its client
        Queue(name).put("item")
    assert call.result(60) == outcome


@pytest.mark.parametrize("make", [lambda name: MultiLock([name]), lambda name: Semaphore(1, name)])
@pytest.mark.parametrize("method", ["acquire", "__enter__"])
def test_lost_lease_or_multilock_ends_a_wait_for_another(client, end_waiters_session, name, make, method):
    def nest():
        with make(f"{name}-outer"):
            getattr(make(name), method)()

    with make(name):
        task = client.submit(nest)
        end_waiters_session(name)
    assert isinstance(task.exception(60), SessionLost)


@pytest.mark.parametrize("holds_lock", [True, False])
def test_batch_keeps_its_parts_and_stops_only_after_a_lost_lock(client, name, monkeypatch, holds_lock):
    def lose_after_first_part(part):
        monkeypatch.undo()
        items.put("second", asynchronous=False)  # which also confirms the first part
        lose_session(items._store[0])
        return True

    async def main():
        async with distributed.Client(client.scheduler.address, asynchronous=True):
            await items.put("first")
            monkeypatch.setattr(queue, "may_have_more", lose_after_first_part)
            with contextlib.suppress(LockLost):
                async with Lock(name) if holds_lock else contextlib.nullcontext():
                    batches.append(await items.get(batch=True))
            batches.append(await items.get(batch=True))

    items, batches = Queue(name), []
    asyncio.run(main())
    assert batches == ([["first"], ["second"]] if holds_lock else [["first", "second"], []])
