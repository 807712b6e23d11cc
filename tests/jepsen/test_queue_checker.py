"""The queue checker rejects histories that violate priorities, headers or deduplication windows."""

from __future__ import annotations

import pytest
from history_builder import History

from jepsen_tests.verdict import INVALID, VALID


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
