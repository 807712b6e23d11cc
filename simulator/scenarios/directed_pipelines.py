"""The directed scenario for pipelines. `directed.py` registers it."""

from msgspec.structs import replace

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.scenarios.directed_clients import QUICK
from simulator.scenarios.knobs import PIPELINE_BOUNDS
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Step, sort_faults


def busy_pipelines(seed: int) -> Scenario:
    """Pipelines meet full queues, rejected calls, cancellation, failovers, outages and lost sessions."""
    rng = seeded_rng(seed, "pipelines")

    def step() -> Step:
        return Step(
            kind="pipeline",
            name="own",
            think_ms=rng.choice((0, 10, 100, 400)),
            timeout_ms=rng.choice((300, 3000)),
            cancel_ms=rng.choice((None, None, None, rng.randrange(5, 60))),
            count=rng.choice((3, 20, 60)),
            hold_ms=rng.choice((0, 0, 40, 500)),
        )

    def fault(at_ms: int) -> Fault:
        last_ms = rng.choice((100, 400, 1500))
        if rng.random() < 0.4:
            kind = rng.choice(("cut_client", "pause_client", "kill_client"))
            return Fault(at_ms=at_ms, kind=kind, target=f"c{rng.randint(1, 3)}", last_ms=last_ms)
        kind = rng.choice(("crash", "partition", "pause", "crash_many"))
        return Fault(at_ms=at_ms, kind=kind, target="all" if kind == "crash_many" else "leader", last_ms=300)

    tuning = {name: rng.choice(bound.small) for name, bound in PIPELINE_BOUNDS.items() if rng.random() < 0.3}
    if rng.random() < 0.3:
        tuning["replica_requests_in_flight"] = 1
    return Scenario(
        seed=seed,
        settings=replace(QUICK, tuning=tuning, snapshot_log_entries=rng.choice((50, 1_000_000))),
        clients=tuple(
            ClientPlan(ttl_ms=1000, threads=tuple(tuple(step() for _ in range(6)) for _ in range(2)))
            for _ in range(3)
        ),
        faults=sort_faults(fault(at_ms + rng.randrange(200)) for at_ms in range(400, 3000, 500)),
        heal_ms=3500,
    )
