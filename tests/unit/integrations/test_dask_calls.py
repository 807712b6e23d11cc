"""The Dask-compatible objects against fake replicas, and their timeouts."""

import asyncio
import math
from collections.abc import Callable, Iterator
from datetime import timedelta
from fractions import Fraction
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

import raftcoord
from raftcoord import aio, dask
from raftcoord.dask import outbox
from raftcoord.dask.names import Record, encode, min_timeout, seconds
from raftcoord.dask.variable import StoredVariable
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.topic import operations as topics
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.errors import AccessDenied, CallTimeout, Code, NotConnected, Overloaded, StoreFull
from raftcoord.protocol.operation import BATCH_ITEMS_MAX
from raftcoord.runtime import SystemRng
from tests.support.fake_replica import Answers, Peer, Request, answer, connected, ok, scripted, threaded
from tests.support.interrupt_helpers import ITEMS, enter, kept, pytestmark, until
from tests.support.interrupting import everywhere

__all__ = ["pytestmark"]


@pytest.mark.parametrize("kind", ["Lock.acquire", "Queue.get", "a block"])
@threaded(answers=scripted(ITEMS))
def test_keyboard_interrupt_in_dask_call_leaks_no_grant(
    client: raftcoord.Client, peer: Peer, kind: str
) -> None:
    queue, lock = dask.Queue("n", address=peer.address), dask.Lock("n", address=peer.address)
    queue.qsize()  # connect first, which is slow
    lock.locked()
    calls: dict[str, Callable[[], object]] = {
        "Lock.acquire": lock.acquire,
        "Queue.get": queue.get,
        "a block": lambda: enter(lock),
    }
    returned: set[int] = set()
    for where in everywhere(calls[kind]):
        if where:
            until(lambda: kept(peer) <= returned, client, where)
        else:
            returned.update(kept(peer))


def messages(request: Request) -> Any:
    return ok(request, [4, 0, [b"\x01", b"\x02", b"\x03"]])


@threaded(answers=scripted({**ITEMS, topics.Read: messages}))
def test_interrupted_dask_sub_get_redelivers_same_message(peer: Peer) -> None:
    subs = [dask.Sub("n", from_offset=1, address=peer.address)]
    for where in everywhere(lambda: subs[-1].get()):
        if where:
            assert subs[-1].get() == 1, where
        subs.append(dask.Sub("n", from_offset=1, address=peer.address))


CALLS: dict[str, Callable[[str], Callable[..., object]]] = {
    "Lock": lambda address: dask.Lock("n", address=address).acquire,
    "MultiLock": lambda address: dask.MultiLock(["n"], address=address).acquire,
    "Semaphore": lambda address: dask.Semaphore(1, "n", address=address).acquire,
    "Event": lambda address: dask.Event("n", address=address).wait,
}


@pytest.fixture
def address(refused_address: str) -> Iterator[str]:
    """An address with no listener, configured for this process's shared client."""
    client = raftcoord.Client(refused_address, timeout="20ms")
    yield client.address
    client.close()


@pytest.mark.parametrize("kind", CALLS)
def test_dask_wait_without_timeout_raises_when_cluster_is_unreachable(kind: str, address: str) -> None:
    call = CALLS[kind](address)

    async def awaited() -> None:
        await call()  # type: ignore[misc]

    for attempt in (call, lambda: call(timeout=0), lambda: asyncio.run(awaited())):
        with pytest.raises(NotConnected):  # a caller that ignores the result would continue without the lock
            attempt()
    if kind == "Event":  # it may be set
        with pytest.raises(TimeoutError):
            call(timeout="10ms")
    else:
        assert call(timeout="10ms") is False


@connected()
async def test_dask_variable_delete_releases_future_set_concurrently(peer: Peer, client: aio.Client) -> None:
    first, second = Record("sum", "holder-1"), Record("sum", "holder-2")

    def delete(request: Request) -> Answers:
        if request.operation.revision == 6:
            return ok(request, True)
        return answer(request, Code.CONFLICT, [encode(second), 6])

    def get(request: Request) -> Answers:
        return ok(request, [encode(first), 5])

    peer.answers = scripted({variables.Get: get, variables.Delete: delete})
    assert await StoredVariable("v", client).remove() == [second]
    peer.answers = scripted({variables.Get: get, variables.Delete: lambda r: answer(r, Code.CONFLICT)})
    assert await StoredVariable("v", client).remove() == []  # the client that removed it first releases it


# Dask's timeout formats.


@pytest.mark.parametrize(
    ("timeout", "expected"),
    [
        (None, None),
        (0, 0.0),
        (3, 3.0),
        (0.25, 0.25),
        ("30 s", 30.0),
        ("200ms", 0.2),
        ("1.5 hours", 5400.0),
        ("7", 7.0),
        (timedelta(milliseconds=1500), 1.5),
        (math.inf, None),
        (np.int64(2), 2.0),
        (Fraction(5), 5.0),
    ],
)
def test_dask_timeout_formats_convert_to_seconds(timeout: Any, expected: float | None) -> None:
    for _ in range(2):
        assert seconds(timeout) == expected


@pytest.mark.parametrize(
    "bad", [-1, -0.5, math.nan, True, "soon", "5 parsecs", "-1s", "", " ", timedelta(-1), [], b"1s"]
)
def test_invalid_dask_timeout_is_rejected_on_every_call(bad: Any) -> None:
    for _ in range(2):
        with pytest.raises((TypeError, ValueError, KeyError)):
            seconds(bad)


def test_min_timeout_returns_shorter_and_treats_none_as_unlimited() -> None:
    assert min_timeout(None, None) is None
    assert (
        min_timeout(1.0, None)
        == min_timeout(None, 1.0)
        == min_timeout(1.0, 2.0)
        == min_timeout(2.0, 1.0)
        == 1.0
    )


@threaded()
def test_dask_batch_get_keeps_first_page_if_next_request_is_denied(peer: Peer) -> None:
    item = [encode(1)]
    parts = iter([(Code.OK, item * BATCH_ITEMS_MAX), (Code.DENIED, "")])
    peer.answers = scripted({queues.Get: lambda request: answer(request, *next(parts))})
    assert dask.Queue("n", address=peer.address).get(batch=True) == [1] * BATCH_ITEMS_MAX


async def test_dask_pub_outbox_retries_until_publish_succeeds() -> None:
    failures: list[Exception] = [NotConnected("no leader"), CallTimeout("no leader"), Overloaded("busy")]
    failures += [StoreFull("no room"), AccessDenied("not for you")]
    published: list[bytes] = []

    async def publish(batch: list[bytes]) -> None:
        if failures:
            raise failures.pop()
        published.extend(batch)

    client = SimpleNamespace(rng=SystemRng())
    await outbox.Outbox(SimpleNamespace(name="t", publish=publish, client=client))._publish_batch(
        [b"a", b"b"]
    )
    assert published == [b"a", b"b"]


@threaded(answers=scripted({variables.Get: lambda request: ok(request, [b"\x01", 7])}))
def test_dask_handle_gets_new_client_after_shared_one_closes(client: raftcoord.Client, peer: Peer) -> None:
    """The last Dask worker in a process closes the client, but another worker may start later."""
    variable = dask.Variable("n", address=peer.address)
    for _ in range(2):
        assert variable.get() == 1
        assert variable._store is not None
        variable._store[0].close()
