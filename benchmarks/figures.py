"""The numbers that a run yields, and how many of them become one.

Plain values only: no clock, no processes, no printing.

Invariants:
  1. A figure names its unit, and the section that measures it again.
  2. Ratios are taken round by round, between neighbours in time, before the median is: the speed of a
     shared machine drifts over minutes, and a ratio of two medians would contain that drift.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Final

OWN: Final = "raftcoord"
_BUSY: Final = 0.85  # of a core: it is never used to the last tick


def percentile(ordered: Sequence[float], share: float) -> float:
    """Return the value below which `share` (0 to 1) of an ascending, non-empty sequence lies."""
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """What load generators saw in one measured window.

    CPU is in seconds of CPU per second: 1.0 is one busy core.
    """

    operations: int
    seconds: float
    median_ms: float
    p99_ms: float
    generator_cpu: float
    longest_ms: float = 0.0
    generator_cpu_max: float = 0.0  # of the busiest generator process
    cluster_cpu: float = 0.0  # of all servers together
    cluster_cpu_max: float = 0.0  # of the busiest server process
    distance_cpu: float = 0.0  # of what delays the bytes between them
    others_cpu: float = 0.0  # of whatever else ran on the machine, other machines on its host too

    @property
    def per_second(self) -> float:
        return self.operations / self.seconds

    def bound_by(self, cores: int) -> str:
        """Return in a few words what kept this load from being higher."""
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
        """Add up generators that ran side by side; latencies become those of the slowest."""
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
    """What one system reached: a number for each round, or for each repetition."""

    values: tuple[float, ...]
    statistic: str = "median"
    bound_by: str = ""

    @property
    def value(self) -> float:
        return max(self.values) if self.statistic == "worst" else statistics.median(self.values)


@dataclass(frozen=True, slots=True, kw_only=True)
class Figure:
    """One figure of the report. `values` are those of raftcoord, and `others` has those of other systems."""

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
        """What each system reached, raftcoord first."""
        return {OWN: Series(values=self.values, statistic=self.statistic), **self.others}

    def ratio(self, system: str) -> float:
        """Return the median of `ratios`."""
        return statistics.median(self.ratios(system))

    def ratios(self, system: str) -> tuple[float, ...]:
        """Return raftcoord divided by another system, round by round; infinite if that reached nothing."""
        pairs = zip(self.values, self.others[system].values, strict=True)
        return tuple(own / other if other else math.inf for own, other in pairs)

    @classmethod
    def from_map(cls, saved: Mapping[str, Any]) -> Figure:
        """Return the figure of which `as_map` has made this."""

        def of(kind: Any, found: Mapping[str, Any]) -> dict[str, Any]:
            return {each.name: found[each.name] for each in fields(kind)} | {"values": tuple(found["values"])}

        others = {name: Series(**of(Series, series)) for name, series in saved["others"].items()}
        return cls(**of(cls, {**saved, "others": others}))

    def as_map(self) -> dict[str, Any]:
        """Return everything, derived numbers included, for the JSON file."""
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
