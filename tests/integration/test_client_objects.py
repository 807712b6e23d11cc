"""Objects on a real replica: large batches and concurrent threads.

Transcripts and the simulation test the objects' guarantees.
"""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

import raftcoord
from raftcoord.local.local_cluster import LocalCluster


@pytest.fixture
def client(cluster: LocalCluster) -> Iterator[raftcoord.Client]:
    with raftcoord.Client(cluster.address, name="main") as client:
        yield client


def test_queue_batch_get_drains_many_and_large_items(client: raftcoord.Client) -> None:
    queue = raftcoord.Queue("many")
    for start in range(0, 25_000, 5_000):
        queue.put_many(range(start, start + 5_000))
    assert queue.get(batch=True) == list(range(25_000))
    for number in range(12):
        queue.put(bytes([number]) * 1_000_000)
    items = queue.get(batch=True)
    assert [(item[0], len(item)) for item in items] == [(number, 1_000_000) for number in range(12)]
    assert queue.qsize() == 0


def test_queue_items_pages_through_without_consuming(client: raftcoord.Client) -> None:
    queue = raftcoord.Queue[int]("listed", type=int)
    for start in range(0, 25_000, 5_000):
        queue.put_many(range(start, start + 5_000))
    items = queue.items()
    assert [next(items).value for _ in range(1500)] == list(range(1500))
    assert queue.get(batch=1000) == list(range(1000))
    assert [item.value for item in items] == list(range(1500, 25_000))
    assert queue.qsize() == 24_000


def test_lock_excludes_threads_of_same_client(client: raftcoord.Client) -> None:
    inside: list[int] = []
    most = []

    def work(number: int) -> None:
        for _ in range(10):
            with raftcoord.Lock("threads"):
                inside.append(number)
                most.append(len(inside))
                inside.remove(number)

    with ThreadPoolExecutor(5) as threads:
        list(threads.map(work, range(5)))
    assert most == [1] * 50


def test_rlock_is_reentrant_only_for_owning_thread(client: raftcoord.Client) -> None:
    lock = raftcoord.RLock("deep")

    def other() -> tuple[bool, str]:
        granted = lock.acquire(blocking=False)
        try:
            lock.release()
        except raftcoord.NotHolder:
            return granted, "refused"
        return granted, "released"

    with lock:
        with lock:
            fence = lock.fence
            with ThreadPoolExecutor(1) as threads:
                assert threads.submit(other).result() == (False, "refused")
        assert lock.fence == fence
        assert not raftcoord.Lock("deep").acquire(blocking=False), "Lock and RLock must share a name"
    with ThreadPoolExecutor(1) as threads:
        assert threads.submit(other).result() == (True, "released")
    assert not lock.locked()


def test_concurrent_variable_updates_from_threads_lose_nothing(client: raftcoord.Client) -> None:
    variable = raftcoord.Variable("log")
    threads_seen = set()

    def append(number: int) -> None:
        def add(items: list[int]) -> list[int]:
            threads_seen.add(threading.get_ident())
            return [*items, number]

        new = variable.update(add, default=[])
        assert new[-1] == number

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(append, range(40)))
    assert sorted(variable.get()) == list(range(40))
    assert len(threads_seen) <= 4
    variable.delete()
    with pytest.raises(raftcoord.CallTimeout):
        variable.update(lambda items: items, "100ms")
