"""Planted bugs in schedules."""

import asyncio
from collections.abc import Iterator
from typing import Any

import msgspec

from raftcoord.objects.schedule import fired
from raftcoord.objects.schedule.operations import AHEAD_MS_MAX, Turn
from raftcoord.objects.schedule.state import Schedules
from raftcoord.server.health.agreed_clock import AgreedClock
from raftcoord.server.leader import scheduler as scheduler_module
from raftcoord.server.leader.scheduler import Scheduler
from raftcoord.server.leader.timekeeper import Timekeeper
from tests.simulation.broken.registry import patched, variant


@variant
def scheduled_runs_not_deduplicated() -> Iterator[None]:
    """Every scheduled run that a leader proposes is enqueued, even if it already was."""
    take_turn = Schedules._take_turn

    def broken(schedules: Any, turn: Any, now_ms: int) -> Any:
        schedule = schedules.table.get(turn.name)
        if schedule is not None:
            turn = msgspec.structs.replace(turn, seen_ms=schedule.last_ms)
            schedules._set_fired(schedule, [])
        return take_turn(schedules, turn, now_ms)

    with patched(Schedules, _take_turn=broken):
        yield


@variant
def leader_omits_scheduled_runs() -> Iterator[None]:
    """The leader leaves every third run out of its proposals, so only the history can show it."""
    make_run = scheduler_module._make_run

    def broken(schedule: Any, due: list[int], *arguments: Any, **options: Any) -> Turn:
        return make_run(schedule, [due_ms for due_ms in due if due_ms % 3], *arguments, **options)

    with patched(scheduler_module, _make_run=broken):
        yield


@variant
def schedule_always_writes_its_variable() -> Iterator[None]:
    """A schedule stores its last run in the variable of its name, which nobody asked for."""
    with patched(Schedules, _has_lazy_markers=False):
        yield


@variant
def leader_trusts_its_own_clock() -> Iterator[None]:
    """The leader ignores the other replicas' clocks, so a wrong clock makes runs early."""
    with patched(AgreedClock, now_ms=lambda clock: clock._wall_clock_ms()):
        yield


@variant
def wall_clock_follows_cluster_time() -> Iterator[None]:
    """The wall clock is derived from cluster time, so every failover and outage makes runs late."""

    def broken(clock: Any) -> int:
        own_ms, logged_ms = clock._wall_clock_ms(), clock._logged_ms()
        return int(logged_ms if abs(own_ms - logged_ms) < 60_000 else own_ms)

    with patched(AgreedClock, now_ms=broken):
        yield


@variant
def fired_runs_forgotten() -> Iterator[None]:
    """A new leader sets schedules back, and the state machine has not recorded which runs have fired."""
    promote = Scheduler.promote

    def broken(scheduler: Any) -> None:
        promote(scheduler)
        turns = [
            Turn(name, one.definition.times, one.last_ms, [], one.last_ms - 1, 0)
            for name, one in scheduler._machine.schedules.table.items()
            if one.last_ms
        ]
        scheduler._propose(turns, scheduler._wall_clock_ms())

    with patched(Scheduler, promote=broken), patched(Schedules, _set_fired=lambda *_: None):
        yield


@variant
def delays_pause_during_outages() -> Iterator[None]:
    """A new leader does not shorten delays by the outage, so items are late."""
    record = Timekeeper._record
    with patched(Timekeeper, _record=lambda keeper, after_outage: record(keeper, after_outage=False)):
        yield


@variant
def outage_recorded_after_first_commands() -> Iterator[None]:
    """A new leader serves before it records the outage, so items that it delayed meanwhile are early."""
    promote, record = Timekeeper.promote, Timekeeper._record

    def broken(keeper: Any) -> None:
        with patched(Timekeeper, _record=lambda *_, **__: None):
            promote(keeper)
        keeper._is_in_flight = True
        asyncio.get_running_loop().call_later(2, lambda: record(keeper, after_outage=True))

    with patched(Timekeeper, promote=broken):
        yield


@variant
def tie_recorded_as_certain() -> Iterator[None]:
    """The epoch that breaks a tie is recorded as exact, so correcting a slow clock counts as an outage."""
    measure = Timekeeper._measure

    def broken(keeper: Any, after_outage: bool) -> Any:
        measured = measure(keeper, after_outage)
        return measured and (measured[0], measured[0])

    with patched(Timekeeper, _measure=broken):
        yield


@variant
def outage_measured_on_leader_clock() -> Iterator[None]:
    """A leader measures an outage on its own clock if that is slightly off, so skew shortens delays."""
    bounds_ms = AgreedClock.bounds_ms

    def broken(clock: Any) -> Any:
        return (clock.now_ms(),) * 2 if clock.is_confirmed() else bounds_ms(clock)

    with patched(AgreedClock, bounds_ms=broken):
        yield


@variant
def schedule_keeps_only_largest_gaps() -> Iterator[None]:
    """A schedule remembers its three largest gaps, so the runs that a smaller jump skipped never fire."""

    def broken(ranges: Any, first_ms: int, last_ms: int, follows_ms: int) -> Any:
        return fired.with_runs_in_version_4(ranges, first_ms, last_ms)

    with patched(fired, with_runs=broken):
        yield


@variant
def small_jumps_are_not_undone() -> Iterator[None]:
    """A schedule that is less than a minute ahead waits for the clock, and drops the runs in between."""
    with patched(scheduler_module, SKEW_LIMIT_MS=AHEAD_MS_MAX):
        yield
