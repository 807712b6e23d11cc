"""A large value with many waiters is not stored in each session: the clients read it again."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.machine import context, object_kind
from raftcoord.machine.object_kind import TOO_MANY_OBJECTS
from raftcoord.objects.topic import operations as topics
from raftcoord.objects.variable import operations as variables
from raftcoord.protocol.errors import CallTimeout, Code
from raftcoord.protocol.operation import Operation
from raftcoord.protocol.values import pack_value
from raftcoord.server.replica import ReplicaServer
from tests.support.autojump_loop import jumping_loop, until
from tests.support.fake_replica import Answers, Peer, Request, answer, connected, ok, scripted
from tests.support.machine_harness import Harness, restored, snapshot
from tests.support.server_harness import serving

LARGE = pack_value(b"x" * 500_000)
CHANGES: list[tuple[Operation[Any], Operation[Any]]] = [
    (variables.Get(b"x"), variables.Set(b"x", LARGE)),
    (variables.Watch(b"x", 0), variables.Set(b"x", LARGE)),
    (topics.Read(b"x", 0, 10), topics.Publish(b"x", 10, 10**7, 0, [LARGE])),
]


@pytest.mark.parametrize(("wait", "change"), CHANGES, ids=lambda operation: type(operation).__name__)
def test_large_value_is_not_copied_into_each_waiting_session(
    wait: Operation[Any], change: Operation[Any]
) -> None:
    harness = Harness()
    clients = [harness.open() for _ in range(20)]
    for client in clients:
        assert client.send(wait)[0] == Code.WAITING
    clients[0].send(change)
    assert harness.machine.store_bytes < 2 * len(LARGE)
    assert len(snapshot(harness.machine)) < 2 * len(LARGE)
    assert restored(snapshot(harness.machine)).store_bytes == harness.machine.store_bytes
    assert clients[1].send(wait) == (Code.READ_AGAIN, None)  # this wait was logged after the change


async def test_waiting_clients_receive_large_value(tmp_path: Path) -> None:
    async def waits(server: ReplicaServer, count: int) -> None:
        await until(lambda: server.counts()["waiters"] == count)

    async with serving(tmp_path) as server, aio.Client(server.config.listen) as client:
        variable = aio.Variable("x", client)
        calls = [variable.get(), variable.get("5s", default=None), variable.next_change(0)]
        tasks: list[asyncio.Future[Any]] = [asyncio.ensure_future(call) for call in calls]
        await waits(server, 3)
        large = b"x" * 500_000
        await variable.set(large)
        first, second, change = await asyncio.gather(*tasks)
        assert first == second == change.value == large
        deletion = asyncio.ensure_future(variable.next_change(change.revision))
        await waits(server, 1)
        await variable.delete()
        assert await deletion == (aio.UNSET, 0)


@connected()
async def test_client_resumes_waiting_after_read_again(peer: Peer, client: aio.Client) -> None:
    def answers(request: Request) -> Answers:
        if request.sequence == 1:
            return answer(request, Code.READ_AGAIN)
        return ok(request, [pack_value("late"), 5]) if request.sequence == 2 else []

    peer.answers = scripted({variables.Get: answers})
    assert await aio.Variable("x", client).get("5s") == "late"
    assert [request.sequence for request in peer.requests] == [1, 2]


@connected()
async def test_endless_read_again_retries_end_in_call_timeout(peer: Peer, client: aio.Client) -> None:
    def read_again(request: Request) -> list[Any]:
        jumping_loop().stall(0.05)  # otherwise the client retries ten thousand times
        return answer(request, Code.READ_AGAIN)

    peer.answers = scripted({variables.Get: read_again})
    with pytest.raises(CallTimeout):
        await aio.Variable("x", client).get("1ms")


def test_limit_error_is_not_replaced_by_read_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(context, "LARGE_ANSWER_BYTES", 1)
    monkeypatch.setattr(object_kind, "OBJECTS_PER_KIND_MAX", 0)
    assert Harness().open().send(variables.Get(b"x")) == TOO_MANY_OBJECTS
