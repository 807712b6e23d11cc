"""Starting background work, reporting its exceptions, and restarting it."""

import asyncio

import pytest

from raftcoord.runtime.tasks import RESTART_DELAY_MAX_S, RestartTimer, restarts, start_background
from tests.support.autojump_loop import jumping_loop, let_pass


def take_reports():
    reports, jumping_loop().failures[:] = list(jumping_loop().failures), []
    return [(report["work"].rpartition(".")[2], type(report["exception"])) for report in reports]


async def fail(error):
    raise error


async def test_exception_is_reported_although_task_is_kept():
    task = start_background(fail(KeyError()), expected=ValueError)
    await let_pass(1)
    assert take_reports() == [("fail", KeyError)]
    with pytest.raises(KeyError):
        await task


async def test_expected_exception_and_cancellation_are_not_reported():
    tasks = [start_background(fail(KeyError()), expected=LookupError), start_background(asyncio.sleep(9))]
    await let_pass(1)
    tasks[1].cancel()
    await asyncio.wait(tasks)
    assert not take_reports()


async def test_restart_delay_doubles_up_to_limit_and_resets_after_healthy_run():
    now, delays, failed_at = asyncio.get_running_loop().time, [], []

    @restarts
    async def work():
        delays.extend(round(now() - at, 1) for at in failed_at[-1:])
        if len(delays) == 13:
            return
        await let_pass(3 * RESTART_DELAY_MAX_S if len(delays) == 11 else 0)
        failed_at.append(now())
        raise KeyError

    await work()
    assert delays == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 12.8, 25.6, 30, 30, 0.1, 0.2]
    assert take_reports() == [("work", KeyError)] * 13


async def test_work_can_be_cancelled_while_it_waits_to_restart():
    task = start_background(restarts(fail)(KeyError()))
    await let_pass(0.05)
    task.cancel()
    await let_pass(60)
    assert task.cancelled()
    assert take_reports() == [("fail", KeyError)]


async def test_restart_timer_fires_once_for_many_failures_unless_cancelled():
    fired = []
    timer = RestartTimer(lambda: fired.append(True))
    for _ in range(20):
        timer.start()
    await let_pass(0.15)
    assert fired == [True]
    timer.start()
    timer.cancel()
    await let_pass(60)
    assert fired == [True]
    timer.start()
    await let_pass(60)
    assert fired == [True, True]
