"""Directed scenarios for schedules and delays, which `checks/punctuality.py` compares with the true time."""

from __future__ import annotations

from typing import Final

from raftcoord.server.health.agreed_clock import REPORT_EVERY_S
from raftcoord.testing.simulation.kinds.schedule import REMINDERS
from raftcoord.testing.simulation.scenarios.scenario import ClientPlan, Fault, Scenario, Settings, Step
from raftcoord.testing.world.scheduler import seeded_rng

_HOUR_MS: Final = 3_600_000
_ROUNDING_MS: Final = 10
_REPORT_AGE_MS: Final = round(1500 * REPORT_EVERY_S)


def punctual(seed: int) -> Scenario:
    """Schedules and delays span idle periods, failovers, rolling restarts and outages of all replicas.

    For even seeds, one of the three replicas has a clock that is an hour ahead.
    """
    rng = seeded_rng(seed, "punctual")
    has_wrong_clock = seed % 2 == 0
    faults = [Fault(at_ms=0, kind="jump_clock", target=f"r{rng.randint(1, 3)}", last_ms=_HOUR_MS)]
    faults, at_ms = faults if has_wrong_clock else [], 0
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
    starts = tuple(
        Step(kind="keep_every_run", name=f"p{number}", count=rng.choice((1, 9, 13)) + number)
        for number in (0, 1)
    )
    # Some reminders are put during the outage, and so are among the first commands of the next term.
    reminders = tuple(
        Step(kind="put_reminder", name=REMINDERS, think_ms=at_ms // 5, hold_ms=delay_ms, is_patient=True)
        for delay_ms in (at_ms, *rng.choices((3000, 9000, 15_000), k=4))
    )
    # This step keeps the run going while the last runs and reminders become due.
    last = Step(kind="schedule_status", name="p0", think_ms=at_ms + 16_000)
    return Scenario(
        seed=seed,
        settings=Settings(
            latency_ms=1,
            heartbeat_ms=100,
            election_timeout_ms=500,
            fair_clocks=not has_wrong_clock,
            wall_clock_error_ms=_REPORT_AGE_MS if has_wrong_clock else _ROUNDING_MS,
        ),
        clients=(ClientPlan(ttl_ms=20_000, timeout_ms=20_000, threads=(starts, reminders, (last,))),),
        faults=tuple(faults),
        heal_ms=at_ms + 500,
    )
