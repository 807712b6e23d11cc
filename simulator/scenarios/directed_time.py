"""Directed scenarios for schedules and delays, which `checks/punctuality.py` compares with the true time."""

import random
from typing import Any, Final

from raftcoord.server.health.agreed_clock import SKEW_LIMIT_MS
from raftcoord.testing.world.scheduler import seeded_rng
from simulator.kinds.election import START_TIME_S
from simulator.kinds.schedule import REMINDERS
from simulator.scenarios.scenario import (
    ClientPlan,
    Fault,
    Scenario,
    Settings,
    Step,
    sort_faults,
)

_MINUTE_MS: Final = 60_000
_HOUR_MS: Final = 60 * _MINUTE_MS
_DAY_MS: Final = 24 * _HOUR_MS
_ROUNDING_MS: Final = 10
_REPLICAS: Final = ("r1", "r2", "r3")
_SKEWS_MS: Final = (700, 3000, 4500, 8000, 20_000, _HOUR_MS, 400 * _DAY_MS)


def punctual(seed: int) -> Scenario:
    """Schedules and delays span idle periods, failovers, rolling restarts, outages and wrong clocks."""
    make = (_all_clocks_jump, _right_clocks, _wandering_clock, _tied_clocks)[seed % 4]
    return make(seed, seeded_rng(seed, "punctual"))


def _right_clocks(seed: int, rng: random.Random) -> Scenario:
    """All clocks are right, so nothing may be late either."""
    faults, end_ms = _leader_changes(rng)
    return _with_reminders(seed, rng, faults, end_ms, wall_clock_error_ms=_ROUNDING_MS)


def _wandering_clock(seed: int, rng: random.Random) -> Scenario:
    """One clock is set back and forth, by any amount. In half of the runs, another replica stays down."""
    faults, end_ms = _leader_changes(rng)
    wrong, down = rng.sample(_REPLICAS, 2)
    for at_ms in (0, *(rng.randrange(end_ms) for _ in range(3))):
        faults.append(_set_clock(at_ms, wrong, rng.choice((-1, -1, 0, 1, 1)) * rng.choice(_SKEWS_MS)))
    if rng.random() < 0.5:
        faults.append(Fault(at_ms=rng.randrange(500, end_ms), kind="crash", target=down, last_ms=end_ms))
    return _with_wrong_clock(seed, rng, faults, end_ms)


def _tied_clocks(seed: int, rng: random.Random) -> Scenario:
    """Two replicas return from an outage, and one has a wrong clock, which is corrected during a reboot."""
    wrong, right, down = rng.sample(_REPLICAS, 3)
    faults = [
        Fault(at_ms=2000, kind="crash", target=down, last_ms=_HOUR_MS),
        *(Fault(at_ms=2000, kind="crash", target=name, last_ms=9000) for name in (wrong, right)),
        _set_clock(3000, wrong, rng.choice((-1, -1, 1)) * rng.choice(_SKEWS_MS)),
        Fault(at_ms=16_000, kind="crash", target=wrong, last_ms=2000),
        _set_clock(17_000, wrong, 0),
    ]
    return _with_wrong_clock(seed, rng, faults, 21_000)


def _all_clocks_jump(seed: int, rng: random.Random) -> Scenario:
    """After days of gaps between the runs, all clocks are briefly ahead, and then corrected."""
    faults, at_ms, off_ms = [], 2000, 0
    for days in (1, 1, 1, 1, 3)[: rng.randint(3, 5)]:  # the world begins on a Monday afternoon
        off_ms += days * _DAY_MS
        faults.append(_set_clock(at_ms, "all", off_ms))
        at_ms += 3000
    heal_ms = at_ms + 7000
    # A full minute, and so a run of the cron schedule, comes six seconds after the faults have healed.
    off_ms += -(round(START_TIME_S * 1000) + off_ms + heal_ms + 6000) % _MINUTE_MS
    faults.append(_set_clock(at_ms, "all", off_ms + rng.choice((30_000, 10 * _MINUTE_MS, _HOUR_MS))))
    if rng.random() < 0.5:
        faults.append(Fault(at_ms=at_ms + 3000, kind="crash_many", target="all", last_ms=1000))
    faults.append(_set_clock(at_ms + 3200, "all", off_ms))
    runs = [(Step(kind="run_latest", name=f"p{n}", count=n, hold_ms=heal_ms + 9000),) for n in (0, 1)]
    return _scenario(seed, faults, heal_ms, tuple(runs), wall_clock_error_ms=_ROUNDING_MS)


def _set_clock(at_ms: int, target: str, off_ms: int) -> Fault:
    return Fault(at_ms=at_ms, kind="set_clock", target=target, options={"off_ms": off_ms})


def _leader_changes(rng: random.Random) -> tuple[list[Fault], int]:
    """Return one fault of each kind that stops cluster time, and when the last one ends."""
    faults, at_ms = [], 0
    for kind in rng.sample(("transfer", "crash", "rolling restart", "outage"), 4):
        at_ms += rng.choice((1000, 2500, 7000))
        if kind == "rolling restart":
            faults += [Fault(at_ms=at_ms + 900 * n, kind="stop", target=f"r{n + 1}") for n in range(3)]
            at_ms += 2700
        elif kind == "outage":
            faults.append(Fault(at_ms=at_ms, kind="crash_many", target="all", last_ms=6000))
            at_ms += 8000
        else:
            faults.append(Fault(at_ms=at_ms, kind=kind, target="leader", last_ms=500))
    return faults, at_ms


def _with_wrong_clock(seed: int, rng: random.Random, faults: list[Fault], end_ms: int) -> Scenario:
    """A leader follows its own clock if that is only slightly off, and so do the scheduled runs."""
    skews_ms = [abs(fault.options["off_ms"]) for fault in faults if fault.kind == "set_clock"]
    error_ms = _ROUNDING_MS + max((each for each in skews_ms if each < SKEW_LIMIT_MS), default=0)
    return _with_reminders(seed, rng, faults, end_ms, wall_clock_error_ms=error_ms, delays_may_be_late=True)


def _with_reminders(
    seed: int, rng: random.Random, faults: list[Fault], end_ms: int, **settings: Any
) -> Scenario:
    starts = tuple(
        Step(kind="keep_every_run", name=f"p{number}", count=rng.choice((1, 9, 13)) + number)
        for number in (0, 1)
    )
    # Some reminders are put during the outage, and so are among the first commands of the next term.
    reminders = tuple(
        Step(kind="put_reminder", name=REMINDERS, think_ms=end_ms // 8, hold_ms=delay_ms, is_patient=True)
        for delay_ms in (end_ms, *rng.choices((3000, 9000, 15_000), k=7))
    )
    # This step keeps the run going while the last runs and reminders become due.
    last = Step(kind="schedule_status", name="p0", think_ms=end_ms + 16_000)
    return _scenario(seed, faults, end_ms + 500, (starts, reminders, (last,)), **settings)


def _scenario(
    seed: int, faults: list[Fault], heal_ms: int, threads: tuple[tuple[Step, ...], ...], **settings: Any
) -> Scenario:
    return Scenario(
        seed=seed,
        settings=Settings(latency_ms=1, heartbeat_ms=100, election_timeout_ms=500, **settings),
        clients=(ClientPlan(ttl_ms=20_000, timeout_ms=20_000, threads=threads),),
        faults=sort_faults(faults),
        heal_ms=heal_ms,
    )
