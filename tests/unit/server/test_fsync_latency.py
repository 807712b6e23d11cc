"""The estimate of a disk's recent fsync latency."""

import pytest

from raftcoord.runtime.histogram import LATENCY_S_BOUNDS, Histogram
from raftcoord.server.health.fsync_latency import SYNCS_MIN, WINDOW_S, FsyncLatency


def test_fsync_latency_estimate_uses_only_recent_samples() -> None:
    pace, syncs = FsyncLatency(), Histogram(LATENCY_S_BOUNDS)
    now = 0.0

    def write(took_s: float, count: int, seconds: float, every_s: float = 2.0) -> int:
        nonlocal now
        for _ in range(round(seconds / every_s)):
            now += every_s
            for _ in range(count):
                syncs.observe(took_s)
            pace.sample(now, syncs)
        return pace.sync_ms

    assert write(0.15, 1, 2 * SYNCS_MIN) == 0  # too few samples
    assert write(0.15, 1, 2) == 200
    assert write(0.004, 100, 4) == 5  # the majority of the samples in the window
    assert write(0.15, 1, WINDOW_S - 2) == 5
    assert write(0.15, 1, 2 * SYNCS_MIN) == 200
    assert write(0.15, 0, 3600) == 200  # no writes
    assert write(0.0001, 1, 3600 * SYNCS_MIN, every_s=3600) == 1  # very few writes
    assert write(30, 100, 2) == 5000
    assert len(pace._samples) <= SYNCS_MIN + WINDOW_S


@pytest.mark.parametrize(
    ("syncs_total", "stalls", "sync_ms"),
    [(99, 33, 500), (100, 21, 500), (100, 20, 1), (10, 5, 1), (10, 6, 500)],
)
def test_fsync_latency_exposes_stutter_but_not_few_stalls(
    syncs_total: int, stalls: int, sync_ms: int
) -> None:
    latency, syncs = FsyncLatency(), Histogram(LATENCY_S_BOUNDS)
    latency.sample(0, syncs)
    for number in range(syncs_total):
        syncs.observe(0.3 if number < stalls else 0.001)
    latency.sample(WINDOW_S, syncs)
    assert latency.sync_ms == sync_ms
