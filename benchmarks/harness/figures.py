"""Benchmark results and their statistics.

This module only computes: it reads no clock, starts no process and prints nothing.

Invariants:
  1. A figure names its unit, and the section that reproduces it.
  2. Ratios are computed per round, between adjacent measurements, before taking the median. A shared
     machine's speed drifts over minutes, and a ratio of two medians would include that drift.
"""

import math
import statistics
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Final

OWN: Final = "raftcoord"
_BUSY: Final = 0.85  # the utilization at which a core counts as saturated


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return the `share` quantile (0 to 1) of a sorted, non-empty sequence, without interpolating."""
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """The results of one measurement window.

    CPU use is in cores: 1.0 is one fully busy core.
    """

    operations: int
    seconds: float
    median_ms: float
    p99_ms: float
    generator_cpu: float
    longest_ms: float = 0.0
    generator_cpu_max: float = 0.0  # the busiest load generator
    cluster_cpu: float = 0.0  # all servers together
    cluster_cpu_max: float = 0.0  # the busiest server
    distance_cpu: float = 0.0  # the delay proxy
    others_cpu: float = 0.0  # other processes, plus time stolen by the hypervisor

    @property
    def per_second(self) -> float:
        return self.operations / self.seconds

    def bound_by(self, cores: int) -> str:
        """Return a short description of the bottleneck."""
        if self.generator_cpu + self.cluster_cpu + self.distance_cpu + self.others_cpu > _BUSY * cores:
            share = self.generator_cpu / (self.generator_cpu + self.cluster_cpu)
            return f"all cores (client {share:.0%})"
        if self.generator_cpu_max > _BUSY:
            return "the client's core"
        if self.cluster_cpu_max > _BUSY:
            return "the server's core"
        return "disk and messages"

    @classmethod
    def joined(cls, parts: Sequence[Load]) -> Load:
        """Combine concurrent generators: counts are summed, and each latency is the worst among them."""
        return cls(
            operations=sum(part.operations for part in parts),
            seconds=max(part.seconds for part in parts),
            median_ms=max(part.median_ms for part in parts),
            p99_ms=max(part.p99_ms for part in parts),
            longest_ms=max(part.longest_ms for part in parts),
            generator_cpu=sum(part.generator_cpu for part in parts),
            generator_cpu_max=max(part.generator_cpu for part in parts),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Series:
    """One system's results, with one value per round or repetition."""

    values: tuple[float, ...]
    statistic: str = "median"
    bound_by: str = ""

    @property
    def value(self) -> float:
        return max(self.values) if self.statistic == "worst" else statistics.median(self.values)


@dataclass(frozen=True, slots=True, kw_only=True)
class Figure:
    """One figure in the report. `values` are raftcoord's results, and `others` has the other systems'."""

    name: str
    unit: str
    section: str
    values: tuple[float, ...]
    bound_by: str = ""
    others: Mapping[str, Series] = field(default_factory=dict)
    statistic: str = "median"
    details: dict[str, Any] = field(default_factory=dict)

    @property
    def value(self) -> float:
        return self.systems[OWN].value

    @property
    def systems(self) -> dict[str, Series]:
        """Each system's results, with raftcoord first."""
        return {OWN: Series(values=self.values, statistic=self.statistic), **self.others}

    def ratio(self, system: str) -> float:
        """Return the median of `ratios`."""
        return statistics.median(self.ratios(system))

    def ratios(self, system: str) -> tuple[float, ...]:
        """Return the ratio of raftcoord to `system` in each round; infinite where `system` measured 0."""
        pairs = zip(self.values, self.others[system].values, strict=True)
        return tuple(own / other if other else math.inf for own, other in pairs)

    @classmethod
    def from_map(cls, saved: Mapping[str, Any]) -> Figure:
        """Rebuild a figure from the output of `as_map`."""

        def of(kind: Any, found: Mapping[str, Any]) -> dict[str, Any]:
            return {each.name: found[each.name] for each in fields(kind)} | {"values": tuple(found["values"])}

        others = {name: Series(**of(Series, series)) for name, series in saved["others"].items()}
        return cls(**of(cls, {**saved, "others": others}))

    def as_map(self) -> dict[str, Any]:
        """Return all fields and derived values, for the JSON file."""
        others = {
            name: {
                **asdict(series),
                "value": series.value,
                "ratios": self.ratios(name),
                "ratio": self.ratio(name),
            }
            for name, series in self.others.items()
        }
        return {**asdict(self), "value": self.value, "others": others}


def run_sections(
    scenarios: Mapping[str, Iterable[Figure]], selected: Container[str], say: Callable[[str], None]
) -> Iterator[Figure]:
    """Yield the figures of the selected sections, and report each to `say`. Scenarios must be lazy."""
    for section, figures in scenarios.items():
        for figure in figures if section in selected else ():
            say(f"{figure.name}: {figure.value:,.2f} {figure.unit}")
            yield figure
