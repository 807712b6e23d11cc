"""What new users try first, on real replicas, with both the synchronous and the asyncio API."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import raftcoord
from raftcoord import UNSET, aio
from raftcoord.local.local_cluster import LocalCluster
from tests.integration.both_apis import Api, both_apis, done, play


@both_apis
def test_variable_update_rejects_accidental_none_and_deletes_on_unset(
    cluster: LocalCluster, api: Api
) -> None:
    async def scenario(client: Any) -> None:
        names = api.Variable(("names", api.__name__), client)
        with pytest.raises(TypeError, match="returned None, so nothing was changed"):
            await done(names.update(lambda present: present.append("a"), default=[]))
        assert await done(names.get("50ms", default="nothing")) == "nothing"
        await done(names.set(None))
        assert await done(names.update(lambda present: present)) is None
        assert await done(names.update(lambda present: UNSET)) is UNSET
        assert not await done(names.delete())

    play(cluster, api, scenario)


HOLDERS: dict[str, Callable[[Api, Any], Any]] = {
    "Lock": lambda api, client: api.Lock("held", client),
    "RLock": lambda api, client: api.RLock("held", client),
    "MultiLock": lambda api, client: api.MultiLock(["held", "too"], client),
    "Semaphore": lambda api, client: api.Semaphore(1, "held", client),
}


@pytest.fixture
def other(cluster: LocalCluster) -> Iterator[raftcoord.Client]:
    with raftcoord.Client(cluster.address, set_as_default=False) as client:
        yield client


@pytest.mark.parametrize("kind", HOLDERS)
def test_sync_lock_hold_acquires_with_timeout_and_releases_on_exit(
    kind: str, client: raftcoord.Client, other: Any
) -> None:
    lock: raftcoord.Lock = HOLDERS[kind](raftcoord, client)
    rival = HOLDERS[kind](raftcoord, other)

    def is_free() -> bool:
        return bool(rival.acquire(timeout=0)) and rival.release() is not False

    with lock.hold(timeout="60s") as held:
        assert held is lock
        assert not is_free()
        with (
            pytest.raises(raftcoord.CallTimeout, match=r"was not acquired within 0\.05 s"),
            rival.hold(timeout="50ms"),
        ):
            pytest.fail("the block must not run")
    assert is_free()

    @lock.hold(timeout=60)
    def work(n: int, *, times: int) -> int:
        """Work."""
        assert not is_free()
        return n * times

    assert [work(2, times=3), work(3, times=3)] == [6, 9]
    assert (work.__name__, work.__doc__) == ("work", "Work.")
    assert is_free()

    with lock.hold(timeout=1):
        assert not is_free()
        with pytest.raises(raftcoord.CallTimeout), rival.hold(timeout="50ms"):
            pytest.fail("the block must not run")
    assert is_free()
    with pytest.raises(ZeroDivisionError), lock.hold():
        _ = 1 / 0
    assert is_free()


def test_asyncio_lock_hold_acquires_with_timeout_and_releases_on_exit(
    cluster: LocalCluster, other: raftcoord.Client
) -> None:
    rival = raftcoord.Lock("held", other)

    async def scenario(client: aio.Client) -> None:
        lock = aio.Lock("held", client)

        @lock.hold(timeout=60)
        async def work(n: int) -> int:
            assert not rival.acquire(timeout=0)
            return n

        assert list(await asyncio.gather(work(1), work(2))) == [1, 2]
        async with lock.hold(timeout=1):
            assert not rival.acquire(timeout=0)
        assert rival.acquire(timeout="60s")
        with pytest.raises(raftcoord.CallTimeout):
            async with lock.hold(timeout="50ms"):
                pytest.fail("the block must not run")
        rival.release()

    play(cluster, aio, scenario)


def test_rwlock_read_and_write_work_as_decorators(client: raftcoord.Client) -> None:
    table = raftcoord.RWLock("table", client)

    @table.read(timeout="60s")
    def reading() -> tuple[int, ...]:
        return table.status()

    @table.write()
    def writing() -> tuple[int, ...]:
        return table.status()

    assert (reading(), writing()) == ((0, 1, 0), (1, 0, 0))
    with table.read(timeout=1):
        assert table.status().readers == 1
    assert not table.locked()


def test_lock_decorator_rejects_generator_function(client: raftcoord.Client) -> None:
    with pytest.raises(TypeError, match="cannot decorate a generator; use `with` inside the generator"):

        @raftcoord.Lock("generator").hold()
        def rows() -> Iterator[int]:
            yield 1


def test_lock_decorator_rejects_sync_async_mismatch_and_bad_timeout(client: raftcoord.Client) -> None:
    async def work() -> None: ...

    with pytest.raises(TypeError, match=r"use its raftcoord\.aio equivalent"):
        raftcoord.Lock("x", client).hold()(work)
    asynchronous = aio.Lock("x", aio.Client(client.address, set_as_default=False))
    with pytest.raises(TypeError, match="async def"):
        asynchronous.hold()(lambda: None)  # type: ignore[arg-type,return-value]
    with pytest.raises(ValueError, match="soon"):
        asynchronous.hold("soon")


def test_lock_acquire_result_behaves_like_bool(client: raftcoord.Client) -> None:
    lock = raftcoord.Lock("like a bool", client)
    taken = lock.acquire()
    assert (taken, repr(taken), str(taken), f"{taken}") == (True, "True", "True", "True")
    assert (lock.acquire(timeout=0), repr(lock.acquire(blocking=False))) == (False, "False")
    lock.release()


def test_dead_letter_queue_stays_in_client_namespace(cluster: LocalCluster) -> None:
    with raftcoord.Client(cluster.address, namespace="letters", set_as_default=False) as client:
        jobs = raftcoord.Queue("jobs", client=client, deliveries_max=1, dead_letter="failed")
        jobs.put("job")
        with pytest.raises(ZeroDivisionError), jobs.claim():
            raise ZeroDivisionError
        assert raftcoord.Queue("failed", client=client).get(timeout=60) == "job"


@pytest.mark.parametrize("again", [1, 2])
def test_pytest_fixture_gives_each_test_own_namespace(raftcoord_client: raftcoord.Client, again: int) -> None:
    assert raftcoord.Variable("counter").add() == 1
