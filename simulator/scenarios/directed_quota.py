"""The directed scenarios for a store or prefix that crosses its quota often. `directed.py` registers them."""

import random
from collections.abc import Callable, Iterable
from typing import Final

from msgspec.structs import replace

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.kinds import CALLS, reserve
from simulator.scenarios.directed_clients import QUICK
from simulator.scenarios.scenario import (
    ClientPlan,
    Fault,
    Scenario,
    Settings,
    Step,
    sort_faults,
)

QUOTA_BYTES: Final = 40_000


def isolations_on_internal_entries(rng: random.Random, heal_ms: int, last_ms: int) -> list[Fault]:
    """Return faults that isolate successive leaders, each with an entry of its own in flight."""
    return [
        Fault(at_ms=at_ms, kind="cut_at_own", target="leader", last_ms=last_ms, options={"nth": nth})
        for at_ms in range(rng.randrange(300, 500), heal_ms, last_ms + 150)
        for nth in (rng.choice((1, 1, 2, 3)),)
    ]


def lost_internal_entries(seed: int) -> Scenario:
    """Leaders are isolated with an entry of their own in flight, and are re-elected later.

    The entry is overwritten, so they must propose it again: a quota change, a session expiry or a corruption
    check.
    """
    rng = seeded_rng(seed, "lost orders")
    fills = tuple(
        Step(kind=kind, name=name, size=2500 if kind == "set" else 0, think_ms=rng.choice((10, 30, 60)))
        for _ in range(25)
        for kind, name in (("set", "v1"), ("set", "v2"), ("delete", "v1"), ("delete", "v2"))
    )
    return Scenario(
        seed=seed,
        settings=Settings(
            latency_ms=1,
            election_timeout_ms=150,
            heartbeat_ms=30,
            store_bytes_max=4000,
            verify_every_ms=rng.choice((0, 300)),
        ),
        clients=(ClientPlan(ttl_ms=3000, threads=(fills,)),),
        faults=tuple(isolations_on_internal_entries(rng, 5000, last_ms=500)),
        heal_ms=5500,
    )


def reserve_writes(seed: int) -> Scenario:
    """Clients write into the reserve during failovers, while the store fills, overfills and empties."""
    rng = seeded_rng(seed, "reserve writes")

    def step() -> Step:
        [call] = rng.choices(reserve.CALLS, [call.weight for call in reserve.CALLS])
        return Step(
            kind=call.name,
            name="reserved",
            think_ms=rng.choice((0, 30, 200)),
            timeout_ms=200 if call.waits else None,
            cancel_ms=rng.randrange(1, 30) if rng.random() < 0.1 else None,
            count=rng.randrange(10),
            hold_ms=rng.choice((0, 500)),
        )

    def fault(at_ms: int) -> Fault:
        kind = rng.choice(("crash", "partition", "reset", "cut_client", "kill_client"))
        target = f"c{rng.randint(2, 3)}" if kind.endswith("client") else "leader"
        return Fault(at_ms=at_ms, kind=kind, target=target, last_ms=rng.choice((100, 400, 1200)))

    fills = tuple(
        step
        for ratio in (1.0, rng.choice((1.0, 1.3)), 1.3, 1.0)
        for step in (
            Step(kind="set", name="v1", size=round(ratio * QUOTA_BYTES), think_ms=100),
            Step(kind="delete", name="v1", think_ms=rng.choice((400, 700))),
        )
    )
    writers = (
        ClientPlan(ttl_ms=1000, threads=tuple(tuple(step() for _ in range(25)) for _ in range(2)))
        for _ in range(2)
    )
    return Scenario(
        seed=seed,
        settings=replace(
            QUICK, store_bytes_max=QUOTA_BYTES, snapshot_log_entries=rng.choice((50, 1_000_000))
        ),
        clients=(ClientPlan(ttl_ms=3000, threads=(fills,)), *writers),
        faults=sort_faults(fault(at_ms + rng.randrange(300)) for at_ms in range(500, 3000, 800)),
        heal_ms=3500,
    )


def prefix_quotas(seed: int) -> Scenario:
    """Two prefixes fill and drain during failovers and restarts, while an operator changes their quotas."""
    rng = seeded_rng(seed, "prefix quotas")
    prefixes = "a/", "b/"
    names = {call.name: "reserved" for call in reserve.CALLS}
    names |= dict.fromkeys(("set", "delete", "get"), "v1")
    names |= dict.fromkeys(("event_set", "event_clear", "event_wait"), "e1")
    names |= {"lock": "l1", "publish": "t1", "put_work": "jobs", "claim_ack": "jobs", "claim_nack": "jobs"}

    def step() -> Step:
        kind = rng.choice([*names, "set", "delete"])
        return Step(
            kind=kind,
            name=rng.choice(prefixes) + names[kind],
            think_ms=rng.choice((0, 30, 200)),
            timeout_ms=200 if CALLS[kind].waits else None,
            count=rng.randrange(1, 6),
            size=rng.choice((0, 2000, 4000)) if kind == "set" else 0,
            hold_ms=rng.choice((0, 100)),
        )

    def quota(at_ms: int) -> Fault:
        options = {"prefix": rng.choice(prefixes), "bytes_max": rng.choice((0, 3000, 5000, 7000, 9000))}
        return Fault(at_ms=at_ms, kind="quota", options=options)

    return _with_restarts(seed, rng, step, map(quota, range(400, 3400, 300)))


def unused_objects(seed: int) -> Scenario:
    """Topics, semaphores, events and latches with short idle TTLs expire during failovers and restarts."""
    rng = seeded_rng(seed, "unused objects")

    def step() -> Step:
        return Step(
            kind="use_briefly",
            name=rng.choice(("a/brief", "b/brief")),
            think_ms=rng.choice((0, 30, 200)),
            timeout_ms=rng.choice((50, 200)),
            count=rng.randrange(1000),
            hold_ms=rng.choice((20, 150)),
        )

    return _with_restarts(seed, rng, step, ())


def _with_restarts(
    seed: int, rng: random.Random, step: Callable[[], Step], faults: Iterable[Fault]
) -> Scenario:
    """Return a scenario in which three clients take random steps, and replicas restart from snapshots."""

    def fault(at_ms: int) -> Fault:
        kind = rng.choice(("crash", "crash", "partition", "kill_client"))
        target = f"c{rng.randint(2, 3)}" if kind == "kill_client" else "leader"
        return Fault(at_ms=at_ms, kind=kind, target=target, last_ms=rng.choice((100, 400)))

    return Scenario(
        seed=seed,
        settings=replace(QUICK, snapshot_log_entries=rng.choice((20, 50))),
        clients=tuple(
            ClientPlan(ttl_ms=1000, threads=tuple(tuple(step() for _ in range(25)) for _ in range(2)))
            for _ in range(3)
        ),
        faults=sort_faults((*faults, *map(fault, range(900, 3000, 800)))),
        heal_ms=3500,
    )
