"""The simulated world: replica hosts that share a network and a scheduler."""

from typing import Final, Generic, TypeVar

from raftcoord.testing.world.hosts import CLIENT_PORT, ReplicaHost
from raftcoord.testing.world.link_rules import LinkRules, LinkSpeed
from raftcoord.testing.world.network import SimNetwork
from raftcoord.testing.world.scheduler import Scheduler, seeded_rng

_Host = TypeVar("_Host", bound=ReplicaHost)

ZONES: Final = 3
SAME_ZONE_LATENCY_RATIO: Final = 0.05  # latency within a zone, relative to latency between zones


def _zone_of(host: str) -> int:
    """Derive a host's zone from the digits in its name: r1, r4 and c1 share a zone."""
    return int("".join(filter(str.isdigit, host)) or 0) % ZONES


class World(Generic[_Host]):
    """The scheduler, network and replica hosts of one run.

    Attributes:
        replicas: the replica hosts by name. The caller adds them.

    Args:
        seed: determines the whole run.
        latency_s: the mean one-way latency between hosts, before jitter.
        has_zones: spread the hosts round-robin over `ZONES` zones. `latency_s` then applies only between
            zones.
    """

    def __init__(
        self, seed: int, *, latency_s: float = 0.0003, bytes_per_s: int = 50_000_000, has_zones: bool = False
    ) -> None:
        self.seed = seed
        self.scheduler = Scheduler()
        self.replicas: dict[str, _Host] = {}
        speed_rng = seeded_rng(seed, "links")

        def speed_of(source: str, target: str) -> LinkSpeed:
            is_near = has_zones and _zone_of(source) == _zone_of(target)
            return LinkSpeed(
                latency_s * (SAME_ZONE_LATENCY_RATIO if is_near else 1) * (0.5 + speed_rng.random()),
                bytes_per_s,
            )

        rules = LinkRules(seeded_rng(seed, "delays"), speed_of)
        self.network = SimNetwork(self.scheduler, rules, seeded_rng(seed, "network"))

    def client_addresses(self) -> list[str]:
        """Return the replicas' client addresses."""
        return [f"{name}:{CLIENT_PORT}" for name in self.replicas]

    def close(self) -> None:
        """Kill all replica processes, so that garbage collection does not run their code."""
        for host in self.replicas.values():
            if host.process is not None:
                host.process.on_death.clear()
                host.process.kill()
        self.scheduler.clear()
