"""The leader's scheduler: clock adjustments, refused runs, and the bound on the work per step."""

import asyncio
from typing import Any

import pytest

from raftcoord.machine import Machine
from raftcoord.objects.kinds import KINDS
from raftcoord.objects.queue.operations import Get
from raftcoord.objects.queue.options import Options
from raftcoord.objects.schedule.operations import (
    ALL,
    ITEMS_MAX,
    LAST,
    NONE,
    Definition,
    Keep,
    Look,
    Remove,
    Run,
    TakeTurns,
)
from raftcoord.protocol.cluster import RaiseVersion
from raftcoord.protocol.errors import Code
from raftcoord.protocol.requests import Command
from raftcoord.protocol.sessions import ExpireSessions, OpenSession
from raftcoord.protocol.values import pack_value, unpack_value
from raftcoord.server.leader.scheduler import POLL_EVERY_S, ScheduleHeap, Scheduler
from tests.support.autojump_loop import LoopClock

NAME, JOBS = b"\xa4tick", b"\xa4jobs"
BEGIN_S = 1_790_000_000


class Replica:
    """A fake leader, with a batcher that applies immediately and an adjustable wall clock."""

    def __init__(self) -> None:
        self.machine = Machine(KINDS)
        self.clock, self.off_s = LoopClock(), 0.0
        self.began_s = self.clock.now()
        self.logged: list[TakeTurns] = []
        self.schedules = Scheduler(
            machine=self.machine,
            batcher=self,  # type: ignore[arg-type]
            clock=self.clock,
            wall_clock_ms=self.time_of_day_ms,
        )
        self.apply(RaiseVersion(5, "0.5.0"))
        self.machine.is_unreadable = self.schedules.is_unreadable
        self.session = self.apply(OpenSession(b"n" * 16, 10_000, "c"))[1]
        self.sequence = 0
        self.schedules.promote()

    def time_of_day_ms(self) -> int:
        return round((BEGIN_S + self.clock.now() - self.began_s + self.off_s) * 1000)

    def now_ms(self) -> int:
        return round((self.clock.now() - self.began_s) * 1000)

    def submit(self, on_result: Any, command: Command[Any], *, bounded: bool) -> bool:
        self.logged.append(command.operation)
        asyncio.get_running_loop().call_soon(lambda: on_result(0, *self.apply(command.operation)))
        return True

    def apply(self, operation: Any) -> Any:
        applied = self.machine.apply(self.now_ms(), [Command(0, 0, 0, operation)])
        self.schedules.on_schedules_changed(applied.changed_schedules)
        return applied.results[0]

    def send(self, operation: Any) -> Any:
        self.sequence += 1
        applied = self.machine.apply(self.now_ms(), [Command(self.session, self.sequence, 0, operation)])
        self.schedules.on_schedules_changed(applied.changed_schedules)
        return applied.results[0]

    def keep(self, times: str = "every 1000", missed: int = ALL, **more: Any) -> None:
        self.send(Keep(NAME, Definition(JOBS, times, missed, NAME, b"\xa1k", **more)))

    def take(self) -> list[int]:
        """Drain the queue, and return the items' scheduled times in seconds since the start."""
        _, blobs = self.send(Get(JOBS, -1))
        return [round(unpack_value(blob)["due"].timestamp()) - BEGIN_S for blob in blobs]


async def test_scheduler_enqueues_runs_when_due() -> None:
    replica = Replica()
    replica.keep()
    await asyncio.sleep(3.5)
    assert replica.take() == [1, 2, 3]


async def test_scheduler_catches_up_all_missed_runs_in_batches_after_outage() -> None:
    replica = Replica()
    replica.keep()
    await asyncio.sleep(0.5)
    replica.schedules.demote()
    await asyncio.sleep(1000)
    replica.schedules.promote()
    await asyncio.sleep(0.1)
    assert replica.take() == list(range(1, 1001))
    assert max(len(turn.due_ms) for one in replica.logged for turn in one.turns) == ITEMS_MAX


@pytest.mark.parametrize(("missed", "expected"), [(LAST, [1000]), (NONE, [])])
async def test_scheduler_enqueues_last_or_no_missed_run_after_outage(
    missed: int, expected: list[int]
) -> None:
    replica = Replica()
    replica.keep("every 500000", missed)
    await asyncio.sleep(0.5)
    replica.schedules.demote()
    await asyncio.sleep(1100)
    replica.schedules.promote()
    await asyncio.sleep(0.1)
    assert replica.take() == expected


async def test_scheduler_enqueues_run_within_a_second_of_each_forward_clock_step() -> None:
    """The agreed clock also steps when a returning replica outvotes the leader's slow clock."""
    replica = Replica()
    replica.keep("every 500000")
    for due_s in (500, 1000):
        await asyncio.sleep(2.5)
        assert replica.take() == []
        replica.off_s = due_s
        await asyncio.sleep(1.1)
        assert replica.take() == [due_s]


async def test_scheduler_resumes_soon_after_clock_is_set_back_one_day() -> None:
    replica = Replica()
    replica.off_s = 86_400.0
    replica.keep()
    await asyncio.sleep(2.5)
    assert len(replica.take()) == 2
    replica.off_s = 0.0
    await asyncio.sleep(POLL_EVERY_S + 3)
    assert 2 <= len(replica.take()) <= POLL_EVERY_S + 3


@pytest.mark.parametrize("missed", [ALL, LAST])
async def test_scheduled_run_does_not_fire_twice_after_clock_is_set_back(missed: int) -> None:
    replica, fired = Replica(), []
    replica.keep("every 10000", missed)
    await asyncio.sleep(5)
    for step in range(60):
        replica.off_s = 0.0 if step < 20 else -150.0
        await asyncio.sleep(10)
        fired += replica.take()
    assert fired == list(range(10, 451, 10))


async def test_scheduler_notices_each_large_backward_clock_step(caplog: pytest.LogCaptureFixture) -> None:
    replica = Replica()
    replica.keep()
    for step_s, warnings in ((0, 0), (4, 0), (4, 0), (86_400, 1), (86_400, 2)):
        replica.off_s -= step_s
        await asyncio.sleep(POLL_EVERY_S + 6.5)
        assert replica.take()
        assert caplog.text.count("clock_set_back") == warnings


async def test_scheduled_run_fired_early_by_fast_clock_is_not_repeated() -> None:
    replica, fired = Replica(), []
    replica.keep("every 10000", LAST)
    await asyncio.sleep(0.5)
    for second in range(400):
        replica.off_s = 200.0 if 105 <= second < 115 else 0.0
        await asyncio.sleep(1)
        fired += replica.take()
    assert fired[10:12] == [300, 310]
    assert sorted(fired) == list(range(10, 401, 10))


@pytest.mark.parametrize("ahead_s", [8, 30, 600, 86_400])
@pytest.mark.parametrize("missed", [LAST, NONE])
async def test_scheduled_runs_resume_after_fast_clock_is_corrected(ahead_s: int, missed: int) -> None:
    replica = Replica()
    replica.keep(missed=missed)
    await asyncio.sleep(0.5)
    for replica.off_s in (0, 10**6, 2 * 10**6, 3 * 10**6, 3 * 10**6 + ahead_s):
        await asyncio.sleep(1)
        assert len(replica.take()) == 1
    replica.off_s = 3 * 10**6
    for second in range(6, 11):
        await asyncio.sleep(1)
        assert replica.take() == [3 * 10**6 + second]


@pytest.mark.parametrize(("missed", "expected"), [(LAST, [1000]), (NONE, [])])
async def test_scheduled_run_skipped_by_fast_clock_follows_missed_policy(
    missed: int, expected: list[int]
) -> None:
    replica = Replica()
    replica.keep("every 500000", missed)
    await asyncio.sleep(901)
    assert replica.take() == [500]
    replica.off_s = 4100
    await asyncio.sleep(200)
    assert replica.take() == [5000]
    replica.off_s = 0
    await asyncio.sleep(POLL_EVERY_S + 1)
    assert replica.take() == expected


async def test_schedule_inactive_during_clock_correction_resumes() -> None:
    replica = Replica()
    run = Run(NAME, Definition(JOBS, "every 1000", LAST, NAME, b"\xa1k"))
    replica.off_s = 86_400
    replica.send(run)
    await asyncio.sleep(1.5)
    replica.apply(ExpireSessions([replica.session]))
    replica.off_s = 0
    await asyncio.sleep(20)
    replica.session, replica.sequence = replica.apply(OpenSession(b"m" * 16, 10_000, "c"))[1], 0
    replica.send(run)
    await asyncio.sleep(2)
    assert replica.take() == [86_401, 22, 23]


async def test_scheduler_delivers_pending_runs_when_full_queue_drains() -> None:
    replica = Replica()
    replica.keep(options=Options(maxsize=2, yields=True))
    await asyncio.sleep(10.5)
    count = len(replica.logged)
    await asyncio.sleep(0.4)
    assert len(replica.logged) == count  # a run that would be refused is not proposed
    found = []
    for _ in range(8):
        found += replica.take()
        await asyncio.sleep(1.1)
    assert found[:10] == list(range(1, 11))


async def test_unparsable_schedule_does_not_block_other_schedules(caplog: pytest.LogCaptureFixture) -> None:
    replica = Replica()
    for name, times in ((b"\xa3bad", "cron Nowhere/Land * * * * *"), (b"\xa3odd", "sometimes")):
        replica.send(Run(name, Definition(JOBS, times, ALL, name, b"\xa1k")))
    replica.keep()
    await asyncio.sleep(2.5)
    assert replica.take() == [1, 2]
    assert "Nowhere/Land" in caplog.text
    obstacles = [replica.machine.query(Look(name))[1][6] for name in (b"\xa3bad", NAME)]  # type: ignore[index]
    assert obstacles == [Code.WRONG_TYPE, Code.OK]
    assert "schedule_unreadable name='bad' error=" in caplog.text


async def test_scheduler_limits_schedules_per_log_entry() -> None:
    replica = Replica()
    for number in range(1000):
        name = b"\xa4" + f"{number:04}".encode()
        replica.send(Keep(name, Definition(JOBS, "every 60000", ALL, name, b"\xa1k")))
    await asyncio.sleep(70)
    _, values = replica.send(Get(JOBS, -1))
    assert len(values) == 1000
    assert max(len(one.turns) for one in replica.logged) <= 250


async def test_scheduler_reports_blocked_schedule_count_and_lateness() -> None:
    replica = Replica()
    full = Options(maxsize=1, yields=True)
    replica.keep(options=full)
    await asyncio.sleep(1.5)
    assert replica.schedules.lateness == (0, 0)
    await asyncio.sleep(600)
    prevented, late_s = replica.schedules.lateness or (0, 0)
    assert (prevented, round(late_s, 1)) == (1, 599.5)  # since the second run was due
    replica.take()
    await asyncio.sleep(1.1)
    prevented, late_s = replica.schedules.lateness or (0, 0)
    assert (prevented, round(late_s)) == (1, 600)
    replica.send(Remove(NAME))
    await asyncio.sleep(1.1)
    assert replica.schedules.lateness == (0, 0)
    replica.schedules.demote()
    assert replica.schedules.lateness is None


def test_schedule_heap_discards_superseded_entries() -> None:
    agenda = ScheduleHeap()
    for time_ms in range(10_000, 0, -1):
        agenda.set(NAME, time_ms)
    assert (len(agenda), agenda.next_ms()) == (1, 1)
    assert len(agenda._heap) < 2000


async def test_scheduler_splits_runs_with_large_items_across_log_entries() -> None:
    replica, item = Replica(), pack_value(bytes(100_000))
    for name in map(pack_value, range(10)):
        replica.send(Keep(name, Definition(JOBS, "every 1000", ALL, name, name, item)))
    await asyncio.sleep(1.5)
    items = [sum(len(turn.due_ms) for turn in one.turns) for one in replica.logged]
    assert list(filter(None, items)) == [3, 3, 3, 1]  # the third item passes 256 KiB
