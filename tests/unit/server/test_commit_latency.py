"""The warning about a leader whose commits are slower than usual."""

import asyncio
from pathlib import Path

import pytest

from raftcoord.runtime.histogram import LATENCY_S_BOUNDS, Histogram
from raftcoord.server.health.commit_latency import HISTORY_WINDOWS, WINDOW_S, CommitLatency, SlowCommits
from raftcoord.server.ops.prometheus import make_registry
from tests.support.server_harness import leader_and_followers, serving_three


class Leader:
    def __init__(self) -> None:
        self.latency, self.commits, self.now = CommitLatency(ceiling_s=0.2), Histogram(LATENCY_S_BOUNDS), 0.0

    def run(self, windows: int, latencies_s: list[float], *, is_leader: bool = True) -> SlowCommits | None:
        for _ in range(windows):
            self.now += WINDOW_S
            for latency_s in latencies_s:
                self.commits.observe(latency_s)
            self.latency.sample(self.now, self.commits, is_leader=is_leader)
        return self.latency.slow


@pytest.mark.parametrize(
    ("usual_s", "latencies_s", "is_slow"),
    [
        (0.003, [0.015] * 20, True),  # a slow CPU
        (0.003, [0.003] * 19 + [0.3], True),  # packet loss
        (0.003, [0.011] * 20, False),
        (0.001, [0.009] * 20, False),  # below the floor
        (0.08, [0.1] * 20, False),  # a WAN cluster
        (0.3, [0.3] * 20, True),  # above the ceiling from the start
    ],
)
def test_commits_are_slow_relative_to_usual(usual_s: float, latencies_s: list[float], is_slow: bool) -> None:
    leader = Leader()
    leader.run(1, [usual_s] * 20)
    assert (leader.run(3, latencies_s) is not None) == is_slow


def test_slow_commits_need_consecutive_windows() -> None:
    leader = Leader()
    for _ in range(3):
        assert leader.run(1, [0.002] * 20) is None
        assert leader.run(2, [1.0] * 20) is None
    assert leader.run(1, [1.0] * 20) == pytest.approx((1.0, 0.002))


@pytest.mark.parametrize(
    ("windows", "latencies_s", "is_leader"),
    [(1, [0.002] * 20, True), (6, [0.05], True), (1, [0.05] * 20, False), (2, [0.05] * 20, True)],
    ids=["recovered", "idle", "deposed", "permanent"],
)
def test_slow_commit_warning_ends(windows: int, latencies_s: list[float], is_leader: bool) -> None:
    leader = Leader()
    leader.run(1, [0.002] * 20)
    assert leader.run(HISTORY_WINDOWS - 1 if windows == 2 else 3, [0.05] * 20)
    assert leader.run(windows, latencies_s, is_leader=is_leader) is None


def test_each_slow_period_is_compared_with_healthy_commits_only() -> None:
    leader = Leader()
    for _ in range(3):
        assert leader.run(1, [0.002] * 20) is None
        assert leader.run(2, [0.05] * 20) is None
        assert leader.run(HISTORY_WINDOWS // 2, [0.05] * 20) == pytest.approx((0.05, 0.002))


async def test_slow_commits_warn_and_suggest_transfer_but_keep_leader(tmp_path: Path) -> None:
    async with serving_three(tmp_path) as servers:
        leader, followers = await leader_and_followers(servers)
        registry = make_registry(leader.observe, str(tmp_path))
        for latency_s, seconds, slow in ((0.002, 25, 0), (0.05, 80, 1)):
            for _ in range(seconds):
                for _ in range(5):
                    leader.metrics.commit_latency_s.observe(latency_s)
                await asyncio.sleep(1)
            assert registry.get_sample_value("raftcoord_commits_slow") == slow
        [warning] = leader.status()["warnings"]
        assert warning.startswith("commits are slow: ")
        assert any(warning.endswith(f"`raftcoord member lead {each.config.name}`") for each in followers)
        assert leader.frontend.is_serving
