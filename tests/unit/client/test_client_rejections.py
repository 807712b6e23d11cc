"""For every call of every handle: a refusal is never taken for a result, and names stay in the namespace."""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.client.handle import Handle
from raftcoord.objects.barrier import operations as barriers
from raftcoord.objects.limit.operations import Until
from raftcoord.objects.lock import operations as locks
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.schedule.operations import Run
from raftcoord.objects.semaphore import operations as semaphores
from raftcoord.objects.store.operations import Find
from raftcoord.objects.topic import operations as topics
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.errors import BadRequest, Code, NotConnected, UnsupportedVersion, WrongType
from raftcoord.protocol.sessions import Cancel, ClientNames, Confirm
from tests.support.autojump_loop import until
from tests.support.fake_replica import (
    Answers,
    Peer,
    Request,
    answer,
    connected,
    ok,
    refusal,
    scripted,
    waiting,
)

ITEM = b"\x01"
WORKING = scripted(
    {
        variables.Get: lambda request: ok(request, [ITEM, 5]),
        variables.Watch: lambda request: ok(request, [ITEM, 5]),
        variables.Add: lambda request: ok(request, [ITEM, 5]),
        Until: lambda request: ok(request, 0),
        queues.Get: lambda request: ok(request, [ITEM]),
        queues.ClaimMany: lambda request: ok(request, [[0, 101, ITEM, 1, None]]),
        locks.Status: lambda request: ok(request, [False, [[7, 101]], 1]),
        locks.Waiters: lambda request: ok(request, [7]),
        barriers.Status: lambda request: ok(request, [0, False]),
        semaphores.Status: lambda request: ok(request, [1, 0, 0]),
        topics.Publish: lambda request: ok(request, [5, 6]),
        topics.Read: lambda request: ok(request, [6, 0, [ITEM]]),
        topics.Status: lambda request: ok(request, [5, 6, 1]),
        ClientNames: lambda request: ok(request, ["somebody"] * len(request.operation.sessions)),
    }
)

Use = Callable[[aio.Client], Awaitable[Any]]


async def _held(handle: Any, method: str) -> None:
    await handle.acquire()
    await getattr(handle, method)()


async def _settled(client: aio.Client, method: str) -> None:
    claim = aio.Queue("n", client=client).claim()
    await claim
    await getattr(claim, method)()


async def _read_and_released(client: aio.Client) -> None:
    lock = aio.RWLock("n", client)
    await lock.acquire_read()
    await lock.release()


USES: dict[str, Use] = {
    "Variable.set": lambda client: aio.Variable("n", client).set(1),
    "Variable.get": lambda client: aio.Variable("n", client).get(),
    "Variable.get_versioned": lambda client: aio.Variable("n", client).get_versioned(),
    "Variable.compare_and_set": lambda client: aio.Variable("n", client).compare_and_set(1, 2),
    "Variable.update": lambda client: aio.Variable("n", client).update(lambda old: old, default=0),
    "Variable.add": lambda client: aio.Variable("n", client).add(1),
    "Variable.delete": lambda client: aio.Variable("n", client).delete(),
    "Variable.next_change": lambda client: aio.Variable("n", client).next_change(0),
    "Queue.put": lambda client: aio.Queue("n", client=client).put(1),
    "Queue.put_many": lambda client: aio.Queue("n", client=client).put_many([1, 2]),
    "Queue.get": lambda client: aio.Queue("n", client=client).get(),
    "QueueGroup.claim_many": lambda client: aio.QueueGroup(["n"], client=client).claim_many(2),
    "Queue.qsize": lambda client: aio.Queue("n", client=client).qsize(),
    "Queue.delete": lambda client: aio.Queue("n", client=client).delete(),
    "Claim.ack": lambda client: _settled(client, "ack"),
    "Claim.nack": lambda client: _settled(client, "nack"),
    "Lock.release": lambda client: _held(aio.Lock("n", client), "release"),
    "Lock.locked": lambda client: aio.Lock("n", client).locked(),
    "Lock.holder": lambda client: aio.Lock("n", client).holder(),
    "Lock.waiters": lambda client: aio.Lock("n", client).waiters(),
    "RLock.release": lambda client: _held(aio.RLock("n", client), "release"),
    "RWLock.release": _read_and_released,
    "RWLock.acquire_write": lambda client: aio.RWLock("n", client).acquire_write(),
    "RWLock.status": lambda client: aio.RWLock("n", client).status(),
    "MultiLock.release": lambda client: _held(aio.MultiLock(["n", "m"], client), "release"),
    "MultiLock.holders": lambda client: aio.MultiLock(["n", "m"], client).holders(),
    "Semaphore.release": lambda client: _held(aio.Semaphore(1, "n", client), "release"),
    "Semaphore.get_value": lambda client: aio.Semaphore(1, "n", client).get_value(),
    "Semaphore.delete": lambda client: aio.Semaphore(1, "n", client).delete(),
    "Event.set": lambda client: aio.Event("n", client).set(),
    "Event.clear": lambda client: aio.Event("n", client).clear(),
    "Event.wait": lambda client: aio.Event("n", client).wait(),
    "Event.is_set": lambda client: aio.Event("n", client).is_set(),
    "Pub.put": lambda client: aio.Pub("n", client).put(1),
    "Pub.put_many": lambda client: aio.Pub("n", client).put_many([1]),
    "Pub.status": lambda client: aio.Pub("n", client).status(),
    "Pub.delete": lambda client: aio.Pub("n", client).delete(),
    "Sub.get": lambda client: aio.Sub("n", "start", client).get(),
    "Latch.count_down": lambda client: aio.Latch(1, "n", client).count_down(),
    "Latch.wait": lambda client: aio.Latch(1, "n", client).wait(),
    "Latch.count": lambda client: aio.Latch(1, "n", client).count(),
    "Latch.delete": lambda client: aio.Latch(1, "n", client).delete(),
    "Barrier.wait": lambda client: aio.Barrier(2, "n", client).wait(),
    "Barrier.abort": lambda client: aio.Barrier(2, "n", client).abort(),
    "Barrier.reset": lambda client: aio.Barrier(2, "n", client).reset(),
    "Barrier.status": lambda client: aio.Barrier(2, "n", client).status(),
    "RateLimit.acquire": lambda client: aio.RateLimit("n", client=client).acquire(),
    "RateLimit.retry_after": lambda client: aio.RateLimit("n", client=client).retry_after(),
    "Schedule.start": lambda client: aio.Schedule("n", "m", every=1, client=client).start(),
    "Schedule.stop": lambda client: aio.Schedule("n", client=client).stop(),
    "Schedule.status": lambda client: aio.Schedule("n", client=client).status(),
}
COMPOSITE_HANDLES = {"Election", "Service"}  # built on locks, variables and `watch`


@pytest.mark.parametrize("name", USES)
@connected()
async def test_every_handle_call_raises_when_any_request_is_rejected(
    peer: Peer, client: aio.Client, name: str
) -> None:
    texts: list[str] = []
    for refused in range(1, 10):
        peer.requests.clear()
        peer.answers = lambda request, refused=refused: _refusing(peer, request, refused)  # type: ignore[misc]
        try:
            await USES[name](client)
        except BadRequest as error:
            texts.append(str(error))
        else:
            if peer.of(Find) == peer.requests[refused - 1 : refused] != []:
                continue  # a token that may not list a lock asks for its clients' names instead
            assert len(peer.requests) < refused, f"the call continued after request {refused} was refused"
            break
    assert texts
    assert all("not like this" in text for text in texts)


def _refusing(peer: Peer, request: Request, refused: int) -> Answers:
    is_refused = len(peer.requests) == refused
    return answer(request, Code.MALFORMED, "not like this") if is_refused else WORKING(request)


@connected(answers=WORKING, namespace="tests")
async def test_every_handle_call_uses_only_names_in_client_namespace(peer: Peer, client: aio.Client) -> None:
    inside = {client.key_of("n"), client.key_of("m")}
    for use, call in USES.items():
        peer.requests.clear()
        await call(client)
        named = {
            name
            for operation in peer.asked()
            for name in getattr(operation, "names", [getattr(operation, "name", None)])
        }
        assert named - {None}, use
        assert named - {None} <= inside, use


def test_rejection_tests_cover_every_handle_class() -> None:
    handles = {name for name, kind in vars(aio).items() if inspect.isclass(kind) and issubclass(kind, Handle)}
    assert {name.partition(".")[0] for name in USES} | COMPOSITE_HANDLES == handles


async def test_handshake_rejection_is_not_final_while_other_replica_is_down(refused_address: str) -> None:
    async with Peer(hello=lambda number, options: refusal(Code.UNSUPPORTED_VERSION)) as peer:
        client = aio.Client([peer.address, refused_address], set_as_default=False)
        with pytest.raises(NotConnected):
            await client.connect(0.3)
        await client.close()


@connected(answers=lambda request: answer(request, Code.UNKNOWN_OPERATION, "unknown operation 224"))
async def test_unknown_operation_raises_unsupported_version_with_upgrade_hint(
    peer: Peer, client: aio.Client
) -> None:
    with pytest.raises(UnsupportedVersion, match="schedule 'n' needs newer replicas: upgrade them"):
        await aio.Schedule("n", "m", every="1d", client=client).start()


REFUSALS = [Code.STORE_FULL, Code.DENIED, Code.UNAUTHENTICATED, Code.LIMIT, Code.BUSY]


@pytest.mark.parametrize("code", [*REFUSALS, Code.UPGRADE_NEEDED, Code.WRONG_TYPE])
@connected()
async def test_schedule_runner_retries_transient_errors_and_stops_on_permanent(
    peer: Peer, client: aio.Client, code: Code, caplog: pytest.LogCaptureFixture
) -> None:
    peer.answers = scripted({Run: lambda request: answer(request, code, "not now")})
    running = asyncio.ensure_future(aio.Schedule("n", "m", every="1d", client=client).run())
    if code not in REFUSALS:
        with pytest.raises((UnsupportedVersion, WrongType)):
            await running
        return
    await until(lambda: len(peer.of(Run)) > 5)
    peer.answers = scripted({Run: waiting})
    count = len(peer.of(Run))
    await until(lambda: len(peer.of(Run)) > count)
    assert caplog.text.count("refused_for_now") == (code != Code.BUSY)  # the client retries BUSY itself
    await client.close()
    await running


def _now(request: Request) -> Answers:
    return ok(request, round(time.time() * 1000))


# A store limit never permanently blocks a release.


def refuse_first_with_limit(then: Callable[[Request], Answers]) -> Callable[[Request], Answers]:
    """Refuse the first request with LIMIT, and pass later requests to `then`."""
    seen: list[Request] = []

    def answers(request: Request) -> Answers:
        seen.append(request)
        return then(request) if len(seen) > 1 else answer(request, Code.LIMIT, "too many unconfirmed")

    return answers


@connected()
async def test_rejected_cancel_is_retried_and_late_lock_grant_released(
    peer: Peer, client: aio.Client
) -> None:
    granted = refuse_first_with_limit(lambda request: ok(request, [int(Code.OK), [33, [b"n"]]]))
    peer.answers = scripted({locks.Acquire: waiting, Cancel: granted})
    acquiring = await peer.begun(aio.Lock("n", client).acquire())
    acquiring.cancel()
    await peer.until(lambda peer: bool(peer.of(locks.Release)))
    assert len(peer.of(Cancel)) == 2
    assert [release.fence for release in peer.asked(locks.Release)] == [33]


@connected()
async def test_rejected_confirmation_is_resent_with_same_sequences(peer: Peer, client: aio.Client) -> None:
    registered = {queues.Get: lambda request: [*waiting(request), *ok(request, [b"\xa4item"])]}
    peer.answers = scripted({**registered, Confirm: refuse_first_with_limit(ok)})
    assert await aio.Queue("n", client=client).get() == "item"
    await peer.until(lambda peer: len(peer.of(Confirm)) == 2)
    first, second = (request.acked for request in peer.of(Confirm))
    assert first[1:] == second[1:] == [1]
