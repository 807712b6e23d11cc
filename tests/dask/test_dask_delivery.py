"""No item is lost or duplicated when a call fails, a session is lost, or a process forks or exits."""

import asyncio
import subprocess
import sys
from collections.abc import Callable, Iterator
from typing import Any

import pytest

import raftcoord
from raftcoord.dask import Queue, Sub
from raftcoord.dask.names import Record, encode
from raftcoord.dask.queue import StoredQueue
from raftcoord.local.local_cluster import LocalCluster
from raftcoord.objects.queue.operations import Put
from raftcoord.protocol.errors import BadRequest, CallTimeout
from raftcoord.protocol.operation import BATCH_ITEMS_MAX
from raftcoord.protocol.tokens import SECRET_BYTES, Token
from tests.support.strict_run import WARNING_OPTIONS
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


@pytest.fixture
def store(raftcoord_cluster: LocalCluster) -> Iterator[raftcoord.Client]:
    """The raftcoord client that a test's objects share."""
    with raftcoord.Client(raftcoord_cluster.address, session_ttl="5s") as store:
        yield store


@pytest.fixture
def other(raftcoord_cluster: LocalCluster) -> Iterator[raftcoord.Client]:
    with raftcoord.Client(raftcoord_cluster.address, set_as_default=False) as other:
        yield other


def get_all(queue: Queue) -> Any:
    return queue.get(batch=True)


def get_all_on_a_loop(queue: Queue) -> Any:
    async def body() -> Any:
        return await queue.get(batch=True)

    return asyncio.run(body())


@pytest.mark.parametrize("get", [get_all, get_all_on_a_loop])
def test_dask_batch_get_returns_first_part_if_later_request_fails(
    store: raftcoord.Client, name: str, get: Callable[[Queue], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    raftcoord.Queue(name).put_many(range(BATCH_ITEMS_MAX))
    raftcoord.Queue(name).put("later")
    take, attempts = StoredQueue.take, iter([True, False])

    async def take_once(self: StoredQueue, count: int, timeout_s: float | None) -> list[bytes]:
        if next(attempts):
            return await take(self, count, timeout_s)
        raise CallTimeout("no leader")

    queue = Queue(name, address=store.address)
    with monkeypatch.context() as patch:
        patch.setattr(StoredQueue, "take", take_once)
        assert get(queue) == list(range(BATCH_ITEMS_MAX))
    assert get(queue) == ["later"]


@pytest.mark.parametrize("get", [get_all, get_all_on_a_loop])
def test_dask_batch_get_stops_at_unreceivable_future_and_keeps_it(
    store: raftcoord.Client, name: str, get: Callable[[Queue], Any]
) -> None:
    raftcoord.Queue(name).put_many(range(BATCH_ITEMS_MAX))
    queue = Queue(name, address=store.address)
    future = encode(Record("key", "holder"))
    store.run(store.aio.request(Put(queue._object._key, [future]), None))
    assert get(queue) == list(range(BATCH_ITEMS_MAX))
    with pytest.raises(RuntimeError, match=r"the next item of .* is a Future"):
        get(queue)
    assert eventually(lambda: bool(queue.qsize() == 1))


@pytest.fixture
def unreadable(store: raftcoord.Client, name: str) -> Queue:
    """A queue that holds a plain value, an item that this release cannot decode, and a Future."""
    queue = Queue(name, address=store.address)
    items = [encode("first"), b"\xd4\x63\x00", encode(Record("key", "holder"))]
    store.run(store.aio.request(Put(queue._object._key, items), None))
    return queue


@pytest.mark.parametrize("get", [get_all, get_all_on_a_loop])
def test_dask_queue_keeps_items_when_decoding_fails(
    unreadable: Queue, get: Callable[[Queue], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Queue, "_can_receive", lambda self: True)
    with pytest.raises(BadRequest, match="corrupt value"):
        get(unreadable)
    assert eventually(lambda: bool(unreadable.qsize() == 3))
    assert unreadable.get() == "first"


def test_dask_queue_with_undecodable_items_can_be_closed(store: raftcoord.Client, unreadable: Queue) -> None:
    assert store.run(unreadable._object.remove()) == [Record("key", "holder")]
    assert unreadable.qsize() == 0


def test_dask_get_delivers_once_if_session_is_lost_while_loop_is_blocked(
    store: raftcoord.Client, other: raftcoord.Client, name: str
) -> None:
    raftcoord.Queue(name).put("job")
    seen_by_others = raftcoord.Queue(name, client=other)
    core = store.aio.core

    async def body() -> None:
        getting = asyncio.ensure_future(Queue(name, address=store.address).get(timeout=60))
        await asyncio.sleep(0)
        # The event loop is blocked from here on.
        assert eventually(lambda: any(call.state == "granted" for call in core.session.state.open_calls()))
        core.loop.call_soon_threadsafe(core.on_session_lost, core.session, "the test wants it")
        assert eventually(lambda: seen_by_others.qsize() == 1)
        assert await getting == "job"

    asyncio.run(body())
    store.close()
    assert seen_by_others.qsize() == 0


def run(source: str, *arguments: str) -> str:
    process = subprocess.run(
        [sys.executable, *WARNING_OPTIONS, "-c", source, *arguments],
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    return process.stdout


def test_dask_pub_flushes_at_exit_with_auto_discovered_cluster(store: raftcoord.Client, name: str) -> None:
    run(
        """
import os, sys
os.environ.pop("RAFTCOORD_ADDRESS", None)
import raftcoord
from raftcoord.dask import Pub
from raftcoord.local import shared_cluster
shared_cluster.find_cluster = lambda: sys.argv[1]  # as if it was started with `raftcoord up`
raftcoord.Client()
pub = Pub(sys.argv[2])
for number in range(3000):
    pub.put(number)
""",
        store.address,
        name,
    )
    sub = Sub(name, from_offset="start", address=store.address)
    assert [sub.get(timeout=0) for _ in range(3000)] == list(range(3000))


def test_dask_objects_discover_raftcoord_up_cluster(store: raftcoord.Client, name: str) -> None:
    """A token in the environment, which belongs to another cluster, does not interfere."""
    program = """
import os, sys
os.environ.pop("RAFTCOORD_ADDRESS", None)
os.environ["RAFTCOORD_TOKEN"] = sys.argv[3]
import pickle
from raftcoord.dask import Variable
from raftcoord.local import shared_cluster
shared_cluster.find_cluster = lambda: sys.argv[1] or None  # as if it was started with `raftcoord up`
try:
    Variable(sys.argv[2]).set("found")
except RuntimeError as error:
    print("run `raftcoord up`" in str(error))
else:
    print(pickle.loads(pickle.dumps(Variable(sys.argv[2]))).get(timeout=5))
"""
    token = Token("other", bytes(SECRET_BYTES)).text
    assert run(program, store.address, name, token) == "found\n"
    assert run(program, "", name, token) == "True\n"


def test_dask_pub_works_in_child_forked_during_publish(store: raftcoord.Client, name: str) -> None:
    run(
        """
import os, sys
from raftcoord.dask import Pub
pub = Pub(sys.argv[2], address=sys.argv[1])
for number in range(3000):
    pub.put(number)
child = os.fork()
if child == 0:
    try:
        pub.put("child")
        pub.flush(timeout=60)
    except BaseException:
        os._exit(1)
    os._exit(0)
assert os.waitpid(child, 0)[1] == 0
pub.flush(timeout=60)
""",
        store.address,
        name,
    )
    sub = Sub(name, from_offset="start", address=store.address)
    messages = [sub.get(timeout=0) for _ in range(3001)]
    messages.remove("child")
    assert messages == list(range(3000))
    with pytest.raises(TimeoutError):
        sub.get(timeout=0)
