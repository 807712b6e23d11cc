"""Sending, acknowledging, cancelling, undoing and retrying calls, against one fake replica."""

import asyncio
import random
from typing import Any

import pytest

from raftcoord import aio
from raftcoord.client.session.call import Call
from raftcoord.client.session.state import SessionState
from raftcoord.objects.event import operations as events
from raftcoord.objects.lock import operations as locks
from raftcoord.objects.lock.operations import Acquire
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.variable import operations as variables
from raftcoord.objects.variable.operations import Set
from raftcoord.protocol import sessions
from raftcoord.protocol.errors import (
    CallTimeout,
    ClientClosed,
    Code,
    NoAnswer,
    NotHolder,
    OutcomeUnknown,
    QueueClosed,
    RaftcoordError,
    StoreFull,
    ValueTooLarge,
    WrongType,
)
from raftcoord.protocol.operation import BATCH_ITEMS_MAX
from raftcoord.protocol.values import pack_value
from tests.support.fake_replica import (
    Answers,
    Peer,
    Request,
    answer,
    connected,
    granted,
    nothing,
    ok,
    scripted,
    waiting,
)


@connected(answers=nothing)
async def test_concurrent_calls_are_pipelined_on_one_connection(peer: Peer, client: aio.Client) -> None:
    variable = aio.Variable("x", client)
    sets = [asyncio.ensure_future(variable.set(value)) for value in range(5)]
    await peer.until(lambda peer: len(peer.requests) == 5)
    assert [request.acked for request in peer.requests] == [0] * 5
    for request in reversed(peer.requests):  # responses may arrive in any order
        peer.send(*ok(request, 1))
    await asyncio.gather(*sets)
    peer.answers = granted
    await variable.set(5)
    assert peer.requests[-1].acked == 5


@connected(answers=scripted({queues.Get: lambda r: ok(r, [pack_value("item")])}))
async def test_dequeued_item_is_confirmed_without_further_call(peer: Peer, client: aio.Client) -> None:
    assert await aio.Queue("q", client=client).get() == "item"
    await peer.until(lambda peer: bool(peer.of(sessions.Confirm)))
    get, confirm = peer.requests
    assert confirm.acked == [get.sequence, get.sequence]


@connected(answers=scripted({queues.Get: lambda r: ok(r, [b"\x01"])}))
async def test_item_confirmation_is_piggybacked_once_on_next_write(peer: Peer, client: aio.Client) -> None:
    queue, variable = aio.Queue("q", client=client), aio.Variable("x", client)
    assert await queue.get() == 1
    await variable.set(1)
    await variable.set(2)
    assert [request.acked for request in peer.requests] == [0, [1, 1], 2]
    assert not peer.of(sessions.Confirm)


@connected(answers=scripted({events.Wait: waiting}))
async def test_event_wait_piggybacks_confirmation_of_previous_wait(peer: Peer, client: aio.Client) -> None:
    event = aio.Event("e", client)
    served: list[int] = []
    for sequence in (1, 2):
        pending = asyncio.ensure_future(event.wait())
        await peer.until(lambda peer: len(peer.requests) > len(served))
        served.append(sequence)
        peer.send([sequence, int(Code.OK), None])
        assert await pending
    assert [request.acked for request in peer.requests] == [0, [1, 1]]
    peer.answers = ok  # a read bypasses the log, so its acknowledgements are sent again
    assert await event.wait()
    await aio.Variable("x", client).set(1)
    assert [request.acked for request in peer.requests[2:]] == [[2, 2], [3, 2]]


@connected(answers=scripted({queues.Get: lambda r: ok(r, [b"\x01"]), events.Wait: ok}))
async def test_item_confirmation_is_not_piggybacked_on_read(peer: Peer, client: aio.Client) -> None:
    assert await aio.Queue("q", client=client).get() == 1
    assert await aio.Event("e", client).wait()
    await peer.until(lambda peer: bool(peer.of(sessions.Confirm)))
    assert [request.acked for request in peer.requests[:2]] == [0, 1]
    assert peer.of(sessions.Confirm)[0].acked[1:] == [1]


@connected(answers=scripted({events.Wait: waiting}))
async def test_completed_waits_are_confirmed_in_one_batch(peer: Peer, client: aio.Client) -> None:
    events = [aio.Event(number, client) for number in range(150)]
    pending = [asyncio.ensure_future(event.wait()) for event in events]
    await peer.until(lambda peer: len(peer.requests) == 150)
    peer.send(*([request.sequence, int(Code.OK), None] for request in list(peer.requests)))
    await asyncio.gather(*pending)
    await peer.until(lambda peer: bool(peer.of(sessions.Confirm)))
    assert len(peer.of(sessions.Confirm)[0].acked) == 151


@connected(
    answers=scripted({variables.Get: waiting, sessions.Cancel: lambda r: ok(r, [int(Code.CANCELLED), None])})
)
async def test_timed_out_wait_sends_cancel(peer: Peer, client: aio.Client) -> None:
    with pytest.raises(CallTimeout, match="variable 'x'"):
        await aio.Variable("x", client).get("20ms")
    assert peer.asked() == [variables.Get(b"\xa1x"), sessions.Cancel(1)]


@connected(
    answers=scripted({queues.Get: waiting, sessions.Cancel: lambda r: ok(r, [0, [pack_value("late")]])})
)
async def test_wait_granted_before_its_cancel_returns_grant(peer: Peer, client: aio.Client) -> None:
    assert await aio.Queue("q", client=client).get("20ms") == "late"
    lock = aio.Lock("l", client)
    peer.answers = scripted({locks.Acquire: waiting, sessions.Cancel: lambda r: ok(r, [0, [9, [b"\xa1l"]]])})
    assert await lock.acquire(timeout="20ms")
    assert lock.fence == 9
    assert not peer.of(sessions.Return)


@connected(
    answers=scripted(
        {
            queues.Get: lambda r: answer(r, Code.EMPTY),
            queues.Put: lambda r: answer(r, Code.FULL),
            variables.Get: lambda r: answer(r, Code.UNSET),
            locks.Acquire: lambda r: answer(r, Code.HELD),
        }
    )
)
async def test_zero_timeout_call_fails_without_waiting_on_server(peer: Peer, client: aio.Client) -> None:
    queue, lock, variable = aio.Queue("q", 2, client), aio.Lock("l", client), aio.Variable("x", client)
    with pytest.raises(CallTimeout, match="queue 'q'"):
        await queue.get(0)
    with pytest.raises(CallTimeout, match="full"):
        await queue.put(1, timeout=0)
    with pytest.raises(CallTimeout, match="not set"):
        await variable.get(0)
    assert not await lock.acquire(blocking=False)
    assert not await lock.acquire(timeout="0s")
    with pytest.raises(ValueError, match="timeout"):
        await lock.acquire(blocking=False, timeout=1)
    assert not any(operation.wait for operation in peer.asked())


@connected(answers=scripted({variables.Set: nothing}))
async def test_timed_out_write_raises_outcome_unknown_and_sends_cancel(
    peer: Peer, client: aio.Client
) -> None:
    with pytest.raises(OutcomeUnknown):
        await aio.Variable("x", client).set(1, timeout="20ms")
    await peer.until(lambda peer: bool(peer.of(sessions.Cancel)))
    assert peer.asked(sessions.Cancel) == [sessions.Cancel(1)]


@connected(answers=nothing, timeout="50ms")
async def test_client_default_timeout_applies_to_calls_without_timeout(client: aio.Client) -> None:
    variable, queue = aio.Variable("x", client), aio.Queue("q", client=client)
    outcomes = await asyncio.gather(variable.set(1), queue.qsize(), variable.add(1), return_exceptions=True)
    assert [type(outcome) for outcome in outcomes] == [OutcomeUnknown, NoAnswer, OutcomeUnknown]


@connected(
    answers=scripted(
        {queues.Get: nothing, sessions.Cancel: lambda r: ok(r, [0, [b"\x01"]]), sessions.Return: nothing}
    )
)
async def test_cancelled_get_returns_items_without_confirming_them(peer: Peer, client: aio.Client) -> None:
    getting = await peer.begun(aio.Queue("q", client=client).get())
    getting.cancel()
    await peer.until(lambda peer: bool(peer.of(sessions.Return)))
    returning = peer.of(sessions.Return)[0]
    assert returning.operation == sessions.Return(1)
    variable = aio.Variable("x", client)
    await variable.set(1)
    for request in peer.requests:
        assert request.acked == 0, f"{request} confirms the items that are being returned"
    peer.send(*ok(returning, 1))
    await variable.set(2)
    await variable.set(3)
    assert peer.requests[-1].acked == [5, 1]


@connected(answers=scripted({queues.Get: lambda r: answer(r, Code.TOO_LARGE, "too much")}))
async def test_items_too_large_for_response_are_returned_to_queue(peer: Peer, client: aio.Client) -> None:
    with pytest.raises(ValueTooLarge):
        await aio.Queue("q", client=client).get(batch=True)
    await peer.until(lambda peer: bool(peer.of(sessions.Return)))
    assert peer.of(sessions.Return)[0].acked == 0


@connected()
async def test_batch_get_keeps_first_page_if_next_request_is_denied(peer: Peer, client: aio.Client) -> None:
    parts = iter([(Code.OK, [pack_value(number) for number in range(BATCH_ITEMS_MAX)]), (Code.DENIED, "")])
    peer.answers = scripted({queues.Get: lambda request: answer(request, *next(parts))})
    assert await aio.Queue("q", client=client).get(batch=True) == [*range(BATCH_ITEMS_MAX)]


@connected()
async def test_invalid_or_oversized_value_is_rejected_before_sending(peer: Peer, client: aio.Client) -> None:
    variable, queue = aio.Variable("x", client), aio.Queue("q", client=client)
    with pytest.raises(TypeError, match="complex"):
        await variable.set(1j)
    with pytest.raises(ValueTooLarge):
        await variable.set(b"x" * 2_000_000)
    with pytest.raises(ValueTooLarge):
        await queue.put_many([b"x" * 1_000_000] * 9)
    with pytest.raises(TypeError, match="str"):
        await variable.add("1")  # type: ignore[arg-type]
    await queue.put_many([])
    assert peer.requests == []


@pytest.mark.parametrize(
    ("code", "error", "text"),
    [
        (Code.WRONG_TYPE, WrongType, ""),
        (Code.CLOSED, QueueClosed, ""),
        (Code.NOT_HOLDER, NotHolder, ""),
        (Code.TOO_LARGE, ValueTooLarge, ""),
        (99, RaftcoordError, ""),
        (
            Code.STORE_FULL,
            StoreFull,
            " was not changed: the store is full; delete data, or have the quota raised",
        ),
    ],
)
@connected()
async def test_error_codes_raise_exceptions_naming_object_without_retry(
    peer: Peer, client: aio.Client, code: int, error: type[Exception], text: str
) -> None:
    peer.answers = lambda request: [[request.sequence, int(code), None]]
    with pytest.raises(error, match=f"variable 'x'{text}"):
        await aio.Variable("x", client).add(1)
    assert len(peer.of(variables.Add)) == 1, "the call was retried"


@connected()
async def test_compare_and_set_returns_false_on_conflict(peer: Peer, client: aio.Client) -> None:
    variable = aio.Variable("x", client)
    assert await variable.compare_and_set(1, 2)
    assert await variable.compare_and_set(value=3, revision=7)
    peer.answers = lambda request: answer(request, Code.CONFLICT, [b"\x09", 4])
    assert not await variable.compare_and_set(aio.UNSET, 4)
    assert [operation.condition for operation in peer.asked()] == [b"\x01", 7, None]
    peer.answers = granted


@connected()
async def test_variable_watch_resumes_from_last_seen_revision(peer: Peer, client: aio.Client) -> None:
    def changes(request: Request) -> Answers:
        payloads: dict[int, Any] = {0: [pack_value("a"), 4], 4: [None, 0]}
        seen = request.operation.seen_revision
        second_round = len(peer.requests) == 3
        return ok(request, [pack_value("b"), 9] if second_round else payloads[seen])

    peer.answers = scripted({variables.Watch: changes})
    seen = []
    async for change in aio.Variable("x", client).watch(timeout="5s"):
        seen.append(tuple(change))
        if len(seen) == 3:
            break
    assert seen == [("a", 4), (aio.UNSET, 0), ("b", 9)]


@connected(answers=scripted({queues.Get: lambda r: ok(r, [b"\x01"]), locks.Acquire: waiting}))
async def test_client_close_confirms_items_and_closes_session(peer: Peer, client: aio.Client) -> None:
    variable = aio.Variable("x", client)
    hanging = await peer.begun(aio.Lock("l", client).acquire())
    assert await aio.Queue("q", client=client).get() == 1
    await client.close()
    last = peer.requests[-1]
    assert (last.operation, last.acked) == (sessions.CloseSession(), [2, 2])
    with pytest.raises(RaftcoordError):
        await hanging
    with pytest.raises(ClientClosed):
        await variable.set(1)
    await client.close()


# Session bookkeeping.


OPEN, WAITING, ANSWERED, DONE = "open", "waiting", "answered", "done"


def test_resent_call_carries_no_piggybacked_confirmation() -> None:
    state, taken, repeated = SessionState(), Call(Acquire([b"l"]), True), Call(Set(b"v", b"\x01"), False)
    state.begin_send(taken)
    state.register(taken)
    state.begin_send(repeated)
    state.grant(taken, Code.OK, None)
    state.acknowledge(taken)
    assert state.begin_send(repeated) == 1  # the first copy may be the one that is applied
    assert state.begin_send(Call(Set(b"v", b"\x01"), False)) == [1, 1]


@pytest.mark.parametrize("seed", range(30))
def test_session_state_tracks_open_calls_and_ack_floor_like_model(seed: int) -> None:
    rng = random.Random(seed)
    state = SessionState()
    calls: dict[Call, str] = {}

    def some(*conditions: str) -> Call | None:
        fitting = [call for call, condition in calls.items() if condition in conditions]
        return rng.choice(fitting) if fitting else None

    for _ in range(200):
        step = rng.choice(("assign", "register", "finish", "acknowledge"))
        if step == "assign":
            operation = rng.choice((Set(b"v", b"\x01"), Acquire([b"l"])))
            call = Call(operation, operation.waits)
            state.assign(call)
            calls[call] = OPEN
        elif step == "register" and (waiting := some(OPEN)) is not None and waiting.wait:
            state.register(waiting)
            calls[waiting] = WAITING
        elif step == "finish" and (answered := some(OPEN, WAITING)) is not None:
            state.grant(answered, Code.OK, None)
            calls[answered] = ANSWERED
        elif step == "acknowledge" and (done := some(ANSWERED)) is not None:
            state.acknowledge(done)
            calls[done] = DONE
        by_sequence = {call.sequence: (call, condition) for call, condition in calls.items()}
        keeps_floor = [n for n, (call, how) in by_sequence.items() if how != DONE and not call.registered]
        assert list(by_sequence) == list(range(1, state.last_sequence + 1))
        assert state.floor == min(keeps_floor, default=state.last_sequence + 1) - 1
        assert state.has_unanswered == (OPEN in calls.values())
        assert [call.sequence for call in state.open_calls()] == [
            n for n, (_, how) in by_sequence.items() if how != DONE
        ]
        assert [call.sequence for call in state.calls_to_resend()] == [
            n for n, (_, how) in by_sequence.items() if how in (OPEN, WAITING)
        ]
        for number, (call, how) in by_sequence.items():
            assert (state.find(number) is call) == (how in (OPEN, WAITING))
            assert state.is_open(call) == (how != DONE)
        assert set(state.to_confirm) == {
            n for n, (call, how) in by_sequence.items() if how == DONE and call.registered
        }
