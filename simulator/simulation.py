"""Runs one scenario and reports its result."""

import contextlib
import gc
import logging
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any

from raftcoord.testing.world.programs import patch_for_programs
from raftcoord.testing.world.violation import Violation
from simulator.checked_world import CheckedWorld
from simulator.faults.deployment import DeploymentWorld
from simulator.faults.disaster_recovery import RecoveryWorld
from simulator.faults.failpoints import ALL_FAILPOINTS
from simulator.faults.lost_tail import LostTailWorld
from simulator.faults.nemesis import ALL_MOMENTS, FAULTS
from simulator.kinds import CALLS
from simulator.kinds.election import with_host_clocks
from simulator.os_patches import with_fixed_origins, with_http, with_os_patches
from simulator.scenarios.generate import generate
from simulator.scenarios.knobs import REPLICA_LIMITS, TUNABLE, tuned
from simulator.scenarios.scenario import Scenario, Settings


@dataclass(frozen=True, slots=True)
class Result:
    """The result of a run. `hash` is identical for every run of the same scenario."""

    seed: int
    violation: Violation | None
    hash: int
    steps: int
    simulated_s: float
    real_s: float
    cpu_s: float
    calls: int
    entries: int
    terms: int
    event_counts: dict[str, int] = field(default_factory=dict)
    coverage_marks: dict[str, int] = field(default_factory=dict)  # see `raft_checks/coverage_marks.py`

    @property
    def speed(self) -> float:
        """Simulated seconds per CPU second."""
        return self.simulated_s / self.cpu_s


def simulate(scenario: Scenario | int, on_event: Callable[[float, str, Any], None] | None = None) -> Result:
    """Run a scenario, or the scenario generated from a seed. A violation is returned, not raised.

    Args:
        on_event: called with (time, source, event) for each traced event.

    Raises:
        ValueError: the scenario names an unknown call, fault, failpoint or knob.
    """
    scenario = generate(scenario) if isinstance(scenario, int) else validate_scenario(scenario)
    with (
        _without_gc_and_logging(),
        tuned(scenario.settings.tuning),
        with_host_clocks(),
        patch_for_programs(),
        with_os_patches(),
        with_http() if scenario.settings.has_http else contextlib.nullcontext(),
    ):
        world = CheckedWorld(scenario, on_event)
        started_at, cpu_started_at = time.perf_counter(), time.process_time()
        try:
            violation = _violation_of(world.run)
        finally:
            elapsed_s, cpu_s = time.perf_counter() - started_at, time.process_time() - cpu_started_at
            world.close()
        result = _result(world, violation, elapsed_s, cpu_s)
        del world
    return _with_outages(result, scenario.settings, on_event) if violation is None else result


def _violation_of(run: Callable[[], None]) -> Violation | None:
    try:
        run()
    except Violation as error:
        return Violation(error.invariant, error.text)  # a copy without the traceback
    return None


def _with_outages(
    result: Result, settings: Settings, on_event: Callable[[float, str, Any], None] | None
) -> Result:
    """Run the seed's disaster recovery and deployment simulations, and merge their outcomes into `result`."""
    for make_world, is_wanted in (
        (RecoveryWorld, settings.has_recovery),
        (LostTailWorld, settings.has_recovery),
        (DeploymentWorld, settings.has_deployment),
    ):
        if not is_wanted:
            continue
        with _without_gc_and_logging(), with_host_clocks(), with_fixed_origins():
            world = make_world(result.seed, on_event)
            try:
                violation = _violation_of(world.run)
            finally:
                combined_hash = hash((result.hash, world.scheduler.hash))
                world.close()
            del world
        result = replace(result, violation=violation, hash=combined_hash)
        if violation is not None:
            break
    return result


def validate_scenario(scenario: Scenario) -> Scenario:
    """Return `scenario`, or raise ValueError if it names an unknown call, fault, failpoint or knob."""
    steps = (step for plan in scenario.clients for thread in plan.threads for step in thread)
    unknown = [step.kind for step in steps if step.kind not in CALLS]
    unknown += [fault.kind for fault in scenario.faults if fault.kind not in FAULTS]
    moments = [fault.options["moment"] for fault in scenario.faults if "moment" in fault.options]
    unknown += [moment for moment in moments if moment not in (*ALL_MOMENTS, *ALL_FAILPOINTS)]
    unknown += [
        name for name in scenario.settings.tuning if name not in TUNABLE and name not in REPLICA_LIMITS
    ]
    if unknown:
        raise ValueError(f"the scenario has unknown calls, faults, failpoints or knobs: {unknown}")
    return scenario


def _result(world: CheckedWorld, violation: Violation | None, elapsed_s: float, cpu_s: float) -> Result:
    scheduler = world.scheduler
    return Result(
        seed=world.scenario.seed,
        violation=violation,
        hash=scheduler.hash,
        steps=scheduler.steps,
        simulated_s=scheduler.now,
        real_s=elapsed_s,
        cpu_s=cpu_s,
        calls=len(world.records),
        entries=world.oracle.index,
        terms=world.raft_checks.leaders_seen,
        event_counts=world.nemesis.event_counts
        | {event: count for event, count in world.oracle.cluster.event_counts().items() if count},
        coverage_marks=dict(world.coverage_marks.counts),
    )


@contextmanager
def _without_gc_and_logging() -> Iterator[None]:
    """Disable garbage collection, logging and warnings.

    Destructors triggered by memory pressure would make a run nondeterministic. Killed processes are collected
    at the end instead, and the warnings about their unfinished work are suppressed.
    """
    level = logging.root.manager.disable
    hook = sys.unraisablehook
    enabled = gc.isenabled()
    logging.disable(logging.CRITICAL)
    gc.disable()
    gc.freeze()  # so that the final collection skips objects that predate the run
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            sys.unraisablehook = lambda unraisable: None
            yield
            gc.collect()
    finally:
        gc.unfreeze()
        sys.unraisablehook = hook
        logging.disable(level)
        if enabled:
            gc.enable()
