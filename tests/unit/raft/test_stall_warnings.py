"""A replica logs `slow_sync` and `loop_blocked` for a stall, and a healthy cluster logs neither."""

from pathlib import Path

import pytest

from raftcoord import aio
from raftcoord.raft.timeouts import ElectionTimeouts
from raftcoord.raft.turns import WatchdogTimer
from raftcoord.runtime.log_throttle import WINDOW_S
from tests.support.autojump_loop import LoopClock, jumping_loop, let_pass
from tests.support.server_harness import leader_of, serving, serving_three


def logged_s(caplog: pytest.LogCaptureFixture, event: str) -> list[float]:
    """Return the durations in the lines of this event."""
    lines = [line for line in caplog.messages if line.startswith(event)]
    return [round(int(line.partition("_ms=")[2]) / 1000, 1) for line in lines]


@pytest.mark.parametrize(
    ("syncs_s", "expected"),
    [
        pytest.param([0.001, 1, 0.001, 0.5], [], id="within the election timeout"),
        pytest.param([3, 0.001, 3, 0.001, 1.1], [3, 3, 1.1], id="separate stalls"),
        pytest.param([2, 2.5, 1.8, 2, 4], [2], id="evenly slow"),
        pytest.param([2, 2, 5], [2, 5], id="stall of a slow disk"),
    ],
)
def test_slow_sync(syncs_s: list[float], expected: list[float], caplog: pytest.LogCaptureFixture) -> None:
    timeouts = ElectionTimeouts(1.0, 0)
    for took_s in syncs_s:
        timeouts.record_sync(took_s)
    assert logged_s(caplog, "slow_sync") == expected


async def fire(timer: WatchdogTimer, *, due_in_s: float = 0, stall_s: float = 0) -> None:
    timer.arm(LoopClock().now() + due_in_s)
    jumping_loop().stall(stall_s)
    await let_pass(max(0, due_in_s) + 0.01)


async def test_watchdog_ignores_startup_and_distant_deadlines(caplog: pytest.LogCaptureFixture) -> None:
    timer = WatchdogTimer(LoopClock(), lambda: None, 1.0)
    await fire(timer, stall_s=5)
    await fire(timer, due_in_s=-5)
    await fire(timer, due_in_s=5)
    assert logged_s(caplog, "loop_blocked") == []


async def test_watchdog_throttles_only_stalls_of_the_same_length(caplog: pytest.LogCaptureFixture) -> None:
    timer = WatchdogTimer(LoopClock(), lambda: None, 1.0)
    for stall_s in (0, 0.9, 2, 2.1, 5):
        await fire(timer, stall_s=stall_s)
    await fire(timer, due_in_s=WINDOW_S)
    await fire(timer, stall_s=2)
    assert logged_s(caplog, "loop_blocked") == [2, 5, 2]


async def test_watchdog_notices_a_stall_before_it_is_rearmed(caplog: pytest.LogCaptureFixture) -> None:
    timer = WatchdogTimer(LoopClock(), lambda: None, 1.0)
    await fire(timer)
    jumping_loop().stall(3)
    await fire(timer)
    assert logged_s(caplog, "loop_blocked") == [3]


async def test_replicas_log_a_pause_but_not_a_failover(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with serving_three(tmp_path) as servers:
        await let_pass(10)
        await leader_of(servers).stop(graceful=False)
        await let_pass(10)
        assert logged_s(caplog, "loop_blocked") == []
        for stall_s in (15, 30):
            caplog.clear()
            jumping_loop().stall(stall_s)
            await let_pass(1)
            assert len(logged_s(caplog, "loop_blocked")) == 2
            assert logged_s(caplog, "slow_sync") == []


async def test_disk_stall_logs_both_events_and_causes_no_status_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        serving(tmp_path) as server,
        aio.Client(server.config.listen, session_ttl=60, timeout=60, set_as_default=False) as client,
    ):
        journal = server._engine._journal
        sync = journal.sync

        def stall_once() -> None:
            monkeypatch.setattr(journal, "sync", sync)
            jumping_loop().stall(stall_s)
            sync()

        await let_pass(10)
        for stall_s in (6, 9):
            await aio.Variable("v", client).set(0)
            monkeypatch.setattr(journal, "sync", stall_once)
            await aio.Variable("v", client).set(stall_s)
            await let_pass(2)
        assert logged_s(caplog, "slow_sync") == [6, 9]
        assert len(logged_s(caplog, "loop_blocked")) == 2
        assert server.operator_warnings().warnings() == {}
