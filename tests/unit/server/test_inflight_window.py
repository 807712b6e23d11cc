"""The in-flight window grows only as far as pipelining improves throughput."""

import pytest

from raftcoord.server.proposals import inflight_window
from raftcoord.server.proposals.inflight_window import InflightWindow


def after(flight_s: float, work_s: float, batches: int = 200) -> InflightWindow:
    seen = InflightWindow()
    for _ in range(batches):
        seen.observe(flight_s, work_s)
    return seen


def test_inflight_window_starts_at_one_batch() -> None:
    assert InflightWindow().width == 1


@pytest.mark.parametrize(
    ("flight_ms", "work_ms", "width"),
    [
        (1.2, 0.8, 1),
        (5, 4, 1),
        (3.7, 1.2, 2),
        (12, 4, 2),
        (4, 0.8, 3),
        (7, 0.8, 6),
        (500, 0.8, 8),
        (3, 0, 1),
    ],
)
def test_inflight_window_grows_with_follower_latency(flight_ms: float, work_ms: float, width: int) -> None:
    assert after(flight_ms / 1000, work_ms / 1000).width == width


def test_inflight_window_ignores_single_latency_spike() -> None:
    seen = after(0.0012, 0.0008)
    seen.observe(0.010, 0.0008)
    assert seen.width == 1
    assert seen.width <= inflight_window.BATCHES_IN_FLIGHT_MAX
