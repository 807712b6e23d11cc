"""The last failure of a queue item in the state machine, and `Move`, which requeues dead letters."""

from typing import Any

import pytest

from raftcoord.machine import session_cleanup
from raftcoord.objects.queue import operations as ops
from raftcoord.protocol.cluster import RaiseVersion, SetEpoch
from raftcoord.protocol.errors import Code
from raftcoord.protocol.frames import FRAME_BYTES_MAX
from raftcoord.protocol.operation import RESULT_BYTES_MAX
from raftcoord.protocol.quota import QuotaState, SetFullness
from raftcoord.protocol.sessions import CLIENT_NAME_BYTES_MAX, CloseSession, Return
from raftcoord.protocol.values import VALUE_BYTES_MAX
from tests.support.machine_harness import Client, Harness, by_leader

Q, DEAD = b"q", b"dead"
REASON = ops.Reason(b"KeyError", b"'id'", b"frames")
ONE_DELIVERY = ops.Options(deliveries_max=1, dead_letters=DEAD)


@pytest.fixture
def worker(harness: Harness) -> Client:
    harness.apply(by_leader(RaiseVersion(5, "0.5.0")))
    return harness.open()


def fail(client: Client, reason: ops.Reason = REASON) -> None:
    fence = client.send(ops.Claim(Q))[1][0]
    assert client.send(ops.NackExplained(Q, fence, 0, reason)) == (Code.OK, None)


def failures(harness: Harness, name: bytes = Q) -> list[Any]:
    """Return each waiting item's failure, after a snapshot restore that must not change the store's size."""
    size_bytes = harness.machine.store_bytes
    harness.restore()
    assert harness.machine.store_bytes == size_bytes
    return [item[7] if item[7:] else None for item in harness.ask(ops.ItemsExplained(name, 100))[1][1]]


def test_queue_item_failure_is_returned_only_by_explained_operations(
    harness: Harness, worker: Client
) -> None:
    worker.send(ops.PutLabelled(Q, [b"a"], headers=b"h"))
    fail(worker)
    harness.let_pass(70)
    failure = ["nack", 70, worker.session, b"c1", b"KeyError", b"'id'", b"frames"]
    assert failures(harness) == [failure]
    assert harness.ask(ops.Items(Q, 1))[1][1] == [ops.ListedItem(b"a", 0, b"h", None, 1, None)]
    for claim, expected in (
        (ops.ClaimLabelled(Q), [b"a", 2, b"h"]),
        (ops.ClaimExplained(Q), [b"a", 2, b"h", failure]),
        (ops.ClaimMany([Q], 5, []), [b"a", 2, b"h"]),
        (ops.ClaimManyExplained([Q], 5, []), [b"a", 2, b"h", failure]),
    ):
        result = worker.send(claim)[1]
        assert (result[0][2:] if isinstance(claim, ops.ClaimMany) else result[1:]) == expected
        harness.restore()
        assert worker.send(Return(worker.sequence)) == (Code.OK, 1)  # which is not a failure


def test_queue_item_failure_age_includes_cluster_outages(harness: Harness, worker: Client) -> None:
    for epoch_ms in (1000, 3000):
        harness.apply(by_leader(SetEpoch(epoch_ms, after_outage=True)))
    worker.send(ops.Put(Q, [b"a"]))
    fail(worker)
    harness.apply(by_leader(SetEpoch(8000, after_outage=True)))
    harness.machine.clock = lambda: 40  # only reads may use it
    assert harness.ask(ops.ItemsExplained(Q, 1))[1][1][0][7][1] == 5040
    assert worker.send(ops.ClaimExplained(Q))[1][4][1] == 5000


def test_session_end_is_recorded_as_queue_item_failure(harness: Harness, worker: Client) -> None:
    worker.send(ops.Put(Q, [b"a", b"b"], ONE_DELIVERY))
    other = harness.open()
    for client in (worker, other):
        client.send(ops.Claim(Q))
    harness.expire(worker)
    other.send(CloseSession())
    assert failures(harness, DEAD) == [
        ["session_expired", 0, worker.session, b"c1", b"", b"", b""],
        ["session_ended", 0, other.session, b"c2", b"", b"", b""],
    ]


def test_multi_batch_session_cleanup_records_failure_for_each_claim(
    harness: Harness, worker: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_cleanup, "RELEASED_PER_BATCH_MAX", 1)
    worker.send(ops.Put(Q, [b"a", b"b"]))
    for name in (Q, Q, b"empty", b"empty"):
        worker.send(ops.Claim(name))
    harness.expire(worker)
    for _ in range(3):
        harness.restore()
        harness.let_pass(0)
    assert [failure[:4] for failure in failures(harness)] == [
        ["session_ended", 0, worker.session, b""],
        ["session_expired", 0, worker.session, b"c1"],
    ]


def test_queue_item_failures_are_not_recorded_before_version_5(harness: Harness) -> None:
    harness.apply(by_leader(RaiseVersion(4, "0.4.0")))
    one, two = harness.open(), harness.open()
    one.send(ops.Put(Q, [b"a", b"b"]))
    two.send(ops.Claim(Q))
    one.send(ops.Nack(Q, one.send(ops.Claim(Q))[1][0], 0))
    harness.expire(two)
    assert harness.ask(ops.ItemsExplained(Q, 1)) == (Code.UPGRADE_NEEDED, None)
    harness.apply(by_leader(RaiseVersion(5, "0.5.0")))
    assert failures(harness) == [None, None]


@pytest.mark.parametrize("state", [QuotaState.FULL, QuotaState.OVERFULL])
def test_queue_item_failure_counts_toward_quota_and_is_dropped_when_full(
    harness: Harness, worker: Client, state: QuotaState
) -> None:
    worker.send(ops.Put(Q, [b"a"]))
    fail(worker, ops.NO_REASON)
    queue = harness.machine._context.kinds["queues"].table[Q]
    size_bytes = queue.size_bytes
    fail(worker, ops.Reason(message=b"x" * ops.REASON_BYTES_MAX))
    assert queue.size_bytes == size_bytes + ops.REASON_BYTES_MAX
    harness.apply(by_leader(SetFullness(state)))
    fail(worker)
    assert queue.size_bytes < size_bytes
    assert failures(harness) == [None]


def test_failure_reason_limits_keep_response_within_frame_size() -> None:
    item_bytes = ops.ERROR_TYPE_BYTES_MAX + 2 * ops.REASON_BYTES_MAX + 4 * CLIENT_NAME_BYTES_MAX + 200
    values_bytes = RESULT_BYTES_MAX + VALUE_BYTES_MAX + ops.HEADERS_BYTES_MAX
    assert values_bytes + max(ops.CLAIMED_MAX, ops.PAGE_ITEMS_MAX) * item_bytes < FRAME_BYTES_MAX


def test_queue_move_preserves_priority_headers_and_failure(harness: Harness, worker: Client) -> None:
    worker.send(ops.PutLabelled(Q, [b"a"], ONE_DELIVERY, key=b"k", priority=3, once_for_ms=9, headers=b"h"))
    fail(worker)
    (failure,) = failures(harness, DEAD)
    assert failure[4] == b"KeyError"
    worker.send(ops.PutTimed(DEAD, [b"b"], key=b"k", once_for_ms=9, ttl_ms=5))
    worker.send(ops.Put(DEAD, [b"later"], delay_ms=100))
    assert worker.send(ops.Move(DEAD, Q, 10)) == (Code.OK, 2)
    assert worker.send(ops.Move(DEAD, Q, 10)) == (Code.OK, 0)
    assert failures(harness) == [failure, None]
    assert [item[:7] for item in harness.ask(ops.Items(Q, 9))[1][1]] == [
        (b"a", 3, b"h", None, 0, None, None),
        (b"b", 0, None, None, 0, None, None),
    ]
    assert worker.send(ops.PutLabelled(DEAD, [b"c"], key=b"k", once_for_ms=9)) == (Code.OK, 2)


def test_queue_move_respects_maxsize_and_wakes_waiters_of_both_queues(
    harness: Harness, worker: Client
) -> None:
    other = harness.open()
    worker.send(ops.Put(DEAD, [b"a", b"b", b"c", b"d"], ops.Options(maxsize=4)))
    other.send(ops.Put(DEAD, [b"e"]))
    other.send(ops.Get(Q, 1, ops.Options(maxsize=2)))
    assert worker.send(ops.Move(DEAD, Q, 10)) == (Code.OK, 2)
    assert [payload for *_, payload in harness.take_completed()] == [3, [b"a"]]
    assert worker.send(ops.Move(DEAD, Q, 10)) == (Code.OK, 1)
    assert worker.send(ops.Move(DEAD, Q, 10)) == (Code.FULL, None)
    assert worker.send(ops.Get(Q, ops.ALL)) == (Code.OK, [b"b", b"c"])
    assert worker.send(ops.Get(DEAD, ops.ALL)) == (Code.OK, [b"d", b"e"])
