"""The directed scenarios for fencing. `directed.py` registers them."""

import random
from collections.abc import Callable

from msgspec.structs import replace

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.kinds import THEMES
from simulator.kinds.fencing.appends import BLOCKS, WRITE_STYLES
from simulator.kinds.fencing.delegates import Place
from simulator.kinds.fencing.rules import JOB_CALLS
from simulator.scenarios.directed_clients import QUICK
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Settings, Step, sort_faults

_INHERITING = (Place.CHILD_TASK, Place.POOL_CALL)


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

    return _with_lost_sessions(seed, rng, step)


def fencing_rules(seed: int) -> Scenario:
    """Holders and grouped jobs write through tasks and pool calls, while their locks and claims are lost."""
    rng = seeded_rng(seed, "fencing rules")
    if rng.random() < 0.1:
        return _retrying_leftover(seed, rng)
    kinds = rng.choice(
        (
            ("fenced_holder",),
            (*JOB_CALLS, "skip_fenced_job", "fenced_wait"),
            ("fenced_holder", "shared_delegate", *JOB_CALLS),
        )
    )

    def step() -> Step:
        kind = rng.choice(kinds)
        return Step(
            kind=kind,
            name="fencing",
            think_ms=rng.choice((0, 10, 100)),
            timeout_ms=3000,
            count=int(rng.choice(_INHERITING if kind == "shared_delegate" else list(Place))),
            hold_ms=rng.choice((0, 30, 150, 500)),
        )

    return _with_lost_sessions(seed, rng, step)


def bystanders(seed: int) -> Scenario:
    """A client's other thread uses one kind of object while a lost lock awaits its release."""
    rng = seeded_rng(seed, "bystanders")
    theme = rng.choice(THEMES)
    calls = [call for call in theme.calls if not call.closes]

    def step() -> Step:
        (call,) = rng.choices(calls, [call.weight for call in calls])
        return Step(
            kind=call.name,
            name=theme.names[0],
            think_ms=rng.choice((0, 50, 200)),
            timeout_ms=rng.choice((0, 100, 300, 2000)) if call.waits else None,
            count=rng.randint(1, 2),
            hold_ms=rng.choice(call.hold_ms or (0,)),
        )

    base = _with_lost_sessions(seed, rng, step)
    clients = []
    for number, plan in enumerate(base.clients, start=1):
        holder = (Step(kind="lock", name=f"own{number}", timeout_ms=1000, hold_ms=2000),) * 3
        clients.append(replace(plan, threads=(plan.threads[0] * 2, holder), is_synchronous=number == 1))
    return replace(base, clients=tuple(clients))


def _retrying_leftover(seed: int, rng: random.Random) -> Scenario:
    """Return a run of over a minute, which one replica and slow heartbeats keep cheap."""
    step = Step(kind="retrying_leftover", name="fencing", timeout_ms=3000, count=int(rng.choice(_INHERITING)))
    return Scenario(
        seed=seed,
        settings=Settings(replicas=1, election_timeout_ms=3000, heartbeat_ms=500),
        clients=(ClientPlan(ttl_ms=10_000, threads=((step,),)),),
        heal_ms=30_000,
    )


def _with_lost_sessions(seed: int, rng: random.Random, step: Callable[[], Step]) -> Scenario:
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
