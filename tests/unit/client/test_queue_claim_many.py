"""Multi-queue claims at their limits and in older clusters, and worker loops that do not wait for acks."""

import asyncio
import gc
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.machine.session_cleanup import RELEASED_PER_BATCH_MAX
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.queue.operations import Claim, ClaimMany, Put, PutLabelled, PutTimed, Size
from raftcoord.objects.queue.replica import multi_queue
from raftcoord.objects.store.operations import CommitInOrder
from raftcoord.protocol import sessions
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import CallTimeout, Code, LockLost, NotHolder
from raftcoord.protocol.requests import validate_operation
from raftcoord.protocol.values import VALUE_BYTES_MAX
from tests.support.fake_replica import (
    Peer,
    answer,
    connected,
    lose_session,
    nothing,
    ok,
    scripted,
    waiting,
)
from tests.support.machine_harness import Harness, by_leader


@pytest.fixture
def newest(harness: Harness) -> Harness:
    harness.apply(by_leader(RaiseVersion(3, "0.3.0")))
    return harness


def test_claim_many_response_stops_at_byte_limit(newest: Harness) -> None:
    client = newest.open()
    client.send(Put(b"q", [bytes(VALUE_BYTES_MAX)] * 7))
    assert len(client.send(ClaimMany([b"q"], 7, []))[1]) == 5


def test_multi_queue_waiters_are_limited(newest: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(multi_queue, "PLACES_MAX", 12)
    client, wait = newest.open(), ClaimMany([b"a", b"b"], 1, [])
    assert [client.send(wait)[0] for _ in range(2)] == [Code.WAITING] * 2
    newest.restore()
    assert client.send(wait)[0] == Code.LIMIT
    assert client.send(ClaimMany([b"a"], 1, []))[0] == Code.WAITING
    client.send(Put(b"b", [b"item"]))
    assert client.send(wait)[0] == Code.WAITING


def test_group_claim_picks_highest_priority_left_by_earlier_waiters(newest: Harness) -> None:
    client = newest.open()
    client.send(Claim(b"b"))
    client.send(ClaimMany([b"a", b"b"], 1, []))
    urgent = PutLabelled(b"b", [b"first", b"second"], priority=1, wait=False)
    client.send(CommitInOrder([], [Put(b"a", [b"plain"], wait=False), urgent]))
    older, group = (payload for *_, payload in newest.take_completed())
    assert (older[1], group[0][2]) == (b"first", b"second")


def test_mass_item_expiry_is_spread_over_batches(newest: Harness) -> None:
    newest.open().send(PutTimed(b"q", [b"item"] * (RELEASED_PER_BATCH_MAX + 5), ttl_ms=10))
    newest.let_pass(10)
    assert newest.ask(Size(b"q")) == (Code.OK, 5)
    newest.let_pass(1)
    assert (newest.machine.counts()["queues"], newest.machine.next_deadline_ms()) == (0, None)


def test_released_queue_operations_reject_newer_fields(newest: Harness) -> None:
    """The leader of an older cluster would log new fields that its replicas cannot decode."""
    options, timed_put = (
        [None, None, None, None, False, 5],
        [44, b"q", [b"v"], None, 0, None, 0, 0, None, 5, False],
    )
    for plain in ([32, b"q", [b"v"], options], [33, b"q", 1, options], [177, [], [timed_put]]):
        assert validate_operation(plain, newest.machine.requests) is not None
    assert validate_operation([182, [], [timed_put]], newest.machine.requests) is None


@connected()
async def test_ack_with_next_claims_without_waiting_for_ack_response(peer: Peer, client: aio.Client) -> None:
    peer.answers = scripted({queues.Ack: nothing})
    loop = aio.Queue("q", client=client).claims(ack_with_next=True)
    async with await anext(loop):
        pass
    assert (await anext(loop)).value == "item"
    asked = peer.asked(queues.Ack, queues.Claim, queues.ClaimLabelled)
    assert [isinstance(one, queues.Ack) for one in asked] == [False, True, False]


@connected()
async def test_ack_with_next_raises_lock_lost_even_if_queue_is_empty(peer: Peer, client: aio.Client) -> None:
    loop = aio.Queue("q", client=client).claims(ack_with_next=True)
    claim = await anext(loop)
    peer.answers = scripted({queues.Ack: nothing, Claim: lambda r: answer(r, Code.EMPTY)})
    async with claim:
        pass
    step = await peer.begun(anext(loop))
    await lose_session(peer, client, session=8)
    with pytest.raises(LockLost):
        await step


@connected()
async def test_queue_group_timeout_error_states_wait_duration(peer: Peer, client: aio.Client) -> None:
    peer.answers = scripted({ClaimMany: waiting, sessions.Cancel: lambda r: ok(r, [Code.CANCELLED, None])})
    with pytest.raises(CallTimeout, match=r"QueueGroup of queue 'a' and 2 more stayed empty for 0\.05 s"):
        await aio.QueueGroup(["a", "b", "c"], client).claim_many(2, timeout=0.05)


@connected()
async def test_batch_granted_after_cancellation_is_returned(peer: Peer, client: aio.Client) -> None:
    claimed = [[1, 7, b"\x01", 1, None], [0, 8, b"\x02", 1, None]]
    peer.answers = scripted({ClaimMany: waiting, sessions.Cancel: lambda r: ok(r, [0, claimed])})
    call = await peer.begun(aio.QueueGroup(["a", "b"], client).claim_many(2))
    call.cancel()
    await asyncio.sleep(1)
    assert len(peer.asked(sessions.Return)) == 1


# Unprocessed items.


def at_version(harness: Harness, version: int) -> Harness:
    harness.apply(by_leader(RaiseVersion(version, f"0.{version}.0")))
    return harness


@pytest.mark.parametrize(
    ("version", "deliveries_max", "batches"),
    [
        (3, 3, [3, 3, 3]),
        (4, 3, [3, 3, 1, 1, 1]),
        (5, 3, [3, 3, 1, 1, 1]),
        (5, 2, [3, 1, 1, 1]),
        (3, 1, [3]),
        (4, 1, [1, 1, 1]),
        (5, 1, [3]),
    ],
)
def test_claim_many_isolates_item_on_its_last_redelivery(
    harness: Harness, version: int, deliveries_max: int, batches: list[int]
) -> None:
    options = queues.Options(deliveries_max=deliveries_max)
    at_version(harness, version).open().send(Put(b"q", [b"1", b"2", b"3"], options))
    sizes = []
    while (result := (worker := harness.open()).send(ClaimMany([b"q"], 9, [], wait=False)))[0] == Code.OK:
        sizes.append(len(result[1]))
        harness.expire(worker)
    assert sizes == batches


def test_group_batch_ends_before_item_on_its_last_delivery(harness: Harness) -> None:
    client = at_version(harness, 4).open()
    client.send(Put(b"a", [b"1", b"2"]))
    client.send(Put(b"b", [b"last"], queues.Options(deliveries_max=1)))
    client.send(Put(b"c", [b"3"]))
    batches = [client.send(ClaimMany([b"a", b"b", b"c"], 9, []))[1] for _ in range(3)]
    assert [[claimed[2] for claimed in batch] for batch in batches] == [[b"1", b"2"], [b"last"], [b"3"]]


def test_unclaim_refunds_last_delivery_and_wakes_waiter(harness: Harness) -> None:
    holder, other = at_version(harness, 4).open(), harness.open()
    holder.send(Put(b"q", [b"item"], queues.Options(deliveries_max=1)))
    unclaim = queues.Unclaim(b"q", holder.send(Claim(b"q"))[1][0])
    assert other.send(Claim(b"q"))[0] == Code.WAITING
    codes = [client.send(unclaim)[0] for client in (other, holder, holder)]
    assert codes == [Code.NOT_HOLDER, Code.OK, Code.NOT_HOLDER]
    assert [payload[1:] for *_, payload in harness.take_completed()] == [[b"item", 1]]


def with_a_batch() -> Any:
    """Connect to a replica that answers `ClaimMany` with the fencing tokens 1, 2 and 3."""
    claimed = [[0, fence, bytes([fence]), 1, None] for fence in (1, 2, 3)]
    answers = scripted({ClaimMany: lambda request: ok(request, claimed), queues.Unclaim: ok, Claim: waiting})
    return connected(answers=answers)


def endings(peer: Peer) -> list[str]:
    asked = peer.asked(queues.Ack, queues.Nack, queues.Unclaim)
    return [f"{type(one).__name__} {one.fence}" for one in asked]


@with_a_batch()
async def test_failed_batch_block_requeues_unread_items_without_counting_delivery(
    peer: Peer, client: aio.Client
) -> None:
    claims = await aio.QueueGroup(["q", "r"], client).claim_many(3)
    with pytest.raises(KeyError):
        async with claims, claims[0] as claim:
            raise KeyError(claim.value)
    assert endings(peer) == ["NackExplained 1", "Unclaim 2", "Unclaim 3"]
    with pytest.raises(NotHolder):
        await claims[1].ack()


@with_a_batch()
async def test_failed_batch_block_nacks_items_already_read(peer: Peer, client: aio.Client) -> None:
    with pytest.raises(KeyError):
        async with await aio.Queue("q", client=client).claim_many(3) as claims:
            raise KeyError(claims[0].value, claims[2].headers)
    assert endings(peer) == ["NackExplained 1", "Unclaim 2", "NackExplained 3"]
    assert {one.delay_ms for one in peer.asked(queues.Nack)} == {None}


@with_a_batch()
async def test_batch_block_exit_skips_entered_and_acked_claims(peer: Peer, client: aio.Client) -> None:
    claims = await aio.Queue("q", client=client).claim_many(3)
    async with claims[0], claims:
        assert [claim.value for claim in claims] == [1, 2, 3]
        await claims[1].ack()
    assert endings(peer) == ["Ack 2", "Unclaim 3", "Ack 1"]


@with_a_batch()
async def test_batch_block_sends_nothing_after_session_loss(peer: Peer, client: aio.Client) -> None:
    async with await aio.Queue("q", client=client).claim_many(3) as claims:
        await lose_session(peer, client, session=8)
    await client.close()
    assert (len(claims), endings(peer)) == (3, [])


@with_a_batch()
async def test_garbage_collection_requeues_only_unread_claims(peer: Peer, client: aio.Client) -> None:
    kept, read, untouched = await aio.Queue("q", client=client).claim_many(3)
    assert read.value == 2
    del read, untouched
    await asyncio.sleep(1)
    await kept.ack()
    assert endings(peer) == ["Unclaim 3", "Ack 1"]


@with_a_batch()
async def test_client_close_cancels_waits_before_requeuing_unread_claims(
    peer: Peer, client: aio.Client
) -> None:
    queue = aio.Queue("q", client=client)
    claims = await queue.claim_many(3)
    assert claims[0].value == 1
    await claims[1].ack()
    wait = await peer.begun(queue.claim().__aenter__())
    await client.close()
    await asyncio.gather(wait, return_exceptions=True)
    last = peer.asked(sessions.Cancel, queues.Unclaim, sessions.CloseSession)
    assert [type(one) for one in last] == [sessions.Cancel, queues.Unclaim, sessions.CloseSession]
    assert endings(peer) == ["Ack 2", "Unclaim 3"]


@connected()
async def test_held_claim_adds_few_gc_tracked_objects(peer: Peer, client: aio.Client) -> None:
    """Full collections visit every held claim, and are the main cost of holding many."""
    claimed = [[0, fence, b"\x01", 1, None] for fence in range(1, 1001)]
    peer.answers = scripted({ClaimMany: lambda request: ok(request, claimed), queues.Unclaim: ok})
    gc.collect()
    before = len(gc.get_objects())
    batch = await aio.Queue("q", client=client).claim_many(1000)
    gc.collect()
    per_claim = (len(gc.get_objects()) - before) / len(batch)
    await client.close()  # a failure's traceback would keep held claims alive into the next test
    assert per_claim < 11, per_claim
