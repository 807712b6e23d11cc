"""What a run is told: all of it is in `results.json`, so that the run can be repeated."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

RAFTCOORD: Final = "raftcoord"
REPLICAS: Final = 3
CLIENTS: Final = 5
# Clients of a run differ in their patience, so that some stay with a deposed leader while others have left
# it.
SESSION_TTLS_S: Final = (1.0, 2.0, 6.0)
CALL_TIMEOUT_S: Final = 5.0
FINAL_TIMEOUT_S: Final = 15.0  # of the client that reads what is left


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """One run.

    Attributes:
        nemesis: the families of faults.
        time_limit_s: for how long clients call and faults happen.
        seed: decides on the schedule of faults and on what clients ask, not on how the run goes.
        clients: client processes; each has a thread of calls for each group of objects.
        groups: how many groups of objects there are at a time.
        rate: calls per second that all clients begin together, as far as they are answered in time.
        variant: a mistake that is planted into the replicas, by its name in tests/simulation/broken.
        store: the system under test; any other than raftcoord is one of `stores`.
    """

    workload: str
    nemesis: tuple[str, ...] = ()
    time_limit_s: float = 60.0
    seed: int = 1
    replicas: int = REPLICAS
    clients: int = CLIENTS
    groups: int = 2
    rate: float = 300.0
    variant: str = ""
    store: str = RAFTCOORD

    @classmethod
    def from_dict(cls, stored: dict[str, Any]) -> Settings:
        """Return settings that were JSON."""
        return cls(**{**stored, "nemesis": tuple(stored["nemesis"])})

    @property
    def name(self) -> str:
        parts = [self.workload, "+".join(self.nemesis) or "none", str(self.seed)]
        if self.variant:
            parts.append(self.variant)
        if self.store != RAFTCOORD:
            parts.append(self.store)
        return "-".join(parts)

    @property
    def command(self) -> str:
        """The command that makes this run again."""
        text = f"python -m jepsen_tests run --workload {self.workload}"
        if self.nemesis:
            text += f" --nemesis {','.join(self.nemesis)}"
        text += f" --time-limit {self.time_limit_s:g} --seed {self.seed} --rate {self.rate:g}"
        if self.replicas != REPLICAS:
            text += f" --replicas {self.replicas}"
        if self.clients != CLIENTS:
            text += f" --clients {self.clients}"
        if self.variant:
            text += f" --variant {self.variant}"
        if self.store != RAFTCOORD:
            text += f" --store {self.store}"
        return text
