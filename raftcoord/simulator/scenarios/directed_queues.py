"""The directed scenario for dead letters. `directed.py` registers it."""

from __future__ import annotations

from msgspec.structs import replace

from raftcoord.simulator.scenarios.directed_clients import QUICK
from raftcoord.simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Step, sort_faults
from raftcoord.testing.world.scheduler import seeded_rng

_WEIGHTS = {"put_ranked": 3, "claim_nack": 8, "claim_abandon": 1, "claim_ack": 1, "requeue_dead": 2}


def dead_letters(seed: int) -> Scenario:
    """Items fail, become dead letters and are requeued, while clients and leaders crash."""
    rng = seeded_rng(seed, "dead_letters")

    def step() -> Step:
        return Step(
            kind=rng.choices(list(_WEIGHTS), list(_WEIGHTS.values()))[0],
            name="work2",
            think_ms=rng.choice((0, 20, 150)),
            timeout_ms=300,
            cancel_at_answer=rng.random() < 0.1,
            count=rng.randint(1, 3),
            hold_ms=rng.choice((0, 0, 20)),
        )

    def fault(at_ms: int) -> Fault:
        if rng.random() < 0.5:
            kind = rng.choice(("cut_client", "kill_client"))
            return Fault(at_ms=at_ms, kind=kind, target=f"c{rng.randint(1, 3)}", last_ms=1500)
        return Fault(at_ms=at_ms, kind=rng.choice(("crash", "partition")), target="leader", last_ms=300)

    return Scenario(
        seed=seed,
        settings=replace(QUICK, snapshot_log_entries=20),
        clients=tuple(
            ClientPlan(ttl_ms=1000, threads=tuple(tuple(step() for _ in range(25)) for _ in range(2)))
            for _ in range(3)
        ),
        faults=sort_faults(fault(at_ms + rng.randrange(200)) for at_ms in range(800, 4000, 800)),
        heal_ms=4500,
    )
