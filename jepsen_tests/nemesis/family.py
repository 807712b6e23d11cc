"""What a family of faults is, and what its faults get to work with."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, TypeAlias

from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.hosts.replica import Replica

if TYPE_CHECKING:
    from jepsen_tests.clients.pool import ClientPool


class NoEffect(Exception):
    """A fault had no effect. The run then proves less than it says, and cannot be VALID."""


class InvariantViolated(Exception):
    """A fault showed that a promise is broken."""


@dataclass(frozen=True, slots=True)
class FaultContext:
    """What one fault works on.

    Attributes:
        rng: its own; the seed of the run decides what it draws.
        for_s: how long the fault lasts.
    """

    cluster: Cluster
    client_pool: ClientPool
    rng: Random
    duration_s: float

    async def victims(self, first: int, count: int | None) -> list[Replica]:
        """Return `count` replicas, or a majority when None; without the `first` ones, the leader being 0."""
        ranked = await self.cluster.leader_first(self.rng)
        return ranked[first:][: len(ranked) // 2 + 1 if count is None else count]


# Makes a fault, lasts for `for_s`, heals it also when cancelled, and returns what it did, for people to read.
FaultAction: TypeAlias = Callable[[FaultContext], Awaitable[str]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Script:
    """What a run needs whose faults come once each, in their order.

    Attributes:
        replicas: of the cluster at first.
        seconds: the shortest time limit that has room for all of them.
    """

    replicas: int
    seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultFamily:
    """One family: the `FAMILY` of a file in this folder.

    Attributes:
        about: a sentence for the report.
        faults: by name; each comes once before any comes again.
        seconds: how long a fault lasts: at least, at most.
        heals_within_s: how much longer it takes most of the time, until all is as before.
        needs_network: it works on namespaces, and is left out without them.
        needs: programs or files (also as patterns) that must be installed.
        is_alone: other families would make faults of which the manual says that nobody can notice them.
        fills_disks: each replica needs a file system of its own, where the run can make them.
        last: a fault after which others are impossible: it comes once, at the end.
        story: if the faults come once each, in their order.
        begins_with: the published release that all replicas run at first, if it is not this one.
        launch: options of `hosts/launcher.py` that all replicas get; "{faults}" is the file for `--faults`.
    """

    description: str
    faults: dict[str, FaultAction]
    seconds: tuple[float, float] = (1.0, 4.0)
    heals_within_s: float = 0.0
    needs_network: bool = False
    needs: tuple[str, ...] = ()
    is_exclusive: bool = False
    fills_disks: bool = False
    final_fault: str = ""
    script: Script | None = None
    initial_release: str = ""
    launch: tuple[str, ...] = ()
