"""Lock, Semaphore and MultiLock: compatibility with Dask's API, and behavior when a worker dies."""

from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from distributed import Client

from raftcoord.dask import Event, Lock, MultiLock, Semaphore
from tests.dask.dask_world import kill_worker
from tests.support.interrupting import interrupted_at

pytestmark = pytest.mark.slow


def test_dask_lock_excludes_second_holder_until_released(client: Client, name: str) -> None:
    lock, other = Lock(name), Lock(name)
    assert lock.acquire() is True
    assert other.acquire(timeout="100ms") is False
    assert other.acquire(blocking=False) is False
    assert other.locked() is True
    assert lock.release() is True
    assert other.locked() is False
    with other:
        assert lock.locked()
    with pytest.raises(RuntimeError):
        lock.release()
    with pytest.raises(ValueError, match="timeout"):
        lock.acquire(blocking=False, timeout=1)


def test_dask_lock_can_be_released_from_another_thread(client: Client, name: str) -> None:
    lock = Lock(name)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(lock.acquire).result()
    assert lock.release()


@pytest.mark.parametrize(
    "make",
    [Lock, lambda name: MultiLock([name]), lambda name: Semaphore(1, name)],
    ids=["lock", "multi", "lease"],
)
def test_dask_release_interrupted_before_start_is_still_sent(client: Client, name: str, make: Any) -> None:
    handle = make(name)
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(handle.acquire).result()
    assert interrupted_at(0, handle.release, "CallLoop.enqueue")
    other = make(name)
    assert other.acquire(timeout=60)
    other.release()


def test_dask_lock_block_propagates_exception_and_releases(client: Client, name: str) -> None:
    with pytest.raises(KeyError), Lock(name):
        raise KeyError(name)
    assert not Lock(name).locked()


def test_dask_semaphore_grants_at_most_max_leases(client: Client, name: str) -> None:
    seats = Semaphore(2, name)
    assert seats.acquire()
    assert seats.acquire(timeout=60)
    assert seats.acquire(timeout="100ms") is False
    assert Semaphore(2, name).acquire(timeout=0) is False
    assert seats.get_value() == 2
    assert seats.release() is True
    with Semaphore(2, name) as other:
        assert other.get_value() == 2
    assert seats.release() is True
    with pytest.raises(RuntimeError):
        seats.release()


def test_dask_semaphore_rejects_conflicting_max_leases(client: Client, name: str) -> None:
    Semaphore(1, name).register()
    for use in (Semaphore(3, name).register, Semaphore(3, name).acquire):
        with pytest.raises(ValueError, match="leases"):
            use()
    assert Semaphore(1, name).get_value() == 0


def test_closed_dask_semaphore_rejects_acquire(client: Client, name: str) -> None:
    seats = Semaphore(1, name)
    assert seats.acquire()
    seats.close()
    with pytest.raises(RuntimeError):
        seats.acquire()
    assert Semaphore(5, name).acquire(timeout=60)


def test_dask_multilock_excludes_overlapping_lock_sets(client: Client, name: str) -> None:
    both, one, third = MultiLock([name, (name, 2)]), MultiLock([name]), MultiLock([(name, 3)])
    assert both.locked() is False
    assert both.acquire() is True
    assert both.locked() is True
    assert one.acquire(blocking=False) is False
    assert one.acquire(timeout="100ms") is False
    assert one.locked() is False
    assert third.acquire(timeout=60) is True
    assert both.release() is None
    with one:
        assert both.acquire(timeout="60s", num_locks=1)
    both.release()
    with pytest.raises(ValueError, match="not acquired"):
        both.release()
    with pytest.raises(ValueError, match="names"):
        MultiLock().acquire()


def test_dask_multilocks_in_opposite_order_do_not_deadlock(client: Client, name: str) -> None:
    def use(names: list[str]) -> bool:
        for _ in range(10):
            with MultiLock(names):
                pass
        return True

    first, second = f"{name}-1", f"{name}-2"
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(use, [[first, second], [second, first]], timeout=60)) == [True, True]


def count_with_seat(name: str, seats: Semaphore, inside: Semaphore) -> bool:
    with seats:
        return bool(inside.acquire(timeout=0) and inside.release())


def test_dask_semaphore_limit_holds_across_worker_tasks(client: Client, name: str) -> None:
    seats, inside = Semaphore(2, name), Semaphore(2, (name, "inside"))
    inside.register()
    tasks = [client.submit(count_with_seat, name, seats, inside, pure=False) for _ in range(16)]
    assert client.gather(tasks) == [True] * 16


def hold_forever(name: str) -> None:
    locks: list[Any] = [Lock(name), Semaphore(1, name), MultiLock([name, "other"])]
    for lock in locks:
        assert lock.acquire()
    Event((name, "held")).set()
    Event((name, "never")).wait()


def test_killed_dask_worker_releases_locks_of_its_tasks(client: Client, name: str) -> None:
    address = next(iter(client.scheduler_info()["workers"]))
    future = client.submit(hold_forever, name, workers=[address], allow_other_workers=False)
    assert Event((name, "held")).wait(timeout=60)
    assert Lock(name).acquire(timeout=0) is False
    kill_worker(client, address)
    future.cancel()
    for lock in (Lock(name), Semaphore(1, name), MultiLock([name])):
        assert lock.acquire(timeout=60)
        lock.release()


def wait_for_a_lock(name: str) -> None:
    Event((name, "waits")).set()
    Lock(name).acquire()
    Semaphore(1, name).acquire()


def test_killed_dask_worker_does_not_keep_lock_it_waited_for(client: Client, name: str) -> None:
    lock, seat = Lock(name), Semaphore(1, name)
    assert lock.acquire()
    assert seat.acquire()
    address = next(iter(client.scheduler_info()["workers"]))
    future = client.submit(wait_for_a_lock, name, workers=[address], allow_other_workers=False)
    assert Event((name, "waits")).wait(timeout=60)
    kill_worker(client, address)
    future.cancel()
    lock.release()
    seat.release()
    assert Lock(name).acquire(timeout=60)
    assert Semaphore(1, name).acquire(timeout=60)


def test_any_thread_releases_dask_semaphore_unless_it_is_fenced(client: Client, name: str) -> None:
    seats, fenced = Semaphore(2, name), Semaphore(2, name, fenced=True)
    with ThreadPoolExecutor(1) as pool:
        assert seats.acquire()
        with seats:
            assert pool.submit(seats.release).result()
            assert seats.get_value() == 1
        with pytest.raises(ValueError, match="too often"):
            pool.submit(seats.release).result()
        with fenced, pytest.raises(ValueError, match="not held"):
            pool.submit(fenced.release).result()
    assert seats.get_value() == 0
