"""Background state that outlives a call: behavior after a fork, in a new event loop, and after `close`."""

import asyncio
import gc
import os
import signal
import traceback
import uuid
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import raftcoord
from raftcoord import CallTimeout, ClientClosed, ClientState, aio
from raftcoord.local.local_cluster import LocalCluster
from raftcoord.objects.client.watch import Watch
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


class Thing(NamedTuple):
    """A factory for a long-lived object, and a function that uses the object repeatedly."""

    make: Callable[[aio.Client], Any]
    use: Callable[[Any, int], Awaitable[object]]


async def _hold(lock: Any, number: int) -> None:
    assert await lock.acquire(timeout=5)
    assert lock.fence
    await lock.release()


async def _lead(election: aio.Election, number: int) -> None:
    async with election.hold(timeout=5):
        assert await election.leader() == "me"


async def _read(sub: aio.Sub[int], number: int) -> None:
    await aio.Pub(sub.name, client=sub.client).put(number)
    while await sub.get(timeout=5) != number:
        pass
    with pytest.raises(CallTimeout):  # leaves a pending request for the next use
        await sub.get(timeout=0.05)


class _Watched:
    def __init__(self, client: aio.Client) -> None:
        self.watch, self.variable = Watch(client, "background/"), aio.Variable[int]("background/x", client)


async def _watch(watched: _Watched, number: int) -> None:
    await watched.variable.set(number)
    while all(change.value != number for change in await watched.watch.next_changes(5)):
        pass
    several = [watched.watch.next_changes(0.05) for _ in range(2)]
    assert {type(error) for error in await asyncio.gather(*several, return_exceptions=True)} == {CallTimeout}


class _Listener:
    def __init__(self, client: aio.Client) -> None:
        self.states: list[ClientState] = []
        self.variable = aio.Variable[int]("heard", client)
        client.add_listener(self.states.append)


async def _listen(listener: _Listener, number: int) -> None:
    listener.states.clear()
    await listener.variable.set(number)
    assert listener.states[-1:] == ([] if number == SAME else [ClientState.CONNECTED])


SAME = 2  # marks a use in the same process and event loop as before
THINGS = {
    "lock": Thing(lambda client: aio.Lock("background", client), _hold),
    "rlock": Thing(lambda client: aio.RLock("background", client), _hold),
    "semaphore": Thing(lambda client: aio.Semaphore(2, "background", client), _hold),
    "election": Thing(lambda client: aio.Election("background", "me", client), _lead),
    "subscription": Thing(
        lambda client: aio.Sub[int](uuid.uuid4().hex, "start", client, read_from_followers=True), _read
    ),
    "watch": Thing(_Watched, _watch),
    "listener": Thing(_Listener, _listen),
    "service": Thing(lambda client: aio.Service("offered", client), lambda web, number: web.pick(5)),
}


@pytest.fixture(scope="module")
def _service(client: raftcoord.Client) -> None:
    raftcoord.Service("offered", client).register("host:1")


def in_child(work: Callable[[], object]) -> int:
    """Run a function in a forked child with a 30 s limit, and return the exit status."""
    child = os.fork()
    if child == 0:
        status = 1
        try:
            signal.alarm(30)
            work()
            status = 0
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


@pytest.mark.usefixtures("_service")
@pytest.mark.parametrize("name", THINGS)
def test_handle_created_before_fork_works_in_parent_and_child(cluster: LocalCluster, name: str) -> None:
    thing = THINGS[name]
    with raftcoord.Client(cluster.address, set_as_default=False) as client:
        made = thing.make(client.aio)
        client.run(thing.use(made, 2 if name == "listener" else 0))

        def resume() -> None:
            client.run(thing.use(made, 1))
            client.close()

        assert in_child(resume) == 0
        client.run(thing.use(made, SAME))


OPEN_SOCKETS = pytest.mark.filterwarnings(
    "ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning"
)


@OPEN_SOCKETS  # left by event loops that ended before their client was closed
@pytest.mark.usefixtures("_service")
@pytest.mark.parametrize("name", THINGS)
def test_asyncio_handle_works_across_successive_event_loops(cluster: LocalCluster, name: str) -> None:
    client = aio.Client(cluster.address, set_as_default=False, session_ttl="1s")
    made = THINGS[name].make(client)
    for number in (0, 1, 3):
        asyncio.run(asyncio.wait_for(THINGS[name].use(made, number), 10))
        gc.collect()
    asyncio.run(client.close())


@pytest.mark.usefixtures("_service")
@pytest.mark.parametrize("name", THINGS)
def test_client_close_leaves_no_background_tasks(cluster: LocalCluster, name: str) -> None:
    async def scenario() -> None:
        client = aio.Client(cluster.address, set_as_default=False)
        made = THINGS[name].make(client)
        await THINGS[name].use(made, 0)
        await client.close()
        assert asyncio.all_tasks() == {asyncio.current_task()}
        with pytest.raises(ClientClosed):
            await THINGS[name].use(made, 1)
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(scenario())


def addresses(client: raftcoord.Client, service: str) -> list[Any]:
    return [info.value for info in client.names(f"{service}/", values=True)]


def test_forked_child_does_not_remove_parent_service_registration(cluster: LocalCluster) -> None:
    with raftcoord.Client(cluster.address, set_as_default=False) as client:
        with raftcoord.Service("parents", client).register("parent") as offered:

            def work() -> None:
                raftcoord.Variable("x", client).set(1)  # makes the child connect
                offered.leave()
                assert addresses(client, "parents") == ["parent"]
                offered.register("child")
                assert sorted(addresses(client, "parents")) == ["child", "parent"]
                client.close()

            assert in_child(work) == 0
            assert addresses(client, "parents") == ["parent"]
        assert addresses(client, "parents") == []


def test_forked_children_reseed_client_rng(tmp_path: Path) -> None:
    rng = aio.Client("127.0.0.1:1", set_as_default=False).rng
    for number in range(3):
        assert in_child(lambda number=number: (tmp_path / str(number)).write_text(str(rng.random()))) == 0
    assert len({file.read_text() for file in tmp_path.iterdir()}) == 3


@OPEN_SOCKETS
def test_expired_service_registration_is_restored_in_next_event_loop(cluster: LocalCluster) -> None:
    client = aio.Client(cluster.address, set_as_default=False, session_ttl="1s")
    with raftcoord.Client(cluster.address, set_as_default=False) as reader:
        service = aio.Service("returning", client)
        asyncio.run(service.register("host"))
        assert eventually(lambda: addresses(reader, "returning") == []), (
            "the unrenewed session did not expire"
        )

        async def resume() -> None:
            assert await aio.Service("returning", client).pick() == "host"
            await service.leave()
            await client.close()

        asyncio.run(asyncio.wait_for(resume(), 20))
        assert addresses(reader, "returning") == []
