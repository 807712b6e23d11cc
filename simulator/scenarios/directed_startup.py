"""Directed scenarios for bootstrap, new leaders and new connections. `directed.py` registers them."""

from msgspec.structs import replace

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.scenarios.directed_clients import QUICK, large_session_cleanups, writer
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, sort_faults


def faults_during_bootstrap(seed: int) -> Scenario:
    """Initial members crash and lose their connections during bootstrap."""
    rng = seeded_rng(seed, "restless beginnings")
    faults = [
        Fault(
            at_ms=rng.randrange(1, 120),
            kind=rng.choice(("crash", "reset", "reset", "hush", "pause")),
            target=f"r{rng.randint(1, 3)}",
            last_ms=rng.choice((1, 5, 20, 60)),
        )
        for _ in range(rng.choice((2, 4, 8)))
    ]
    return Scenario(
        seed=seed,
        settings=replace(QUICK, latency_ms=rng.choice((1, 8))),
        clients=(writer(10, 30),),
        faults=sort_faults(faults),
        heal_ms=500,
    )


def leadership_round_trips(seed: int) -> Scenario:
    """A new member joins while leadership moves to another replica and soon moves back."""
    rng = seeded_rng(seed, "handed back")
    faults: list[Fault] = []
    for at_ms in range(400, 2500, 700):
        faults.append(Fault(at_ms=at_ms, kind="members", target="leader", options={"action": "add"}))
        moves = sorted(rng.randrange(at_ms + 1, at_ms + 300) for _ in range(rng.choice((2, 4))))
        faults += [Fault(at_ms=moved_ms, kind="transfer", target="leader") for moved_ms in moves]
    return Scenario(
        seed=seed,
        settings=replace(QUICK, spares=3),
        clients=(writer(60, 40),),
        faults=sort_faults(faults),
        heal_ms=3200,
    )


def interrupted_session_cleanups(seed: int) -> Scenario:
    """Replicas restart from snapshots taken during the cleanup of sessions with many waits."""
    rng, base = seeded_rng(seed, "interrupted endings"), large_session_cleanups(seed)
    crashes = [
        Fault(at_ms=at_ms + rng.choice((2, 10, 40)), kind="crash_many", target="all", last_ms=50)
        for at_ms in range(500, 3300, 800)
    ]
    return replace(
        base,
        settings=replace(base.settings, snapshot_log_entries=1, trailing_log_bytes=0, sync_ms=0.05),
        faults=sort_faults((*base.faults, *crashes)),
    )


def malformed_floods(seed: int) -> Scenario:
    """Unauthenticated clients flood both ports with malformed frames while replicas reconnect to peers."""
    rng = seeded_rng(seed, "odd strangers")
    faults = []
    for at_ms in range(200, 2600, 400):
        options = {"count": rng.choice((3, 8)), "talk": True}
        target = f"r{rng.randint(1, 3)}"
        faults.append(Fault(at_ms=at_ms, kind="strangers", target=target, last_ms=1500, options=options))
        kind, last_ms = rng.choice(("crash", "reset", "partition")), rng.choice((1, 200))
        faults.append(Fault(at_ms=at_ms + 100, kind=kind, target=f"r{rng.randint(1, 3)}", last_ms=last_ms))
    return Scenario(
        seed=seed,
        settings=replace(QUICK, tuning={"strangers_at_once": 6, "replica_connections": 3}),
        clients=(writer(60, 30),) * 2,
        faults=sort_faults(faults),
        heal_ms=4300,
    )


def idle_connection_floods(seed: int) -> Scenario:
    """Idle unauthenticated connections use up a replica's connection limit."""
    rng = seeded_rng(seed, "silent strangers")
    faults = []
    for at_ms in range(100, 2500, 400):
        name = f"r{rng.randint(1, 3)}"
        options = {"count": rng.choice((3, 6))}
        faults.append(Fault(at_ms=at_ms, kind="strangers", target=name, last_ms=1500, options=options))
        if rng.random() < 0.5:
            faults.append(Fault(at_ms=at_ms + 100, kind="break_call", target="c1"))
    clients: tuple[ClientPlan, ...] = (writer(80, 30),) * 2
    return Scenario(
        seed=seed,
        settings=replace(QUICK, tuning={"replica_connections": 3}),
        clients=clients,
        faults=tuple(faults),
        heal_ms=3500,
    )


def broken_handshakes(seed: int) -> Scenario:
    """Restarted clients lose their connection at some message of the handshake, and say hello again."""
    rng = seeded_rng(seed, "broken handshakes")
    faults = (
        fault
        for at_ms in range(600, 4000, 700)
        for target in ("c1", "c2", "c3")
        for fault in (
            Fault(at_ms=at_ms, kind="kill_client", target=target),
            Fault(at_ms=at_ms + 5, kind="break_call", target=target, options={"nth": rng.randrange(10)}),
        )
    )
    clients = (writer(30, 150),) * 3
    return Scenario(seed=seed, settings=QUICK, clients=clients, faults=sort_faults(faults), heal_ms=4000)
