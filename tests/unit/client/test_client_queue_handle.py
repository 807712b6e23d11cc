"""Queue handles: options, delays, deduplication keys and the end of a worker loop."""

import asyncio
import pickle
from typing import Any
from unittest import mock

import pytest

from raftcoord import aio
from raftcoord.objects.queue import operations as queues
from raftcoord.objects.queue.handles import declarations
from raftcoord.objects.queue.handles.declarations import InconsistentOptions
from raftcoord.objects.queue.options import Options
from raftcoord.objects.store.operations import Find
from raftcoord.protocol import sessions
from raftcoord.protocol.errors import (
    CallTimeout,
    Code,
    LockLost,
    NotHolder,
    OutcomeUnknown,
    QueueClosed,
    ValueTooLarge,
    WrongType,
)
from raftcoord.protocol.operation import BATCH_ITEMS_MAX
from raftcoord.protocol.values import pack_name, pack_value, unpack_value
from tests.support.fake_replica import (
    Peer,
    Request,
    answer,
    connected,
    lose_session,
    nothing,
    ok,
    scripted,
    waiting,
)

Q = b"\xa1q"


def named(peer: Peer) -> list[Options | None]:
    """Return the options that each operation carried, in order."""
    return [one.options for one in peer.asked(queues.Put, queues.Get, queues.Claim)]


@connected()
async def test_queue_handle_enforces_its_options_until_first_accepted(peer: Peer, client: aio.Client) -> None:
    await aio.Queue("q", client=client).put(1)
    assert named(peer) == [None]
    queue = aio.Queue("q", 3, client, retry_delay="2s", deliveries_max=4, dead_letter="dead")
    given = 3, 2000, 4, pack_name("dead")
    peer.answers = scripted({queues.Put: lambda r: answer(r, Code.CONFLICT, ["retry_delay_ms", 500])})
    with pytest.raises(
        InconsistentOptions, match=r"queue 'q': another client has set retry_delay to 0\.5 s, not 2 s"
    ):
        await queue.put(1)
    peer.answers = scripted({queues.Put: nothing, sessions.Cancel: nothing})
    with pytest.raises(OutcomeUnknown):
        await queue.put(1, "20ms")
    peer.answers = scripted({queues.Claim: lambda r: answer(r, Code.CONFLICT, ["dead_letters", Q])})
    with pytest.raises(ValueError, match="has set dead_letter to 'q', not 'dead'"):
        await queue.claim()
    peer.answers = scripted({queues.Get: lambda r: answer(r, Code.EMPTY)})
    with pytest.raises(CallTimeout):
        await queue.get(0)
    await queue.claim()
    copy = pickle.loads(pickle.dumps(queue))  # noqa: S301  # trusted data
    await copy.put(1)
    insisting, yielding = Options(*given), Options(*given, yields=True)
    assert named(peer)[1:] == [insisting, insisting, insisting, insisting, yielding, insisting]


@connected()
async def test_queue_options_are_enforced_once_per_client_not_per_handle(
    peer: Peer, client: aio.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(declarations, "ACCEPTED_MAX", 2)

    async def use(name: str, maxsize: int) -> bool:
        await aio.Queue(name, maxsize, client).put(1)
        (*_, options) = named(peer)
        assert options is not None
        return not options.yields

    assert await use("q", 3)
    assert not await use("q", 3)
    assert await use("q", 4)  # one process uses conflicting options
    assert not await use("q", 3)
    assert await use("r", 3)  # evicts the 4, which is the least recently used
    assert not await use("q", 3)
    assert await use("q", 4)
    async with aio.Client(peer.address, set_as_default=False) as other:
        await aio.Queue("q", 3, other).put(1)
    assert named(peer)[-1] == Options(3)


@connected()
async def test_queue_handle_sends_updated_options_after_configure(peer: Peer, client: aio.Client) -> None:
    queue = aio.Queue("q", 3, client)
    await queue.configure(9, retry_delay=2)
    await queue.put(1)
    assert queue.maxsize == 9
    assert peer.asked() == [
        queues.Configure(Q, Options(9, 2000)),
        queues.Put(Q, [b"\x01"], Options(9, 2000, yields=True)),
    ]


@connected()
async def test_queue_put_and_nack_validate_and_encode_delay_and_key(peer: Peer, client: aio.Client) -> None:
    queue = aio.Queue("q", client=client)
    peer.answers = scripted({queues.Put: lambda r: ok(r, 0 if r.operation.key else 7)})
    assert await queue.put(1, delay=0)
    assert not await queue.put(1, delay="2ms", key=5)
    await queue.put_many([1, 2], delay=0.0001)
    async with queue.claim() as claim:
        await claim.nack()
    async with queue.claim() as claim:
        await claim.nack("3s")
    puts = [(put.delay_ms, put.key) for put in peer.asked(queues.Put)]
    assert puts == [(0, None), (2, pack_name(5)), (1, None)]
    assert [nack.delay_ms for nack in peer.asked(queues.Nack)] == [None, 3000]
    count = len(peer.requests)
    for wrong in (-1, "soon", float("inf"), 1e12):
        with pytest.raises(ValueError, match="delay"):
            await queue.put(1, delay=wrong)
    with pytest.raises(TypeError):
        await queue.put(1, key=1.5)  # type: ignore[arg-type]
    assert len(peer.requests) == count


@connected(namespace="tests")
async def test_option_conflict_error_names_dead_letter_queue_without_namespace(
    peer: Peer, client: aio.Client
) -> None:
    queue = aio.Queue("q", client=client, deliveries_max=1, dead_letter="b")
    other = client.key_of("a")
    peer.answers = scripted({queues.Put: lambda r: answer(r, Code.CONFLICT, ["dead_letters", other])})
    with pytest.raises(InconsistentOptions, match="has set dead_letter to 'a', not 'b'"):
        await queue.put(1)


@pytest.mark.parametrize("error", [ValueError, SystemExit, asyncio.CancelledError])
@connected()
async def test_exception_in_claim_block_nacks_item(
    peer: Peer, client: aio.Client, error: type[BaseException]
) -> None:
    with pytest.raises(error):
        async with aio.Queue("q", client=client).claim():
            raise error
    nack = peer.requests[-1].operation
    assert (type(nack), nack.name, nack.fence, nack.delay_ms) == (queues.NackExplained, Q, 101, None)


@connected()
async def test_finished_or_lost_claim_cannot_be_entered_again(peer: Peer, client: aio.Client) -> None:
    claim = await aio.Queue("q", client=client).claim()
    async with claim:
        pass
    with pytest.raises(NotHolder):
        async with claim:
            pytest.fail("entered the block without holding the item")
    lost = await aio.Queue("q", client=client).claim()
    await lose_session(peer, client, session=(client.session_id or 0) + 1)
    with pytest.raises(LockLost):
        async with lost:
            pytest.fail("another worker may have the item")


@pytest.mark.parametrize("last", [Code.EMPTY, Code.CANCELLED, Code.CLOSED])
@connected()
async def test_claim_loop_ends_when_queue_is_empty_or_closed(
    peer: Peer, client: aio.Client, last: Code
) -> None:
    seen = []
    codes = iter([Code.OK, Code.OK, last])

    def claimed(request: Request) -> Any:
        code = next(codes)
        return ok(request, [request.sequence, b"\x05", 1]) if code is Code.OK else answer(request, code)

    peer.answers = scripted({queues.Claim: claimed})
    async for claim in aio.Queue("q", client=client).claims():
        async with claim:
            seen.append(claim.value)
    assert seen == [5, 5]


@connected()
async def test_claim_loop_ends_after_ack_finds_queue_closed(peer: Peer, client: aio.Client) -> None:
    peer.answers = scripted({queues.Ack: lambda r: answer(r, Code.NOT_HOLDER)})
    async for claim in aio.Queue("q", client=client).claims():
        with pytest.raises(QueueClosed):
            async with claim:
                pass
    assert len(peer.of(queues.Claim)) == 1


@connected()
async def test_claim_loop_raises_if_cluster_does_not_respond(peer: Peer, client: aio.Client) -> None:
    peer.answers = scripted({queues.Claim: nothing, sessions.Cancel: nothing})
    with pytest.raises(CallTimeout, match="not answered"):
        await anext(aio.Queue("q", client=client).claims("100ms"))


@connected()
async def test_claim_loop_continues_in_next_session(peer: Peer, client: aio.Client) -> None:
    peer.answers = scripted({queues.Claim: waiting})
    item = await peer.begun(anext(aio.Queue("q", client=client).claims()))
    peer.answers = scripted({queues.Ack: lambda r: answer(r, Code.NOT_HOLDER)})
    await lose_session(peer, client, session=8)
    claim = await item
    assert claim.value == "item"
    with pytest.raises(QueueClosed):
        await claim.ack()


@connected(answers=scripted({queues.Claim: lambda r: answer(r, Code.CONFLICT, ["deliveries_max", 0])}))
async def test_claim_rejects_dead_letter_queue_without_deliveries_max(client: aio.Client) -> None:
    queue = aio.Queue("q", client=client, dead_letter="dead")
    with pytest.raises(InconsistentOptions, match="raftcoord upgrade`, or pass a limit"):
        await queue.claim()


@connected()
async def test_put_uses_newer_operation_only_for_priority_headers_or_window(
    peer: Peer, client: aio.Client
) -> None:
    queue = aio.Queue[str]("q", client=client)
    await queue.put("plain", key="k", delay=1)
    await queue.put_many(["a", "b"], priority=9)
    await queue.put("once", key="k", once_for="1m", headers={"traceparent": "00-1"})
    plain, urgent, once = peer.asked(queues.Put, queues.PutLabelled)
    assert type(plain) is queues.Put
    assert (urgent.priority, urgent.headers, urgent.once_for_ms) == (9, None, 0)
    assert (once.priority, unpack_value(once.headers), once.once_for_ms) == (
        0,
        {"traceparent": "00-1"},
        60_000,
    )


@pytest.mark.parametrize(
    ("arguments", "error", "text"),
    [
        ({"priority": 10}, ValueError, "priority must be between 0 and 9, not 10"),
        ({"priority": "high"}, TypeError, "priority must be an int, not str"),
        ({"once_for": "1h"}, ValueError, "once_for requires a deduplication key"),
        ({"headers": "a=b"}, TypeError, "headers must be a dict of strings, not str"),
        ({"headers": {"a": 1}}, TypeError, "header names and values must be strings, not 1"),
        ({"headers": {"a": "x" * 20_000}}, ValueTooLarge, "headers are 20006 bytes; the limit is 16384"),
    ],
)
@connected()
async def test_put_rejects_invalid_priority_or_headers_before_sending(
    peer: Peer, client: aio.Client, arguments: dict[str, Any], error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text):
        await aio.Queue("q", client=client).put("item", **arguments)
    assert not peer.asked(queues.Put, queues.PutLabelled)


@connected()
async def test_batch_get_requests_more_after_full_response(peer: Peer, client: aio.Client) -> None:
    answers = iter([[b"\x01"] * BATCH_ITEMS_MAX, [b"\x02"]])
    peer.answers = scripted({queues.Get: lambda request: ok(request, next(answers))})
    assert await aio.Queue("q", client=client).get(batch=True) == [1] * BATCH_ITEMS_MAX + [2]


@connected()
async def test_undone_claim_takes_next_item_when_awaited_again(peer: Peer, client: aio.Client) -> None:
    """As happens when the waiting thread is interrupted."""
    blobs = iter([b"\x01", b"\x02"])
    peer.answers = scripted({queues.Claim: lambda r: ok(r, [100 + r.sequence, next(blobs), 1])})
    claim = aio.Queue("q", client=client).claim()
    assert (await claim).value == 1
    claim._forget_item()
    assert (await claim).value == 2


LETTER = [pack_value({"id": 7}), 5, pack_value({"from": "web"}), pack_name("k"), 2, 1500]
PLAIN = [pack_value("no job"), 0, None, None, 0, None]


@connected()
async def test_queue_items_paginates_and_decodes_values_lazily(peer: Peer, client: aio.Client) -> None:
    pages = iter([[[1, 0, 7, 0], [LETTER]], [None, [PLAIN]]])
    peer.answers = scripted({queues.Items: lambda request: ok(request, next(pages))})
    first, second = [item async for item in aio.Queue("q", client=client, type=dict[str, int]).items()]
    assert [one.after for one in peer.asked(queues.Items)] == [None, queues.Place(1, 0, 7)]
    assert (first.value, first.priority, first.headers, first.key) == ({"id": 7}, 5, {"from": "web"}, "k")
    assert (first.deliveries, first.due_in_s) == (2, 1.5)
    with pytest.raises(WrongType):  # raised only when the value is accessed
        _ = second.value
    assert second.plain == "no job"
    assert repr(second) == "<QueueItem 'no job'>"


def entry(kind: str, dead_letters: bytes | None) -> list[Any]:
    return [Q, kind, 0, 0, [], 0, None, [], 0, dead_letters, None, None]


@connected()
async def test_queue_dead_letters_returns_configured_dead_letter_queue(
    peer: Peer, client: aio.Client
) -> None:
    found: list[Any] = []
    peer.answers = scripted({Find: lambda request: ok(request, found)})
    queue = aio.Queue("q", client=client, type=str)
    assert await queue.dead_letters() is None
    mine = aio.Queue("q", client=client, deliveries_max=2, dead_letter="mine")
    letters = await mine.dead_letters()
    assert letters is not None
    assert letters.name == "mine"
    found[:] = [entry("locks", None), entry("queues", pack_name("theirs"))]
    letters = await mine.dead_letters()
    assert letters is not None
    assert letters.name == "theirs"
    found[1][0] = pack_name(("apart", "q"))
    apart = aio.Client(client.address, namespace="apart", set_as_default=False)
    with (
        mock.patch.object(apart, "request", client.request),
        pytest.raises(ValueError, match="outside this client's namespace"),
    ):
        await aio.Queue("q", client=apart).dead_letters()
