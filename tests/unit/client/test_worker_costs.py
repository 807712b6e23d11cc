"""What a job costs its worker in writes, tasks and timers, and the guarantees that those savings keep."""

import asyncio
import threading

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

import raftcoord
from raftcoord import LockLost, aio
from raftcoord.client.net import connection
from raftcoord.client.net.connection import ClientLink
from raftcoord.client.session.pending_grants import Receipt
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.queue.handles.claim_handle import _items_in, _only_item_in
from raftcoord.protocol.frames import FrameError, decode_payload
from raftcoord.sync.thread_calls import CallLoop
from tests.support.fake_replica import Peer, connected, lose_session, nothing, ok, scripted, threaded

CLAIMS = scripted({queues.Claim: lambda request: ok(request, [100 + request.sequence, b"\x01", 1])})


@pytest.fixture
def frames_per_write(monkeypatch):
    counts, flush = [], ClientLink._flush

    def counted(link):
        if count := sum(map(bool, link._out)):
            counts.append(count)
        flush(link)

    monkeypatch.setattr(ClientLink, "_flush", counted)
    monkeypatch.setattr("raftcoord.objects.queue.handles.acks.LINGER_S", 60)
    return counts


@threaded(answers=CLAIMS)
def test_blocking_worker_sends_its_acknowledgement_with_the_next_claim(client, peer, frames_per_write):
    claims = raftcoord.Queue("jobs", client=client).claims(ack_with_next=True)
    with next(claims):
        pass
    with next(claims):
        assert frames_per_write[-1] >= 2
        assert [type(one) is queues.Ack for one in peer.asked(queues.Ack, queues.Claim)] == [0, 1, 0]


@threaded(answers=CLAIMS)
def test_later_call_overtakes_none_of_several_acknowledgements(client, peer, frames_per_write):
    claims = raftcoord.Queue("jobs", client=client).claims(ack_with_next=True)
    with next(claims), next(claims):
        pass
    raftcoord.Variable("done", client=client).set(1)
    assert [type(one) is queues.Ack for one in peer.asked()][-3:] == [True, True, False]


def grant_three(request):
    return ok(request, [[0, 10 * request.sequence + n, b"\x01", 1, None] for n in range(3)])


@threaded(answers=scripted({queues.ClaimMany: grant_three}))
def test_blocking_worker_sends_its_nacks_with_the_next_claim(client, peer, frames_per_write):
    claims = raftcoord.Queue("jobs", client=client).claims(prefetch=3)
    for text in "abc":
        with pytest.raises(ValueError, match=text), next(claims):
            raise ValueError(text)
    assert len(peer.asked(queues.Nack)) == 1  # the first error might have ended the worker
    with next(claims):
        assert max(frames_per_write) >= 3
        assert [nack.reason.message for nack in peer.asked(queues.Nack)] == [b"a", b"b", b"c"]


@pytest.mark.parametrize("options", [{"ack_with_next": True}, {"prefetch": 1}])
@connected(answers=CLAIMS)
async def test_single_acknowledgement_needs_no_task(client: aio.Client, frames_per_write, options):
    claims = aio.Queue("jobs", client=client).claims(**options)
    async with await anext(claims):
        tasks = asyncio.all_tasks()
    assert asyncio.all_tasks() == tasks
    await anext(claims)
    assert frames_per_write[-1] == 2


@connected(answers=CLAIMS)
async def test_loop_claims_nothing_after_an_acknowledgement_that_could_not_be_sent(
    peer: Peer, client: aio.Client, frames_per_write
):
    claims = aio.Queue("jobs", client=client).claims(ack_with_next=True)
    claim = await anext(claims)
    claim._acks.add(claim._holdings)  # as a worker's thread does at the end of a block
    await lose_session(peer, client, session=8)
    with pytest.raises(LockLost):
        await anext(claims)
    assert len(peer.asked(queues.Claim)) == 1


@pytest.mark.parametrize(("delay_s", "count"), [(0, 0), (2, 1)])
@connected(answers=CLAIMS, slow_call=1)
async def test_slow_deferred_acknowledgement_is_logged(
    peer: Peer, client: aio.Client, caplog, delay_s, count
):
    claims = aio.Queue("jobs", client=client).claims(ack_with_next=True)
    async with await anext(claims):
        peer.answers = nothing
    await peer.until(lambda _: bool(peer.of(queues.Ack)))
    await asyncio.sleep(delay_s)
    peer.send(*ok(peer.of(queues.Ack)[0]))
    await asyncio.sleep(0.1)
    assert caplog.text.count("slow_call operation=queue_ack name='jobs'") == count
    peer.answers = CLAIMS


def undecided(calls, undone):
    receipt = Receipt()
    receipt.add(lambda: undone.append(receipt))
    calls.settle_later(receipt)
    return receipt


async def test_next_call_cancels_the_timer_of_an_accepted_grant(monkeypatch):
    calls, fired = CallLoop(asyncio.get_running_loop(), threading.current_thread()), []
    monkeypatch.setattr(calls, "_on_settle_timer", lambda: fired.append(True))
    undecided(calls, []).is_accepted = True
    calls.start_calls()
    await asyncio.sleep(1)
    assert not fired


@pytest.mark.parametrize("is_concurrent", [False, True])
async def test_abandoned_grant_is_undone_within_5_ms_without_a_wake_up(is_concurrent):
    calls, undone = CallLoop(asyncio.get_running_loop(), threading.current_thread()), []
    undecided(calls, undone).is_accepted = True
    if not is_concurrent:
        calls.start_calls()
    abandoned = undecided(calls, undone)
    calls.start_calls()
    abandoned.is_accepted = False  # a second interrupt keeps its thread from waking the loop
    await asyncio.sleep(0.006)
    assert undone == [abandoned]


def runs_of_one(**more_columns):
    columns = {"deliveries": st.integers(1, 9), "headers": st.binary(), "keys": st.binary()} | more_columns
    return st.fixed_dictionaries(
        {
            "queue": st.integers(0, 9),
            "fence": st.integers(1, 2**63),
            "values": st.tuples(st.binary()).map(list),
        },
        optional={name: st.tuples(column).map(list) for name, column in columns.items()}
        | {"may_expire": st.just(True)},
    )


@given(runs_of_one(failures=st.lists(st.integers())))
def test_single_claim_has_the_same_fields_as_in_a_batch(run):
    assert [_only_item_in(run)] == list(_items_in(run))


@given(st.lists(runs_of_one(), max_size=3))
def test_claim_response_needs_only_the_fast_decoder(runs):
    frame = msgpack.packb([7, 0, runs])
    assert connection._decode_fast(frame) == tuple(decode_payload(frame)) == (7, 0, runs)


@pytest.mark.parametrize("length", [5, 500])  # the decoder caches short keys
def test_claim_response_with_a_malformed_key_is_a_framing_error(length):
    frame = msgpack.packb([7, 0, [{"k" * length: 1}]]).replace(b"kk", b"\xff\xff")
    with pytest.raises(FrameError):
        connection.decode_message(frame)
