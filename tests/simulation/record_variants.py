"""Record the scenarios that catch broken variants: search for one, shrink it, and store it.

A stored scenario that still catches its variant is left as it is, so an interrupted run can be repeated.
"""

import argparse
import itertools
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from simulator.checks.invariants import INVARIANTS
from simulator.records import Record
from simulator.scenarios.generate import _NEEDS_PEERS, PROFILES
from simulator.scenarios.scenario import Scenario, Step
from simulator.simulation import simulate
from simulator.trace import Trace
from tests.simulation.broken import VARIANTS, Variant
from tests.simulation.catches import Catch, candidates, load, search, store, violating_run

SHRINK_S: Final = 20.0
PROGRESS_RUNS: Final = 10

Thread = tuple[Step, ...]
Edit = Callable[[Scenario], Scenario]


def shrink(variant: Variant, catch: Catch, cpu_s: float) -> Catch:
    """Return the smallest catch with the same invariant that `cpu_s` seconds of search find.

    `python -m simulator --shrink` accepts any violation and keeps the duration, so it does not serve here.
    """
    found = [catch.scenario]
    tried = {msgspec.json.encode(catch.scenario)}
    trims = _trims(variant, catch.scenario)
    deadline = time.process_time() + cpu_s
    for edit in itertools.chain(trims, _edits(lambda: found[-1])):
        smaller = edit(found[-1])
        if (key := msgspec.json.encode(smaller)) in tried:
            continue
        tried.add(key)
        if violating_run(variant, smaller, catch.invariant) is not None:
            found.append(smaller)
        if time.process_time() >= deadline:
            break
    for scenario in reversed(found[1:]):
        if (violation := simulate(scenario).violation) is None:
            return replace(catch, scenario=scenario)
        print(f"{variant.name}: {scenario.summary()} fails without the variant too: {violation}")
    return catch


def cut(scenario: Scenario, at_ms: int) -> Scenario:
    """Return a scenario that heals by `at_ms`, without the faults and calls that cannot start until then."""

    def started(thread: Thread) -> Thread:
        starts_ms = itertools.accumulate(step.think_ms for step in thread)
        return tuple(step for step, start_ms in zip(thread, starts_ms, strict=True) if start_ms <= at_ms)

    if at_ms >= scenario.heal_ms:
        return scenario
    faults = tuple(fault for fault in scenario.faults if fault.at_ms <= at_ms)
    return replace(_with_threads(started, scenario), faults=faults, heal_ms=at_ms)


def on_one_replica(scenario: Scenario) -> Scenario:
    """Return a scenario with a single replica, which runs about ten times faster than three."""
    settings = scenario.settings
    if settings.spares:
        return scenario
    faults = (
        fault
        for fault in scenario.faults
        if fault.kind not in _NEEDS_PEERS and not re.fullmatch(r"follower|r[2-9]", fault.target)
    )
    settings = replace(settings, replicas=1, replica_rates=settings.replica_rates[:1])
    return replace(scenario, settings=settings, faults=tuple(faults))


def _trims(variant: Variant, scenario: Scenario) -> list[Edit]:
    """Return the edits that remove what a run with the variant does not reach before its violation."""
    calls: Counter[tuple[str, int]] = Counter()

    def count(at_s: float, source: str, event: Any) -> None:
        if isinstance(event, Record):
            calls[event.client, event.thread] += 1

    def without_unreached_steps(one: Scenario) -> Scenario:
        clients = []
        for number, plan in enumerate(one.clients, start=1):
            threads = (steps[: calls[f"c{number}", n] + 1] for n, steps in enumerate(plan.threads))
            clients.append(replace(plan, threads=tuple(threads)))
        return replace(one, clients=tuple(clients))

    with variant.apply():
        end_ms = round(simulate(scenario, count).simulated_s * 1000)
    return [without_unreached_steps, partial(cut, at_ms=end_ms + 50)]


def _edits(current: Callable[[], Scenario]) -> Iterator[Edit]:
    """Yield edits from coarse to fine. `current` returns the smallest scenario so far."""
    yield lambda one: replace(one, settings=replace(one.settings, has_recovery=False))
    yield lambda one: replace(one, settings=replace(one.settings, has_deployment=False))
    yield on_one_replica
    yield lambda one: replace(one, faults=())
    yield lambda one: replace(one, clients=one.clients[:1])
    for parts in (2, 4, 8, 16):
        yield from _repeated(partial(_with_threads, partial(_without_part, parts - 1, parts)), current)
        yield from _repeated(lambda one, n=parts: cut(one, one.heal_ms - one.heal_ms // n), current)
        for client in reversed(range(len(current().clients))):
            yield partial(_with_client, client, lambda threads: ())
            for thread in reversed(range(len(current().clients[client].threads))):
                yield partial(_with_client, client, lambda threads, n=thread: threads[:n] + threads[n + 1 :])
        for part in reversed(range(parts)):
            without = partial(_without_part, part, parts)
            yield partial(_with_threads, without)
            yield lambda one, without=without: replace(one, faults=without(one.faults))


def _repeated(edit: Edit, current: Callable[[], Scenario]) -> Iterator[Edit]:
    before = None
    while before is not current():
        before = current()
        yield edit


def _without_part(part: int, parts: int, items: tuple[Any, ...]) -> tuple[Any, ...]:
    return items[: -(-len(items) * part // parts)] + items[-(-len(items) * (part + 1) // parts) :]


def _with_threads(change: Callable[[Thread], Thread], scenario: Scenario) -> Scenario:
    clients = (replace(plan, threads=tuple(map(change, plan.threads))) for plan in scenario.clients)
    return replace(scenario, clients=tuple(clients))


def _with_client(
    number: int, change: Callable[[tuple[Thread, ...]], tuple[Thread, ...]], scenario: Scenario
) -> Scenario:
    """Change one client's threads. An idle client stays in place, because faults name clients by number."""
    clients = list(scenario.clients)
    clients[number] = replace(clients[number], threads=change(clients[number].threads))
    return replace(scenario, clients=tuple(clients))


def find(
    variant: Variant, profile: str, scenarios: Iterable[Scenario], invariant: str | None
) -> Catch | None:
    """Return the first catch among `scenarios`, or None."""
    if (found := search(variant, _with_progress(variant, scenarios), invariant)) is None:
        return None
    scenario, result = found
    assert result.violation is not None
    return Catch(invariant=result.violation.invariant, profile=profile, scenario=scenario)


def _with_progress(variant: Variant, scenarios: Iterable[Scenario]) -> Iterator[Scenario]:
    for count, scenario in enumerate(scenarios, start=1):
        yield scenario
        if count % PROGRESS_RUNS == 0:
            print(f"{variant.name}: not caught in {count} scenarios so far", flush=True)


def record(variant: Variant, options: argparse.Namespace) -> Catch | None:
    """Store and return a catch of `variant`, or return None if the search finds none."""
    stored = load(variant.name)
    invariant = options.invariant or (stored.invariant if stored else None)
    if stored is None or options.profile:
        profile = options.profile or "all"
        seeds = range(options.first_seed, options.first_seed + options.seeds)
        catch = find(variant, profile, map(PROFILES[profile], seeds), invariant)
    elif invariant == stored.invariant and search(variant, [stored.scenario], invariant):
        return stored
    else:
        catch = find(variant, stored.profile, candidates(stored), invariant)
    if catch is not None:
        catch = shrink(variant, catch, SHRINK_S)
        store(variant.name, catch)
    return catch


def main(arguments: list[str] | None = None) -> int:
    """Return 1 if some variant was not caught."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="variants to record (default: all)")
    parser.add_argument(
        "--profile", choices=PROFILES, metavar="PROFILE", help="profile to search: %(choices)s"
    )
    parser.add_argument("--first-seed", type=int, default=1, metavar="SEED", help="default: %(default)s")
    parser.add_argument("--seeds", type=int, default=300, metavar="N", help="seeds to try (%(default)s)")
    parser.add_argument(
        "--invariant",
        choices=INVARIANTS,
        metavar="NAME",
        help="invariant to violate (default: the stored one, or any)",
    )
    parser.add_argument("--trace", action="store_true", help="print every event of the failing run")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.names if name not in VARIANTS]:
        parser.error(f"no such variant: {', '.join(unknown)}")
    status = 0
    for name in options.names or VARIANTS:
        if catch := record(VARIANTS[name], options):
            if options.trace:
                with VARIANTS[name].apply():
                    print(simulate(catch.scenario, Trace(print).record).violation)
            print(f"{name}: violates {catch.invariant!r} with {catch.scenario.summary()}", flush=True)
        else:
            print(f"{name}: NOT CAUGHT; try another --profile, or more --seeds", flush=True)
            status = 1
    return status


if __name__ == "__main__":
    raise SystemExit(main())
