"""A call says "unset", "empty", "full" or "held" only if a leader did, and within 1 s of its timeout."""

import asyncio
import subprocess
import sys
from typing import Any

import pytest

from raftcoord import BarrierBroken, CallTimeout, NoAnswer, NotConnected, aio
from raftcoord.cli.exits import Exit, report_error
from raftcoord.client.deadline import Deadline
from raftcoord.objects.barrier.operations import Arrive, Leave
from raftcoord.objects.lock.operations import Acquire
from raftcoord.protocol.errors import Code
from raftcoord.protocol.sessions import Cancel
from raftcoord.protocol.values import pack_value
from tests.support.autojump_loop import let_pass
from tests.support.client_calls import CALLS
from tests.support.fake_replica import (
    Answers,
    Network,
    Peer,
    Request,
    answer,
    claimed_run,
    connected,
    elapsed,
    granted,
    nothing,
    ok,
    refusal,
    threaded,
    unconnected,
    waiting,
    welcome,
)

ONE = pack_value(1)
READY = {  # the response if the object is ready
    "Barrier.wait": 1,
    "Event.wait": None,
    "Lock.acquire": [5, [b"n"]],
    "Queue.claim": [claimed_run(0, 5, ONE, 1)],
    "Queue.get": [ONE],
    "Queue.put": 1,
    "Semaphore.acquire": 5,
    "Sub.get at an offset": [5, 0, [ONE]],
    "Variable.get": [ONE, 5],
    "Variable.next_change": [ONE, 5],
}


class Leader:
    """Responds after a round trip. As on a real leader, a CANCEL can overtake a read's read barrier."""

    def __init__(self, peer: Peer, code: Code, payload: Any = None, *, round_trip_s: float = 0.0) -> None:
        self._peer, self._result, self._round_trip_s = peer, [int(code), payload], round_trip_s
        self.results: dict[int, list[Any]] = {}

    def __call__(self, request: Request) -> Answers:
        barrier_s = 0.05 if request.operation.is_read else 0.0
        delay_s = self._round_trip_s + barrier_s + request.sequence * 1e-4
        asyncio.get_running_loop().call_later(delay_s, lambda: self._peer.send(*self._apply(request)))
        return []

    def _apply(self, request: Request) -> Answers:
        if isinstance(request.operation, Cancel | Leave):
            return ok(request, self.results.setdefault(request.operation.target, [int(Code.CANCELLED), None]))
        if not hasattr(request.operation, "wait"):
            return granted(request)
        if self._result[0] == Code.WAITING and request.sequence not in self.results:
            return waiting(request)
        return answer(request, *self.results.setdefault(request.sequence, self._result))


async def is_positive(name: str, client: aio.Client) -> bool:
    try:
        return await CALLS[name](client, 0.01) != 0
    except NoAnswer:
        raise
    except CallTimeout, BarrierBroken:
        return False


@pytest.mark.parametrize("name", READY)
@pytest.mark.parametrize("is_ready", [True, False])
@connected()
async def test_result_on_slow_link_takes_one_round_trip(
    client: aio.Client, peer: Peer, name: str, is_ready: bool
) -> None:
    peer.answers = Leader(peer, Code.OK if is_ready else Code.WAITING, READY[name], round_trip_s=0.6)
    took = elapsed()
    assert await is_positive(name, client) == is_ready
    assert took() < 0.7


@connected()
async def test_claims_end_and_default_is_returned_on_slow_link(client: aio.Client, peer: Peer) -> None:
    peer.answers = Leader(peer, Code.WAITING, round_trip_s=0.6)
    assert [claim async for claim in aio.Queue("n", client=client).claims(0.01)] == []
    assert await aio.Variable("n", client).get(0.01, default=7) == 7


@pytest.mark.parametrize("name", READY)
@pytest.mark.parametrize("is_ready", [True, False])
@connected(answers=nothing)
async def test_new_leader_decides_wait_that_was_lost_with_old_leader(
    client: aio.Client, peer: Peer, name: str, is_ready: bool
) -> None:
    call = await peer.begun(is_positive(name, client))
    await let_pass(0.2)
    peer.answers = Leader(peer, Code.OK if is_ready else Code.WAITING, READY[name])
    peer.connections[-1].transport.abort()
    assert await call == is_ready


@pytest.mark.parametrize("name", READY)
@connected(answers=lambda request: answer(request, Code.BUSY))
async def test_wait_rejected_as_busy_is_retried_in_grace_period(
    client: aio.Client, peer: Peer, name: str
) -> None:
    call = await peer.begun(is_positive(name, client))
    await let_pass(0.1)
    assert not peer.of(Cancel, Leave)
    peer.answers = Leader(peer, Code.OK, READY[name])
    assert await call


@pytest.mark.parametrize("name", ["Lock.acquire", "Queue.get", "Queue.put", "Barrier.wait"])
@connected(answers=nothing)
async def test_overtaken_wait_is_sent_again_unless_it_broke_a_barrier(
    client: aio.Client, peer: Peer, name: str
) -> None:
    call = await peer.begun(is_positive(name, client))
    peer.answers = Leader(peer, Code.OK, READY[name])
    assert await call == (name != "Barrier.wait")
    assert len(peer.of(Arrive)) <= 1


@connected(answers=nothing)
async def test_wait_is_not_resent_after_its_caller_gave_up(client: aio.Client, peer: Peer) -> None:
    assert not await aio.Lock("n", client).acquire(timeout=0.01)
    peer.connections[-1].transport.abort()
    await peer.until(lambda peer: len(peer.of(Cancel)) == 2)
    assert len(peer.of(Acquire)) == 1


@pytest.mark.parametrize("name", READY)
@unconnected()
async def test_first_call_may_connect_in_grace_period(
    client: aio.Client, peer: Peer, network: Network, name: str
) -> None:
    network.delay_s, peer.answers = 0.1, Leader(peer, Code.OK, READY[name])
    assert await is_positive(name, client)


@pytest.mark.parametrize("name", READY)
@unconnected(hello=lambda number, options: refusal(Code.NOT_LEADER))
async def test_first_call_outlasts_an_election(client: aio.Client, peer: Peer, name: str) -> None:
    peer.answers = Leader(peer, Code.OK, READY[name])
    call = asyncio.ensure_future(is_positive(name, client))
    await let_pass(0.3)
    peer.hello = lambda number, options: welcome()
    assert await call


@unconnected(hello=lambda number, options: refusal(Code.NOT_LEADER))
async def test_new_client_gets_one_grace_period_without_a_leader(client: aio.Client, peer: Peer) -> None:
    for limit_s in (1.1, 0.11):
        took = elapsed()
        with pytest.raises(NotConnected):
            await aio.Variable("n", client).get(0.1)
        assert took() < limit_s


@pytest.mark.parametrize("name", ["Queue.get", "Queue.claim"])
@connected()
async def test_wait_behind_deferred_waiters_does_not_report_an_empty_queue(
    client: aio.Client, peer: Peer, name: str
) -> None:
    peer.answers = lambda request: answer(request, Code.WAITING if request.operation.waits else Code.BUSY)
    with pytest.raises(NoAnswer, match="busy"):
        await is_positive(name, client)


@unconnected(timeout=0.05, answers=lambda request: answer(request, Code.HELD))
async def test_first_acquire_without_timeout_never_returns_false(
    client: aio.Client, peer: Peer, network: Network
) -> None:
    network.delay_s = 0.1
    with pytest.raises(NotConnected):
        await aio.Lock("n", client).acquire()


BLOCKS = {
    "Lock.hold": lambda client: aio.Lock("n", client).hold,
    "fenced Lock.hold": lambda client: aio.Lock("n", client, fenced=True).hold,
    "Lock.guard": lambda client: aio.Lock("n", client).guard,
    "RLock.hold": lambda client: aio.RLock("n", client).hold,
    "MultiLock.hold": lambda client: aio.MultiLock(["n"], client).hold,
    "RWLock.read": lambda client: aio.RWLock("n", client).read,
    "RWLock.write": lambda client: aio.RWLock("n", client).write,
    "Semaphore.hold": lambda client: aio.Semaphore(1, "n", client).hold,
    "Election.hold": lambda client: aio.Election("n", client=client).hold,
}


@pytest.mark.parametrize("name", BLOCKS)
@connected()
async def test_block_tells_held_from_no_answer(client: aio.Client, peer: Peer, name: str) -> None:
    for answers, expected in ((Leader(peer, Code.WAITING), CallTimeout), (nothing, NoAnswer)):
        peer.answers, took = answers, elapsed()
        with pytest.raises(CallTimeout) as caught:
            await BLOCKS[name](client)(0.1).__aenter__()
        assert caught.type is expected
        assert took() < 1.15


WAITS = {
    "Queue.get": lambda client: aio.Queue("n", client=client).get(0.1),
    "Queue.claim": lambda client: aio.Queue("n", client=client).claim(0.1),
    "Queue.claims": lambda client: anext(aio.Queue("n", client=client).claims(0.1)),
    "QueueGroup.claim_many": lambda client: aio.QueueGroup(["n", "m"], client).claim_many(2, 0.1),
    "Variable.get": lambda client: aio.Variable("n", client).get(0.1),
} | {name: lambda client, block=block: block(client)(0.1).__aenter__() for name, block in BLOCKS.items()}


@pytest.mark.parametrize("name", WAITS)
@unconnected(answers=lambda request: [] if isinstance(request.operation, Cancel) else waiting(request))
async def test_wait_that_may_be_deferred_gets_no_answer_from_silent_leader(
    client: aio.Client, peer: Peer, name: str
) -> None:
    with pytest.raises(CallTimeout) as caught:
        await WAITS[name](client)
    assert isinstance(caught.value, NoAnswer) == (name != "Variable.get")
    if name == "Queue.get":
        assert report_error(caught.value) is Exit.NO
    assert not await aio.Lock("n", client).acquire(timeout=0.1)
    assert not await aio.Semaphore(1, "n", client).acquire(timeout=0.1)
    assert not await aio.RateLimit("n", 1, client=client).acquire(timeout=0.1)


@connected()
async def test_silent_follower_never_hides_a_message(client: aio.Client, peer: Peer) -> None:
    subscription = aio.Sub("n", 4, client, read_from_followers=True)
    peer.answers = lambda request: answer(request, Code.EMPTY)
    with pytest.raises(CallTimeout, match="no new message"):
        await subscription.get(0.1)
    peer.answers = lambda request: ok(request, [5, 0, [ONE]])
    assert await subscription.get(0.1) == 1
    peer.answers = nothing
    with pytest.raises(NoAnswer):
        await subscription.get(0.1)


@pytest.mark.parametrize("from_followers", [False, True])
@connected()
async def test_deadline_that_passes_between_requests_does_not_hide_a_message(
    client: aio.Client, peer: Peer, from_followers: bool
) -> None:
    peer.answers = Leader(peer, Code.OK, [5, 0, [ONE]])
    deadline = Deadline(0.01, asyncio.get_running_loop().time, "a read")
    await let_pass(0.1)
    assert deadline.left_s()  # the first request is always sent
    assert await aio.Sub("n", 4, client, read_from_followers=from_followers)._read(4, deadline) == [
        5,
        0,
        [ONE],
    ]
    await let_pass(1)
    with pytest.raises(NoAnswer):
        await aio.Sub("n", 4, client, read_from_followers=from_followers)._read(4, deadline)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "code"),
    [("event wait n --timeout 0.1", 1), ("lock n --timeout 0.1 -- true", 124)],
)
@threaded(answers=nothing)
def test_cli_reports_silent_leader_with_timeout_exit_code(peer: Peer, command: str, code: int) -> None:
    arguments = [sys.executable, "-m", "raftcoord.cli", "--address", peer.address, *command.split()]
    result = subprocess.run(arguments, capture_output=True, text=True, check=False)
    assert "was not answered in time" in result.stderr
    assert result.returncode == code


@connected(answers=lambda request: [] if isinstance(request.operation, Cancel) else waiting(request))
async def test_wait_confirmed_before_an_outage_says_so(client: aio.Client, peer: Peer) -> None:
    with pytest.raises(CallTimeout, match="the leader last reported that the call must wait") as raised:
        await aio.Variable("n", client).get(0.05)
    assert not isinstance(raised.value, NoAnswer)
    with pytest.raises(NoAnswer):  # a plain CallTimeout would mean "unset", for which there is a default
        await aio.Variable("n", client).get(0.05, default=7)
