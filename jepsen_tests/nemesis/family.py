"""The definition of a fault family (nemesis), and the context in which its faults run."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random
from typing import TYPE_CHECKING, TypeAlias

from jepsen_tests.hosts.cluster import Cluster
from jepsen_tests.hosts.replica import Replica

if TYPE_CHECKING:
    from jepsen_tests.clients.pool import ClientPool


class NoEffect(Exception):
    """A fault had no effect. The run tested less than it claims, so it cannot be VALID."""


class InvariantViolated(Exception):
    """A fault exposed the violation of a guarantee."""


@dataclass(frozen=True, slots=True)
class FaultContext:
    """The inputs of one fault.

    Attributes:
        rng: the fault's own random generator, derived from the run's seed.
        duration_s: how long the fault lasts.
    """

    cluster: Cluster
    client_pool: ClientPool
    rng: Random
    duration_s: float

    async def victims(self, first: int, count: int | None) -> list[Replica]:
        """Return `count` replicas (a quorum if None), skipping the `first` ones. The leader is at 0."""
        ranked = await self.cluster.leader_first(self.rng)
        return ranked[first:][: len(ranked) // 2 + 1 if count is None else count]


# Injects a fault for `duration_s`, heals it even if cancelled, and returns a description for the report.
FaultAction: TypeAlias = Callable[[FaultContext], Awaitable[str]]


def one_at_a_time(action: FaultAction) -> FaultAction:
    """Keep a fault from overlapping with others that take away a replica's data or its place in the cluster.

    The manual's guarantee covers one bad disk at a time, among three or more voters. It also says that a
    replica rejoins automatically only at its old address, and only while no other replica is joining.
    """

    async def inject(context: FaultContext) -> str:
        async with context.cluster.redundancy_lock:
            return await action(context)

    return inject


@dataclass(frozen=True, slots=True, kw_only=True)
class Script:
    """The requirements of a scripted family, whose faults run once each and in order.

    Attributes:
        replicas: the initial cluster size.
        seconds: the shortest time limit that fits all the faults.
    """

    replicas: int
    seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class FaultFamily:
    """A nemesis: a family of related faults, exported as `FAMILY` by a module in this package.

    Attributes:
        description: one sentence for the report.
        faults: the faults by name. Each is injected once before any is repeated.
        seconds: the minimum and maximum duration of a fault.
        heals_within_s: the typical recovery time after a fault.
        needs_network: the family needs network namespaces, and is skipped without them.
        needs: executables or files (glob patterns are allowed) that must be installed.
        is_transient: the faults leave the members, their releases and their disks as they were, so they can
            accompany a script.
        fills_disks: give each replica its own file system, if the run can mount them.
        uses_dns: peers and clients find the replicas by name, through a caching DNS server.
        final_fault: a fault after which the others are impossible. It runs once, at the end.
        script: set if the faults run once each and in order.
        initial_release: the published release that all replicas start with; empty for the current code.
        launch: `hosts/launcher.py` options for all replicas. "{faults}" expands to the `--faults` file.
    """

    description: str
    faults: dict[str, FaultAction]
    seconds: tuple[float, float] = (1.0, 4.0)
    heals_within_s: float = 0.0
    needs_network: bool = False
    needs: tuple[str, ...] = ()
    is_transient: bool = False
    fills_disks: bool = False
    uses_dns: bool = False
    final_fault: str = ""
    script: Script | None = None
    initial_release: str = ""
    launch: tuple[str, ...] = ()
