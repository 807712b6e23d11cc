"""The directed scenario for reads with `max_age`. `directed.py` registers it."""

from typing import Final

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.kinds.cached_reads import INCREMENT, INCREMENTS, READ, counter_of
from simulator.scenarios.directed_clients import QUICK
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Step, sort_faults

_CLIENTS: Final = ("c1", "c2", "c3")


def cached_reads(seed: int) -> Scenario:
    """Clients poll counters with `max_age`, while responses are delayed or lost, and writers give up."""
    rng = seeded_rng(seed, "cached reads")

    def increment(client: str) -> Step:
        return Step(
            kind=INCREMENT,
            name=counter_of(client),
            think_ms=rng.choice((10, 40, 150)),
            timeout_ms=rng.choice((None, 100)),
            cancel_ms=rng.randrange(3) if rng.random() < 0.3 else None,
            count=rng.choice((0, rng.randrange(len(INCREMENTS)))),
        )

    def read(owner: str) -> Step:
        return Step(
            kind=READ,
            name=counter_of(owner),
            think_ms=rng.choice((0, 5, 20, 80)),
            timeout_ms=rng.choice((None, None, None, 0, 300)),
            cancel_ms=rng.randrange(3) if rng.random() < 0.05 else None,
            hold_ms=rng.choice((0, 20, 100, 100, 2000)),
        )

    def plan(client: str) -> ClientPlan:
        other = rng.choice([each for each in _CLIENTS if each != client])
        readers = (tuple(read(owner) for _ in range(55)) for owner in (client, other, other))
        return ClientPlan(
            ttl_ms=rng.choice((600, 3000)),
            threads=(tuple(increment(client) for _ in range(35)), *readers),
            reads_from_followers=rng.random() < 0.3,
            is_synchronous=rng.random() < 0.3,
        )

    def fault(at_ms: int) -> Fault:
        if rng.random() < 0.3:
            kind = rng.choice(("crash", "partition", "pause"))
            return Fault(at_ms=at_ms, kind=kind, target="leader", last_ms=300)
        kind, last_ms = (
            rng.choice(("pause_client", "cut_client", "fade_client", "fade_client")),
            rng.choice((200, 800)),
        )
        options = {"factor": rng.choice((30, 100))} if kind == "fade_client" else {}
        return Fault(at_ms=at_ms, kind=kind, target=rng.choice(_CLIENTS), last_ms=last_ms, options=options)

    return Scenario(
        seed=seed,
        settings=QUICK,
        clients=tuple(map(plan, _CLIENTS)),
        faults=sort_faults(fault(at_ms + rng.randrange(200)) for at_ms in range(300, 1800, 250)),
        heal_ms=2800,
    )
