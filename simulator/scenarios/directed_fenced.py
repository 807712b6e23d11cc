"""The directed scenario for fenced locks. `directed.py` registers it."""

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.kinds.fenced import BLOCKS, WRITE_STYLES
from simulator.scenarios.directed_clients import QUICK
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Step, sort_faults


def paused_holders(seed: int) -> Scenario:
    """Holders of a fenced lock are paused or partitioned between a read and a write."""
    rng = seeded_rng(seed, "paused holders")
    name = rng.choice(list(BLOCKS))

    def step() -> Step:
        return Step(
            kind="fenced_append",
            name=name,
            think_ms=rng.choice((0, 10, 100)),
            timeout_ms=3000,
            cancel_ms=rng.randrange(5, 400) if rng.random() < 0.1 else None,
            count=rng.choice(WRITE_STYLES),
            hold_ms=rng.choice((0, 30, 150, 500)),
        )

    def fault(at_ms: int) -> Fault:
        if rng.random() < 0.2:
            kind = rng.choice(("crash", "partition", "pause"))
            return Fault(at_ms=at_ms, kind=kind, target="leader", last_ms=300)
        kind = rng.choice(("pause_client", "cut_client"))
        return Fault(
            at_ms=at_ms, kind=kind, target=f"c{rng.randint(1, 3)}", last_ms=rng.choice((550, 1300, 1600))
        )

    return Scenario(
        seed=seed,
        settings=QUICK,
        clients=tuple(ClientPlan(ttl_ms=600, threads=(tuple(step() for _ in range(12)),)) for _ in range(3)),
        faults=sort_faults(fault(at_ms + rng.randrange(200)) for at_ms in range(500, 4500, 700)),
        heal_ms=5500,
    )
