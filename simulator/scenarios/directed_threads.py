"""Directed scenarios for threaded clients and the CLI. `directed.py` registers them."""

import random
from typing import Final

from msgspec.structs import replace

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.kinds.cli_commands import LIST, STATUS
from simulator.scenarios.directed_clients import QUICK, random_replica
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Step, sort_faults

_CLI_COMMANDS: Final = (
    "status",
    STATUS,
    STATUS,
    "ls",
    LIST,
    "ls --json --values",
    "top",
    "top --json",
    "member list",
    "member list --json",
    "verify",
    "upgrade --check",
    "token list",
    "queue size q1",
    "topic status t1",
    "event set e9",
    "event clear e9",
    "event status e9",
    "lock --status l1",
    "rwlock status l1",
    "semaphore status s2",
    "member lead r2",
    "rm q1 --kind variable --yes",
    "rm v1 --kind queue --yes",
    "rm t1 --kind event --yes",
)


def interrupted_threads(seed: int) -> Scenario:
    """Threads are interrupted while they wait for locks, leases and items, and then continue."""
    rng = seeded_rng(seed, "interrupted threads")
    waits = (("lock", "l1"), ("read_lock", "l2"), ("write_lock", "l2"), ("semaphore", "s2"), ("take", "q1"))

    def step() -> Step:
        kind, name = rng.choice(waits)
        hold_ms, timeout_ms = rng.choice((0, 5, 30)), rng.choice((100, 400))
        wait = Step(kind=kind, name=name, think_ms=rng.choice((0, 5)), timeout_ms=timeout_ms, hold_ms=hold_ms)
        if rng.random() < 0.4:
            return replace(wait, cancel_at_answer=True)
        return replace(wait, cancel_ms=rng.choice((1, 2, 3, 20, 70))) if rng.random() < 0.6 else wait

    threads = [tuple(step() for _ in range(40)) for _ in range(9)]
    puts = (Step(kind="put", name="q1", think_ms=15),) * 80
    plans = [
        ClientPlan(ttl_ms=3000, is_synchronous=True, threads=(*threads[at : at + 3], puts))
        for at in range(0, len(threads), 3)
    ]
    faults = (Fault(at_ms=rng.randrange(500, 1500), kind="crash", target=random_replica(rng), last_ms=200),)
    return Scenario(seed=seed, settings=QUICK, clients=tuple(plans), faults=faults, heal_ms=2500)


def _replica_faults(rng: random.Random) -> tuple[Fault, ...]:
    """Return a few crashes, pauses, partitions and leadership transfers."""
    return tuple(
        Fault(
            at_ms=at_ms,
            kind=rng.choice(("crash", "pause", "transfer", "partition")),
            target=rng.choice((random_replica(rng), "leader")),
            last_ms=rng.choice((100, 600, 1500)),
        )
        for at_ms in range(400, 3000, 900)
    )


def commands(seed: int) -> Scenario:
    """Operators run CLI commands while replicas crash, pause or are partitioned."""
    rng = seeded_rng(seed, "commands")
    changes = (
        *(("set", "v1"), ("get", "v1"), ("delete", "v1"), ("add", "n1"), ("put", "q1"), ("take", "q1")),
        ("publish", "t1"),
    )

    def typed() -> Step:
        if rng.random() < 0.4:
            return Step(kind="command", name=rng.choice(_CLI_COMMANDS), think_ms=80)
        if rng.random() < 0.2:
            return Step(kind="page", name=rng.choice(("overview", "clients", "find", "access")), think_ms=80)
        kind, name = rng.choice(changes)
        return Step(kind=f"command_{kind}", name=name, think_ms=80, timeout_ms=300)

    operator = ClientPlan(threads=((Step(kind="take_backup", name="own/1", think_ms=700),) * 3,))
    people = [ClientPlan(ttl_ms=3000, threads=(tuple(typed() for _ in range(25)),) * 2) for _ in range(2)]
    steps = [Step(kind=kind, name=name, think_ms=30, timeout_ms=300) for kind, name in changes * 8]
    program = ClientPlan(ttl_ms=3000, threads=(tuple(steps),))
    return Scenario(
        seed=seed,
        settings=QUICK,
        clients=(*people, program, operator),
        faults=_replica_faults(rng),
        heal_ms=4000,
    )


def dask_programs(seed: int) -> Scenario:
    """Synchronous and asyncio clients use the Dask-compatible objects alongside the native objects."""
    rng = seeded_rng(seed, "dask programs")
    kinds = (("set", "v1"), ("get", "v1"), ("put", "q1"), ("take", "q1"), ("lock", "l1"), ("semaphore", "s2"))
    of_dask = (*kinds, *kinds, ("publish", "t1"), ("read", "t1"), ("leave", "all"))

    def steps(prefix: str, choices: tuple[tuple[str, str], ...]) -> tuple[Step, ...]:
        return tuple(
            Step(
                kind=f"{prefix}{kind}",
                name=name,
                think_ms=rng.choice((0, 20, 50)),
                timeout_ms=rng.choice((50, 500)),
                hold_ms=rng.choice((0, 10, 40)),
                count=rng.choice((1, 2)),
                cancel_ms=rng.choice((None, None, None, 1, 2, 3, 4)),
                cancel_at_answer=rng.random() < 0.1,
            )
            for kind, name in rng.choices(choices, k=40)
        )

    programs = [
        ClientPlan(ttl_ms=3000, is_synchronous=rng.random() < 0.5, threads=(steps("dask_", of_dask),) * 2)
        for _ in range(3)
    ]
    others = ClientPlan(ttl_ms=3000, threads=(steps("", kinds),))
    return Scenario(
        seed=seed, settings=QUICK, clients=(*programs, others), faults=_replica_faults(rng), heal_ms=4000
    )


def program_blocks(seed: int) -> Scenario:
    """Threads hold locks and leases in `with` blocks and run transactions while sessions expire."""
    rng = seeded_rng(seed, "program blocks")
    kinds = (
        *(("with_lock", "l1"), ("lock", "l1"), ("with_reader", "l2"), ("write_lock", "l2")),
        *(("with_semaphore", "s2"), ("semaphore", "s2"), ("transfer_in_thread", "a1"), ("balance", "a1")),
    )

    def steps() -> tuple[Step, ...]:
        return tuple(
            Step(
                kind=kind,
                name=name,
                think_ms=rng.choice((0, 20)),
                timeout_ms=rng.choice((50, 500)),
                hold_ms=rng.choice((0, 10, 40, 900)),
            )
            for kind, name in rng.choices(kinds, k=20)
        )

    clients = tuple(ClientPlan(ttl_ms=600, threads=(steps(), steps())) for _ in range(3))
    cuts = [
        Fault(at_ms=at_ms, kind="cut_client", target=f"c{rng.randint(1, 3)}", last_ms=rng.choice((100, 900)))
        for at_ms in range(300, 3000, 700)
    ]
    faults = sort_faults((*cuts, *_replica_faults(rng)))
    return Scenario(seed=seed, settings=QUICK, clients=clients, faults=faults, heal_ms=4000)


def isolated_leaders(seed: int) -> Scenario:
    """A leader is isolated from all peers and clients for a long time while CLI commands wait for it."""
    rng = seeded_rng(seed, "cut leaders")
    typed = (Step(kind="command", name="end-session 99999", think_ms=rng.choice((1, 5))),) * 40
    options = {"shape": "isolate", "clients": "all"}
    cut = Fault(
        at_ms=rng.randrange(300, 900), kind="partition", target="leader", last_ms=12_000, options=options
    )
    return Scenario(
        seed=seed,
        settings=QUICK,
        clients=(ClientPlan(ttl_ms=3000, threads=(typed,) * 2),) * 2,
        faults=(cut,),
        heal_ms=13_000,
    )
