"""`Fenced`: the state machine checks a write's fencing tokens, and checks them again after a wait."""

import msgspec
import pytest

from raftcoord.machine import serving
from raftcoord.objects.barrier.operations import Arrive
from raftcoord.objects.limit.operations import Take
from raftcoord.objects.lock.operations import Acquire, Release
from raftcoord.objects.queue import operations as queue
from raftcoord.objects.schedule.operations import Definition, Run
from raftcoord.objects.variable import operations as variable
from raftcoord.protocol.errors import Code
from raftcoord.protocol.fenced import HELD_TOKENS_MAX, Fenced, Guards, TokenRange, ranges_of
from raftcoord.protocol.operation import without_waiting
from raftcoord.protocol.quota import QuotaState, SetFullness
from raftcoord.protocol.requests import (
    ReceivedRequest,
    request_decoder,
    tag_of,
    validate_operation,
    version_needed,
)
from raftcoord.protocol.sessions import Cancel, CloseSession, ExpireSessions
from raftcoord.protocol.values import VALUE_BYTES_MAX, VERSION_MARKER, pack_name
from raftcoord.protocol.versions import HELD_TOKENS_SINCE
from raftcoord.server.proposals.apply_cost import ApplyCosts
from simulator.checks.probe import size_of_store
from tests.support.machine_harness import Harness, by_leader, upgraded

X, Y, ONE = pack_name("x"), pack_name("y"), b"\x01"
ADD = variable.Add(X, ONE)


class Holder:
    """A session that holds three grants with consecutive tokens."""

    def __init__(self):
        self.harness = upgraded(Harness(), HELD_TOKENS_SINCE)
        self.client, self.other = self.harness.open(), self.harness.open()
        self.tokens = [self.client.send(Acquire([pack_name(n)]))[1][0] for n in range(3)]

    def fenced(self, write):
        return Fenced(write, Guards(ranges_of(self.tokens)))

    def write(self, write):
        return self.client.send(self.fenced(write))

    def lose(self, index=1):
        assert self.client.send(Release(self.tokens[index]))[0] == Code.OK
        return Code.FENCED, self.tokens[index]

    def restore(self):
        size_bytes = self.harness.machine.store_bytes
        self.harness.restore()
        assert self.harness.machine.store_bytes == size_bytes == size_of_store(self.harness.machine)

    def completed(self):
        return [(code, payload) for _, _, code, payload in self.harness.take_completed()]


@pytest.fixture
def holder():
    return Holder()


@pytest.mark.parametrize("index", range(3))
def test_write_needs_every_token(holder, index):
    assert holder.write(ADD)[1][0] == ONE
    refusal = holder.lose(index)
    assert holder.write(ADD) == refusal
    assert holder.harness.ask(variable.Get(X))[1][0] == ONE


def test_token_of_another_session_is_not_held(holder):
    assert holder.other.send(holder.fenced(ADD)) == (Code.FENCED, holder.tokens[0])


def test_retry_gets_the_first_result_after_the_loss(holder):
    result, sequence = holder.write(ADD), holder.client.sequence
    holder.lose()
    assert holder.client.repeat(sequence, holder.fenced(ADD)) == result


def test_tokens_are_checked_before_the_quota(holder):
    holder.harness.apply(by_leader(SetFullness(max(QuotaState))))
    assert holder.write(variable.Set(X, ONE))[0] == Code.STORE_FULL
    assert holder.write(variable.Delete(X))[0] == Code.OK
    refusal = holder.lose()
    assert holder.write(variable.Set(X, ONE)) == refusal


@pytest.mark.parametrize("restores", [False, True])
@pytest.mark.parametrize("loses", [False, True])
def test_put_that_waits_for_room_is_checked_again(holder, loses, restores):
    holder.other.send(queue.Put(X, [ONE], queue.Options(maxsize=1)))
    assert holder.write(queue.Put(X, [b"\x02"]))[0] == Code.WAITING
    assert holder.other.send(queue.Put(X, [b"\x03"]))[0] == Code.WAITING
    expected = [holder.lose(), (Code.OK, 1)] if loses else [(Code.OK, 1)]
    if restores:
        holder.restore()
    holder.other.send(queue.Get(X, 1))
    assert holder.completed() == expected
    assert holder.other.send(queue.Get(X, 1)) == (Code.OK, [b"\x03" if loses else b"\x02"])
    holder.restore()


@pytest.mark.parametrize("loses", [False, True])
@pytest.mark.parametrize(
    "take", [queue.Get(X, 1), queue.Claim(X), queue.ClaimMany([X], 1, []), queue.ClaimMany([Y, X], 1, [])]
)
def test_take_that_waits_for_an_item_is_checked_again(holder, take, loses):
    assert holder.write(take)[0] == Code.WAITING
    if loses:
        holder.lose()
    holder.restore()
    holder.other.send(queue.Put(X, [ONE]))
    assert [code for code, _ in holder.completed()] == [Code.FENCED if loses else Code.OK]
    assert holder.other.send(queue.Get(X, 1, wait=False))[0] == (Code.OK if loses else Code.EMPTY)
    holder.restore()


def test_refused_wait_for_a_permit_takes_no_permit(holder):
    take = Take(name=X, limit=1, per_ms=100, cost=1, wait_ms_max=1000)
    assert [holder.write(take)[0] for _ in range(2)] == [Code.OK, Code.WAITING]
    refusal = holder.lose()
    holder.restore()
    holder.harness.let_pass(100)
    assert holder.completed() == [refusal]
    assert holder.other.send(take)[0] == Code.OK


@pytest.mark.parametrize("restores", [False, True])
def test_one_batch_checks_a_bounded_number_of_tokens_for_permits(holder, monkeypatch, restores):
    monkeypatch.setattr(serving, "SERVED_PER_BATCH_MAX", 20)
    holder.other.send(queue.Put(Y, [ONE] * 1000))
    holder.tokens = [claim[1] for claim in holder.client.send(queue.ClaimMany([Y], 1000, []))[1]]
    holder.other.send(Take(name=X, limit=100, per_ms=100, cost=100, wait_ms_max=1000))
    take = Take(name=X, limit=100, per_ms=100, cost=1, wait_ms_max=1000)
    assert [holder.write(take)[0] for _ in range(30)] == [Code.WAITING] * 30
    checked, first_missing = [], Guards.first_missing
    monkeypatch.setattr(Guards, "first_missing", lambda *given: checked.append(1) or first_missing(*given))
    holder.harness.let_pass(50)
    assert len(checked) == 3  # each costs as much as 10 items
    while holder.harness.machine.waiter_count:
        assert holder.harness.machine.next_deadline_ms() <= holder.harness.now_ms
        if restores:
            holder.restore()
        holder.harness.let_pass(0)
    completed = holder.harness.take_completed()
    assert completed == sorted(completed)
    assert [code for _, _, code, _ in completed] == [Code.OK] * len(checked) == [Code.OK] * 30


@pytest.mark.parametrize("take", [queue.Get(X, 1), queue.Claim(X), queue.ClaimRuns([Y, X], 1, [])])
def test_overfull_store_keeps_no_wait_with_many_ranges_but_still_drains(holder, take):
    large = Fenced(take, Guards((TokenRange(holder.tokens[0], 1),) * 1000))
    assert holder.client.send(large)[0] == Code.WAITING
    holder.other.send(queue.Put(X, [ONE, ONE]))
    holder.harness.apply(by_leader(SetFullness(QuotaState.OVERFULL)))
    assert holder.client.send(large)[0] == Code.OK
    assert holder.client.send(large)[0] == Code.STORE_FULL
    assert holder.client.send(Fenced(without_waiting(take), large.guards))[0] == Code.EMPTY
    assert holder.write(take)[0] == Code.WAITING
    holder.restore()


@pytest.mark.parametrize("wait", [Arrive(X, 2), Run(X, Definition(Y, "every 1000", 0, X, X))])
def test_fenced_wait_that_is_not_checked_again_survives_a_snapshot(holder, wait):
    assert holder.write(wait)[0] == Code.WAITING
    holder.restore()
    assert holder.client.send(Cancel(holder.client.sequence))[1][0] == Code.CANCELLED
    holder.restore()


@pytest.mark.parametrize("ends_session", [False, True])
def test_fenced_wait_can_be_withdrawn(holder, ends_session):
    holder.write(queue.Get(X, 1))
    holder.client.send(CloseSession() if ends_session else Cancel(holder.client.sequence))
    assert holder.harness.machine.waiter_count == 0
    holder.restore()


def test_fenced_write_does_not_overtake_deferred_waiters(holder, monkeypatch):
    monkeypatch.setattr(serving, "SERVED_PER_BATCH_MAX", 0)
    for _ in range(5):
        holder.other.send(queue.Get(X, 1))
    holder.other.send(queue.Put(X, [ONE] * 6))
    assert holder.write(queue.Get(X, 1, wait=False))[0] == Code.BUSY


def test_cost_estimate_counts_the_tokens_and_the_write(holder):
    costs, put = ApplyCosts(holder.harness.machine), queue.Put(X, [ONE] * 100)
    assert costs.cost_us(Fenced(put, Guards())) == costs.cost_us(put) > 0
    assert costs.cost_us(Fenced(ADD, Guards((TokenRange(1, HELD_TOKENS_MAX),)))) > 1000


def test_fenced_write_needs_its_own_version_and_the_version_of_its_values():
    assert version_needed(Fenced(ADD, Guards())) == HELD_TOKENS_SINCE
    assert version_needed(Fenced(variable.Set(X, bytes((VERSION_MARKER, 99, 1))), Guards())) == 99


def test_consecutive_tokens_share_a_range():
    assert ranges_of([9, 3, 1, 2, 2, 7, 8, 5]) == (TokenRange(1, 3), TokenRange(5, 1), TokenRange(7, 3))


@pytest.mark.parametrize(
    ("write", "guards", "code"),
    [
        *(
            (write, {}, Code.MALFORMED)
            for write in (variable.Get(X), Acquire([X]), Release(1), CloseSession())
        ),
        *((write, {}, Code.UNKNOWN_OPERATION) for write in (ExpireSessions([]), Fenced(ADD, Guards()), None)),
        (variable.Set(X, b"v" * (VALUE_BYTES_MAX + 1)), {}, Code.TOO_LARGE),
        *((ADD, guards, Code.MALFORMED) for guards in ([], None, {"other": 1}, {"held": [1]})),
        *((ADD, {"held": [tokens]}, Code.MALFORMED) for tokens in ([1], [1, 0], [-1, 1], [1, 2**62])),
        (ADD, {"held": [[1, HELD_TOKENS_MAX], [1, 1]]}, Code.MALFORMED),
    ],
    ids=lambda value: type(value).__name__,
)
def test_invalid_fenced_write_is_rejected_before_the_log(holder, write, guards, code):
    requests = holder.harness.machine.requests
    packed = msgspec.msgpack.encode([1, 0, [tag_of(Fenced), write, guards]])
    assert type(request_decoder(requests)(packed)) is not ReceivedRequest
    assert validate_operation(msgspec.msgpack.decode(packed)[2], requests).code == code
