"""The fault schedule: generated from a seed, then executed.

Faults of one family run sequentially, and faults of different families may overlap. With more families, each
injects faults less often, so that clients still make progress.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from random import Random
from typing import Final

from jepsen_tests.history import NEMESIS, Recorder
from jepsen_tests.nemesis import FAMILIES
from jepsen_tests.nemesis.family import FaultContext, InvariantViolated, NoEffect

FIRST_AT_S: Final = 1.0
GAP_S: Final = (1.0, 3.5)
HEALED_BEFORE_END_S: Final = 1.5
CLIENT_FAMILY: Final = "clients"  # added to every run with faults


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """One entry in the fault schedule."""

    family: str
    name: str
    at_s: float
    duration_s: float
    seed: int


def plan_faults(seed: int, families: Iterable[str], time_limit_s: float) -> list[PlannedFault]:
    """Return a run's fault schedule, which is deterministic for the given arguments."""
    planned = []
    families = [*families]
    share = max(1, len(families) - (CLIENT_FAMILY in families))
    for family in families:
        rng = Random(f"{seed} {family}")
        if FAMILIES[family].script:
            planned += _plan_script(family, rng, time_limit_s)
            continue
        last = FAMILIES[family].final_fault
        others = sorted(FAMILIES[family].faults.keys() - {last})
        names: list[str] = []
        at_s = FIRST_AT_S + rng.random()
        while True:
            duration_s = rng.uniform(*FAMILIES[family].seconds)
            lasts_s = duration_s + FAMILIES[family].heals_within_s
            if at_s + lasts_s > time_limit_s - HEALED_BEFORE_END_S:
                break
            names = names or rng.sample(others, len(others)) or [last]
            planned.append(PlannedFault(family, names.pop(), at_s, duration_s, rng.getrandbits(32)))
            if not others:
                break
            at_s += lasts_s + rng.uniform(*GAP_S) * share
        if last and planned and planned[-1].family == family:
            planned[-1] = replace(planned[-1], name=last)
    return sorted(planned, key=lambda one: one.at_s)


def _plan_script(family: str, rng: Random, time_limit_s: float) -> list[PlannedFault]:
    """Give each fault an equal time slot, and leave one spare slot at the end for overruns."""
    faults, seconds = FAMILIES[family].faults, FAMILIES[family].seconds
    step_s = (time_limit_s - FIRST_AT_S) / (len(faults) + 1)
    return [
        PlannedFault(family, name, FIRST_AT_S + number * step_s, rng.uniform(*seconds), rng.getrandbits(32))
        for number, name in enumerate(faults)
    ]


def check_fault_coverage(
    families: Iterable[str], planned: Iterable[PlannedFault], skipped: Iterable[PlannedFault]
) -> list[str]:
    """Return a doubt for each family that injected under half of its faults, or only part of its script."""
    doubts = []
    all_planned, missing = (Counter(one.family for one in some) for some in (planned, skipped))
    for family in families:
        injected = all_planned[family] - missing[family]
        if (
            not injected
            or injected * 2 < all_planned[family]
            or (missing[family] and FAMILIES[family].script)
        ):
            doubts.append(
                f"{injected} of {all_planned[family]} planned faults of {family} were injected; "
                "increase --time-limit"
            )
    return doubts


async def inject_faults(
    planned: Iterable[PlannedFault], context: FaultContext, recorder: Recorder
) -> list[PlannedFault]:
    """Inject the faults on schedule, and record when each starts and when it is healed.

    Returns:
        The faults that were skipped because earlier ones overran.
    """
    by_family: dict[str, list[PlannedFault]] = {}
    for one in planned:
        by_family.setdefault(one.family, []).append(one)
    async with asyncio.TaskGroup() as tasks:
        family_tasks = [
            tasks.create_task(_inject_family(faults, context, recorder)) for faults in by_family.values()
        ]
    return [fault for one in family_tasks for fault in one.result()]


async def _inject_family(
    faults: list[PlannedFault], context: FaultContext, recorder: Recorder
) -> list[PlannedFault]:
    skipped = []
    for fault in faults:
        now_s = (time.monotonic_ns() - recorder.start_ns) / 1e9
        if now_s > faults[-1].at_s and fault is not faults[-1]:
            skipped.append(fault)
            continue
        await asyncio.sleep(max(0.0, fault.at_s - now_s))
        name = f"{fault.family}: {fault.name}"
        recorder.write(process=NEMESIS, type="info", f=name, value="begins")
        fault_context = replace(context, rng=Random(fault.seed), duration_s=fault.duration_s)
        try:
            text = await FAMILIES[fault.family].faults[fault.name](fault_context)
            recorder.write(process=NEMESIS, type="info", f=name, value=text)
        except NoEffect as error:
            recorder.write(process=NEMESIS, type="info", f=name, value=str(error), error="no effect")
        except InvariantViolated as error:
            recorder.write(process=NEMESIS, type="info", f=name, value=str(error), error="broken")
    return skipped
