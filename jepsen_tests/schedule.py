"""When which fault happens: drawn from a seed, and carried out.

Faults of one family follow each other; those of different families overlap as it comes. The more families
there are, the rarer are the faults of each, so that clients are served in between.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, replace
from random import Random
from typing import Final

from jepsen_tests.history import NEMESIS, Recorder
from jepsen_tests.nemesis import FAMILIES
from jepsen_tests.nemesis.family import Broken, NoEffect, Scene

FIRST_AT_S: Final = 1.0
GAP_S: Final = (1.0, 3.5)
HEALED_BEFORE_END_S: Final = 1.5
OWN_FAMILY: Final = "clients"  # part of every run


@dataclass(frozen=True, slots=True)
class Planned:
    """One fault of the schedule."""

    family: str
    name: str
    at_s: float
    for_s: float
    seed: int


def plan(seed: int, families: Iterable[str], time_limit_s: float) -> list[Planned]:
    """Return the schedule of a run: the same for the same arguments."""
    planned = []
    families = [*families]
    share = max(1, len(families) - (OWN_FAMILY in families))
    for family in families:
        rng = Random(f"{seed} {family}")
        if FAMILIES[family].story:
            planned += _in_order(family, rng, time_limit_s)
            continue
        last = FAMILIES[family].last
        others = sorted(FAMILIES[family].faults.keys() - {last})
        names: list[str] = []
        at_s = FIRST_AT_S + rng.random()
        while True:
            for_s = rng.uniform(*FAMILIES[family].seconds)
            lasts_s = for_s + FAMILIES[family].heals_within_s
            if at_s + lasts_s > time_limit_s - HEALED_BEFORE_END_S:
                break
            names = names or rng.sample(others, len(others)) or [last]
            planned.append(Planned(family, names.pop(), at_s, for_s, rng.getrandbits(32)))
            if not others:
                break
            at_s += lasts_s + rng.uniform(*GAP_S) * share
        if last and planned and planned[-1].family == family:
            planned[-1] = replace(planned[-1], name=last)
    return sorted(planned, key=lambda one: one.at_s)


def _in_order(family: str, rng: Random, time_limit_s: float) -> list[Planned]:
    """Give each fault the same time, and keep as much again behind the last one for those that are late."""
    faults, seconds = FAMILIES[family].faults, FAMILIES[family].seconds
    step_s = (time_limit_s - FIRST_AT_S) / (len(faults) + 1)
    return [
        Planned(family, name, FIRST_AT_S + number * step_s, rng.uniform(*seconds), rng.getrandbits(32))
        for number, name in enumerate(faults)
    ]


def too_few(families: Iterable[str], planned: Iterable[Planned], left_out: Iterable[Planned]) -> list[str]:
    """Return a doubt for each family of which fewer than half of the faults were made, or half a story."""
    doubts = []
    all_planned, missing = (Counter(one.family for one in some) for some in (planned, left_out))
    for family in families:
        made = all_planned[family] - missing[family]
        if not made or made * 2 < all_planned[family] or (missing[family] and FAMILIES[family].story):
            doubts.append(f"{made} of {all_planned[family]} planned faults of {family} were made: no time")
    return doubts


async def carry_out(planned: Iterable[Planned], scene: Scene, recorder: Recorder) -> list[Planned]:
    """Make all faults at their times; each is recorded when it begins and when it is healed.

    Return those that were left out, since others before them took longer than planned.
    """
    by_family: dict[str, list[Planned]] = {}
    for one in planned:
        by_family.setdefault(one.family, []).append(one)
    async with asyncio.TaskGroup() as tasks:
        followed = [tasks.create_task(_follow(faults, scene, recorder)) for faults in by_family.values()]
    return [fault for one in followed for fault in one.result()]


async def _follow(faults: list[Planned], scene: Scene, recorder: Recorder) -> list[Planned]:
    left_out = []
    for fault in faults:
        now_s = (time.monotonic_ns() - recorder.start_ns) / 1e9
        if now_s > faults[-1].at_s and fault is not faults[-1]:
            left_out.append(fault)
            continue
        await asyncio.sleep(max(0.0, fault.at_s - now_s))
        name = f"{fault.family}: {fault.name}"
        recorder.write(process=NEMESIS, type="info", f=name, value="begins")
        own = replace(scene, rng=Random(fault.seed), for_s=fault.for_s)
        try:
            text = await FAMILIES[fault.family].faults[fault.name](own)
            recorder.write(process=NEMESIS, type="info", f=name, value=text)
        except NoEffect as error:
            recorder.write(process=NEMESIS, type="info", f=name, value=str(error), error="no effect")
        except Broken as error:
            recorder.write(process=NEMESIS, type="info", f=name, value=str(error), error="broken")
    return left_out
