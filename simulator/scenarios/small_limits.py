"""Chooses the limits that a seed lowers so that its run reaches them.

Each limit has its own random stream, so adding a limit changes only the seeds that draw it.
"""

import random

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.scenarios.knobs import BOUNDS, REPLICA_LIMITS, STORE_BOUNDS
from simulator.scenarios.scenario import ClientPlan
from simulator.workload import largest_request_bytes


def small_bounds(seed: int, share: float = 0.2) -> dict[str, int]:
    """Choose small batch sizes and concurrency limits, each with probability `share`."""
    draws = ((name, bound, seeded_rng(seed, "bound", name)) for name, bound in BOUNDS.items())
    return {name: rng.choice(bound.small) for name, bound, rng in draws if rng.random() < share}


def small_store(seed: int, clients: tuple[ClientPlan, ...], share: float = 0.25) -> dict[str, int]:
    """Choose small store and replica limits, so that some calls are rejected.

    No call is rejected indefinitely: every client can get a session, and every command fits.
    """
    small = {name: bound.small for name, bound in STORE_BOUNDS.items()}
    small |= {name: values for name, (_, values) in REPLICA_LIMITS.items() if values}
    draws = ((name, values, seeded_rng(seed, "store", name)) for name, values in small.items())
    steps = [step for plan in clients for thread in plan.threads for step in thread]
    needed = {
        "sessions": len(clients),
        "replica_connections": len(clients),
        "bytes_of_a_get": 50 + max(step.size for step in steps),
        "replica_pending_bytes": max(largest_request_bytes(step) for step in steps),
    }
    return {
        name: needed.get(name, 0) + rng.choice(values) for name, values, rng in draws if rng.random() < share
    }


def ttl_bound(rng: random.Random, clients: tuple[ClientPlan, ...]) -> dict[str, int]:
    """Return a session TTL limit that clamps the TTL that some clients request."""
    requested_ttls_ms = [plan.ttl_ms for plan in clients]
    shortest, longest = min(requested_ttls_ms), max(requested_ttls_ms)
    if shortest == longest:
        return {"replica_ttl_ms_min": 2 * longest}
    return {"replica_ttl_ms_max": shortest} if rng.random() < 0.7 else {"replica_ttl_ms_min": longest}
