"""Test case minimization: removes faults, clients, threads and calls for as long as a scenario fails.

Uses delta debugging (Zeller and Hildebrandt, IEEE TSE 2002), from coarse to fine. Any violation counts as a
failure, because a shorter run may expose the same bug through a different invariant.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final, TypeVar

import msgspec

from simulator.scenarios.scenario import ClientPlan, Scenario
from simulator.simulation import Result, simulate

RUNS_MAX: Final = 400

_T = TypeVar("_T")


class Shrinker:
    """Minimizes one failing scenario.

    Args:
        on_shrunk: called with each smaller scenario that still fails, and its result.
    """

    def __init__(
        self,
        scenario: Scenario,
        *,
        runs_max: int = RUNS_MAX,
        on_shrunk: Callable[[Scenario, Result], object] = lambda scenario, result: None,
    ) -> None:
        self.scenario = scenario
        self.runs = 0
        self._runs_max = runs_max
        self._on_shrunk = on_shrunk

    def __repr__(self) -> str:
        return f"<Shrinker runs={self.runs} {self.scenario.summary()}>"

    def run(self) -> Scenario:
        """Return the smallest failing scenario found within `runs_max` runs."""
        while self._run_pass() and self.runs < self._runs_max:
            pass
        return self.scenario

    def _run_pass(self) -> bool:
        before = self.scenario
        self._drop_parts("faults", self.scenario.faults)
        self._drop_parts("clients", self.scenario.clients)
        for number in range(len(self.scenario.clients)):
            self._drop_threads(number)
        return self.scenario != before

    def _drop_parts(self, field: str, parts: Sequence[object]) -> None:
        for kept in _reductions(parts):
            self._try(msgspec.structs.replace(self.scenario, **{field: kept}))

    def _drop_threads(self, number: int) -> None:
        for kept in _reductions(self.scenario.clients[number].threads):
            self._try_client(number, threads=kept)
        for thread in range(len(self.scenario.clients[number].threads)):
            for steps in _reductions(self.scenario.clients[number].threads[thread]):
                threads = list(self.scenario.clients[number].threads)
                threads[thread] = steps
                self._try_client(number, threads=tuple(threads))

    def _try_client(self, number: int, **changes: object) -> None:
        clients: list[ClientPlan] = list(self.scenario.clients)
        clients[number] = msgspec.structs.replace(clients[number], **changes)
        self._try(msgspec.structs.replace(self.scenario, clients=tuple(clients)))

    def _try(self, candidate: Scenario) -> None:
        if self.runs >= self._runs_max or _size(candidate) >= _size(self.scenario):
            return
        self.runs += 1
        result = simulate(candidate)
        if result.violation is not None:
            self.scenario = candidate
            self._on_shrunk(candidate, result)


def _size(scenario: Scenario) -> int:
    threads = [thread for plan in scenario.clients for thread in plan.threads]
    return len(scenario.faults) + len(scenario.clients) + len(threads) + sum(map(len, threads))


def _reductions(parts: Sequence[_T]) -> Iterator[tuple[_T, ...]]:
    """Yield copies of `parts` with one chunk removed, largest chunks first."""
    size = len(parts)
    while size >= 1:
        for start in range(0, len(parts), size):
            yield (*parts[:start], *parts[start + size :])
        size //= 2
