"""Catches: for each broken variant, a stored scenario and the invariant that the variant violates in it.

`variant_scenarios/` has one JSON file per variant, which `record_variants.py` writes.

Invariants:
  1. A variant is caught only if the scenario violates the expected invariant with it, and none without it.
  2. An error from a patch that no longer fits the code is never a catch.
"""

import itertools
import re
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

import msgspec

from simulator.scenarios.generate import PROFILES
from simulator.scenarios.scenario import Scenario
from simulator.simulation import Result, simulate
from tests.simulation.broken.registry import MISFIT_ERRORS, Variant, misfits

DIRECTORY: Final = Path(__file__).with_name("variant_scenarios")
RESEEDS: Final = 20
PROFILE_SEEDS: Final = 100
FALLBACK_CPU_S: Final = 240.0  # ends the search before the test times out
_MISFIT_TEXT: Final = re.compile("|".join(error.__name__ for error in MISFIT_ERRORS))


class Catch(msgspec.Struct, frozen=True, kw_only=True):
    """A scenario in which a variant violates `invariant`. The fallback search uses `profile`."""

    invariant: str
    profile: str
    scenario: Scenario


class StalePatchError(Exception):
    """A variant's patch no longer fits the code that it patches."""


def load(name: str) -> Catch | None:
    """Return the stored catch of a variant, or None if it has none."""
    path = DIRECTORY / f"{name}.json"
    return msgspec.json.decode(path.read_bytes(), type=Catch) if path.exists() else None


def store(name: str, catch: Catch) -> None:
    """Store the catch of a variant, on one line."""
    (DIRECTORY / f"{name}.json").write_bytes(msgspec.json.encode(catch) + b"\n")


def violating_run(variant: Variant, scenario: Scenario, invariant: str | None) -> Result | None:
    """Run a scenario with a variant. Return the result if it violates `invariant`, or any if that is None.

    Raises:
        StalePatchError: the patch itself failed, even if the simulated process handled the error.
    """
    misfits.clear()
    with variant.apply():
        result = simulate(scenario)
    if misfits:
        raise StalePatchError(f"the patch of {variant.name} no longer fits the code:\n{misfits[0]}")
    violation = result.violation
    # A patch that returns an outdated type makes its caller fail, outside the patch.
    if violation is None or _MISFIT_TEXT.search(violation.text):
        return None
    return result if invariant in (None, violation.invariant) else None


def search(
    variant: Variant, scenarios: Iterable[Scenario], invariant: str | None
) -> tuple[Scenario, Result] | None:
    """Return the first scenario that catches a variant, and its result.

    Raises:
        AssertionError: that scenario also fails without the variant.
    """
    for scenario in scenarios:
        if (result := violating_run(variant, scenario, invariant)) is not None:
            violation = simulate(scenario).violation
            assert violation is None, f"{scenario.summary()} fails without {variant.name} too: {violation}"
            return scenario, result
    return None


def candidates(catch: Catch) -> Iterator[Scenario]:
    """Yield the stored scenario, and then the fallbacks in case a code change has shifted its timing."""
    yield catch.scenario
    seed, deadline = catch.scenario.seed, time.process_time() + FALLBACK_CPU_S
    fallbacks = itertools.chain(
        (msgspec.structs.replace(catch.scenario, seed=seed + offset) for offset in range(1, 1 + RESEEDS)),
        map(PROFILES[catch.profile], range(seed, seed + PROFILE_SEEDS)),
    )
    yield from itertools.takewhile(lambda _: time.process_time() < deadline, fallbacks)
