"""The queue checker rejects histories that violate priorities, deduplication, time limits or cancellation."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from jepsen_tests.clients.objects import AioObjects
from jepsen_tests.verdict import INVALID, UNKNOWN, VALID, check_history
from jepsen_tests.workloads.control import CANCEL, LATE_ACKS_MIN, TIMED, acknowledge
from raftcoord.protocol.errors import LockLost, NotApplied
from tests.jepsen.history_builder import History

pytestmark = pytest.mark.slow


def _ranked(history: History, value: int, priority: int, at: tuple[float, float]) -> None:
    history.call("put_ranked", [value, priority], True, at=at)


def _claim(history: History, value: int, at: tuple[float, float], *, deliveries: int = 1) -> None:
    history.call("claim", None, [value, deliveries, {"of": str(value)}], process=2, at=at)
    history.call("ack", value, value, process=2, at=(at[1], at[1] + 0.1))


@pytest.mark.parametrize(
    ("put_at", "deliveries", "verdict"),
    [
        (1.0, 1, INVALID),
        (3.5, 1, VALID),  # the urgent item arrived during the other item's claim
        (1.0, 2, VALID),  # a client that crashed held it in the meantime
    ],
)
def test_queue_checker_rejects_priority_inversion(put_at: float, deliveries: int, verdict: str) -> None:
    history = History()
    _ranked(history, 1, 1, at=(0, 1))
    _ranked(history, 2, 9, at=(put_at, put_at + 1))
    _claim(history, 1, at=(3, 4))
    _claim(history, 2, at=(5, 6), deliveries=deliveries)
    assert history.call("drain_finally", None, []).judged("queue") == verdict


@pytest.mark.parametrize(("urgent", "verdict"), [([2], VALID), ([2, 3], INVALID)])
def test_queue_checker_lets_timed_out_claim_hide_one_priority_item(urgent: list[int], verdict: str) -> None:
    history = History()
    _ranked(history, 1, 1, at=(0, 1))
    for value in urgent:
        _ranked(history, value, 9, at=(value / 2, value / 2 + 0.4))
    history.call("claim", None, kind="fail", error="CallTimeout: x", process=3, at=(2, 3.5))
    _claim(history, 1, at=(3, 4))
    for value in urgent:
        _claim(history, value, at=(3 + value, 3.5 + value))
    assert history.call("drain_finally", None, []).judged("queue") == verdict


@pytest.mark.parametrize(
    ("done_at", "again_at", "verdict"),
    [
        (2.0, 3.0, VALID),
        (2.0, 2.2, INVALID),  # within the deduplication window
        (None, 9.0, INVALID),  # the first item was never acknowledged
    ],
)
def test_queue_checker_enforces_deduplication_window(
    done_at: float | None, again_at: float, verdict: str
) -> None:
    history = History().call("put_for_once", [1, 0], True, at=(0, 1))
    if done_at is not None:
        history.call("claim", None, [1, 1, {}], process=2, at=(1, 2))
        history.call("ack", 1, 1, process=2, at=(done_at, done_at + 0.1))
    history.call("put_for_once", [2, 0], True, at=(again_at, again_at + 0.1))
    history.call("put_for_once", [3, 0], False, at=(again_at + 0.2, again_at + 0.3))
    assert history.call("drain_finally", None, [2] if done_at else [1, 2]).judged("queue") == verdict


def test_queue_checker_rejects_altered_item_headers() -> None:
    for of, verdict in (("1", VALID), ("2", INVALID)):
        history = History().call("put_ranked", [1, 5], True)
        history.call("claim", None, [1, 1, {"of": of}]).call("ack", 1, 1)
        assert history.call("drain_finally", None, []).judged("queue") == verdict


def _one_item() -> History:
    return History().call("put_once", [1], True, at=(0, 1))


def _violations(history: History, left: list[int]) -> str:
    """End the history with a final drain, and return the texts of its proven problems."""
    events = sorted(history.call("drain_finally", None, left).events, key=lambda event: event["time"])
    return "\n".join(one.text for one in check_history("queue", events).problems if one.is_proven)


@pytest.mark.parametrize(("claim_at", "is_valid"), [(1.0, True), (3.5, True), (4.5, False)])
def test_queue_checker_rejects_delivery_after_cancellation(claim_at: float, is_valid: bool) -> None:
    history = _one_item().call(CANCEL, 1, 1, at=(3, 4))
    found = _violations(history.call("claim", None, [1, 1, {}], process=2, at=(claim_at, claim_at + 1)), [])
    assert not found if is_valid else "a cancelled item was delivered" in found


@pytest.mark.parametrize("ack", ["ok", "fail", "info"])
def test_queue_checker_rejects_ack_of_cancelled_item(ack: str) -> None:
    history = _one_item().call("claim", None, [1, 1, {}], process=2).call(CANCEL, 1, 1)
    found = _violations(history.call("ack", 1, 1, process=2, kind=ack), [])
    assert "a cancelled item was acknowledged" in found if ack == "ok" else not found


@pytest.mark.parametrize("cancel", ["ok", "fail", "info"])
def test_queue_checker_rejects_cancelled_item_in_final_drain(cancel: str) -> None:
    found = _violations(_one_item().call(CANCEL, 1, 1, process=2, kind=cancel), [1])
    assert "a cancelled item was still in its queue" in found if cancel == "ok" else not found


def test_queue_checker_rejects_cancellation_of_failed_put() -> None:
    history = History().call("put_once", [1], kind="fail").call(CANCEL, 1, 1)
    assert "a cancelled item was never put" in _violations(history, [])


@pytest.mark.parametrize(("acknowledger", "is_valid"), [(2, False), (3, True)])
@pytest.mark.parametrize("second_claim_ends_at", [4.0, 9.0])  # before or after the ack
def test_queue_checker_rejects_ack_after_redelivery(
    acknowledger: int, is_valid: bool, second_claim_ends_at: float
) -> None:
    history = _one_item().call("claim", None, [1, 1, {}], process=2, at=(1, 2))
    history.call("claim", None, [1, 2, {}], process=3, at=(3, second_claim_ends_at))
    history.call("ack", 1, 1, process=acknowledger, at=(10, 11) if is_valid else (5, 6))
    found = _violations(history, [])
    assert not found if is_valid else "its item was delivered again" in found


@pytest.mark.parametrize(
    ("f", "item", "kind", "error", "is_valid"),
    [
        (CANCEL, 1, "ok", "", True),
        (CANCEL, 1, "info", "OutcomeUnknown: x", True),
        (CANCEL, 1, "fail", "Refused: the item is not waiting", False),
        (CANCEL, 2, "info", "OutcomeUnknown: x", False),
        ("ack", 1, "info", "LockLost: the session ended", True),
        ("ack", 1, "fail", "NotApplied: timed out", False),
    ],
)
def test_queue_checker_rejects_item_lost_without_cancellation(
    f: str, item: int, kind: str, error: str, is_valid: bool
) -> None:
    history = _one_item().call("claim", None, [1, 1, {}]).call(f, item, item, kind=kind, error=error)
    found = _violations(history, [])
    assert not found if is_valid else "[1] were put but are lost" in found


@pytest.mark.parametrize(("refused", "verdict"), [(0, UNKNOWN), (1, VALID)])
def test_queue_run_is_inconclusive_if_no_late_ack_is_refused(refused: int, verdict: str) -> None:
    history = History()
    for item in range(LATE_ACKS_MIN):
        history.call("put_once", [item], True, key=TIMED).call("claim", None, [item, 1, {}], key=TIMED)
        history.call("ack", item, item, key=TIMED, kind="fail" if item < refused else "ok")
    assert history.call("drain_finally", None, [*range(refused)], key=TIMED).judged("queue") == verdict


@pytest.mark.parametrize(
    ("text", "raised"), [("a claim timed out or was taken back", NotApplied), ("the session ended", LockLost)]
)
def test_only_ack_of_timed_out_claim_is_a_definite_failure(text: str, raised: type[Exception]) -> None:
    async def ack() -> None:
        raise LockLost(text)

    worker: Any = SimpleNamespace(objects=AioObjects(None))
    with pytest.raises(raised):
        asyncio.run(acknowledge(worker, SimpleNamespace(ack=ack)))
