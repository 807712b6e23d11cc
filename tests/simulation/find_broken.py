"""Run each broken variant until it is caught, and print the invariant and the number of seeds needed."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from dataclasses import dataclass

from raftcoord.simulator.scenarios.generate import PROFILES, generate
from raftcoord.simulator.scenarios.scenario import Scenario
from raftcoord.simulator.simulation import simulate
from tests.simulation.broken import VARIANTS, Variant

LIVENESS = frozenset({"liveness", "progress"})


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The search result for one variant. `invariant` is None if no seed caught it."""

    variant: Variant
    seeds: int
    seed: int
    invariant: str | None
    text: str
    seconds: float


def find(
    variant: Variant, first_seed: int, seeds: int, make: Callable[[int], Scenario] = generate
) -> SearchResult:
    """Run a variant on consecutive seeds until it is caught."""
    began = time.perf_counter()
    for seed in range(first_seed, first_seed + seeds):
        try:
            with variant.apply():
                violation = simulate(make(seed)).violation
        except Exception as error:  # a crashed checker does not count as a catch
            name, text = "(the simulator failed)", repr(error)
        else:
            if violation is None:
                continue
            name, text = violation.invariant, violation.text
            if simulate(make(seed)).violation is not None:
                name = "(fails without the variant too)"
        took_s = time.perf_counter() - began
        return SearchResult(variant, seed - first_seed + 1, seed, name, text, took_s)
    return SearchResult(variant, seeds, 0, None, "", time.perf_counter() - began)


def _line(found: SearchResult) -> str:
    needed = str(found.seeds) if found.invariant else f">{found.seeds}"
    verdict = found.invariant or "NOT CAUGHT"
    if verdict in LIVENESS:
        verdict += " (only)"
    return f"{found.variant.name:36} {needed:>5} {found.seed or '-':>5}  {verdict:38} {found.seconds:7.1f}"


def main() -> int:
    """Return the number of variants that were not caught."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="name", help="variants to run (default: all)")
    parser.add_argument("--seeds", type=int, default=300, help="maximum seeds to try (%(default)s)")
    parser.add_argument("--first-seed", type=int, default=1)
    parser.add_argument("--profile", choices=PROFILES, default="all", help="scenario profile for every seed")
    parser.add_argument("--list", action="store_true", help="list the variants and exit")
    parser.add_argument("--texts", action="store_true", help="print the violation messages")
    options = parser.parse_args()
    unknown = [name for name in options.names if name not in VARIANTS]
    if unknown:
        parser.error(f"no such variant: {', '.join(unknown)}")
    variants = [VARIANTS[name] for name in options.names] or list(VARIANTS.values())
    if options.list:
        for variant in variants:
            print(f"{variant.name:36} {variant.what}")
        return 0
    print(f"{'variant':36} {'seeds':>5} {'seed':>5}  {'invariant':38} {'seconds':>7}", flush=True)
    make = PROFILES[options.profile]
    all_found: list[SearchResult] = []
    for variant in variants:
        found = find(variant, options.first_seed, options.seeds, make)
        all_found.append(found)
        print(_line(found), flush=True)
        if options.texts and found.text:
            print(f"    {found.text:.300}", flush=True)
    missed = sum(found.invariant is None for found in all_found)
    print(f"{len(variants) - missed} of {len(variants)} caught", flush=True)
    return missed


if __name__ == "__main__":
    raise SystemExit(main())
