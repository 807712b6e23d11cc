"""Directed scenarios for follower reads, watches and stale reads. `directed.py` registers them."""

import random
from typing import Any, Final

from msgspec.structs import replace

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.scenarios.directed_clients import QUICK, random_replica, writer
from simulator.scenarios.scenario import (
    ClientPlan,
    Fault,
    Scenario,
    Settings,
    Step,
    sort_faults,
)

_CHANGES: Final = ("add", "remove", "transfer", "partition")


def many_names(seed: int) -> Scenario:
    """Clients list variables while so many are created and deleted that the name index has several blocks."""
    rng = seeded_rng(seed, "many names")

    def steps() -> tuple[Step, ...]:
        kinds = rng.choices(("set", "delete", "list_names"), (5, 4, 2), k=60)
        names = [f"v{rng.randint(1, 12)}" for _ in kinds]
        return tuple(
            Step(kind=kind, name=name, think_ms=20, count=rng.choice((2, 5, 20)))
            for kind, name in zip(kinds, names, strict=True)
        )

    tuning = {"run_block_values": rng.choice((2, 3, 5)), "table_new_names": rng.choice((1, 3))}
    return Scenario(
        seed=seed,
        settings=Settings(latency_ms=1, snapshot_log_entries=rng.choice((20, 1_000_000)), tuning=tuning),
        clients=tuple(ClientPlan(ttl_ms=3000, threads=(steps(),)) for _ in range(3)),
        faults=(Fault(at_ms=rng.randrange(400, 1200), kind="crash", target="leader", last_ms=200),),
        heal_ms=1500,
    )


def missed_prefix_changes(seed: int) -> Scenario:
    """Variables change while their prefix watchers are partitioned, and all replicas restart meanwhile.

    Snapshots have no change history, so the replicas must report that they cannot tell what changed.
    """
    rng = seeded_rng(seed, "missed folders")
    changes = tuple(
        Step(
            kind="change_in_folder",
            name=rng.choice(("f/1", "f/2")),
            think_ms=rng.choice((300, 500)),
            count=rng.choice((1, 5)),
        )
        for _ in range(8)
    )
    watches = (Step(kind="watch_folder", name="f/1", timeout_ms=900),) * 8
    faults: list[Fault] = []
    for at_ms in (700, 1900):
        for name in ("c2", "c3", "c4"):
            cut_ms = at_ms + rng.randrange(100)
            faults.append(Fault(at_ms=cut_ms, kind="cut_client", target=name, last_ms=700))
        options = {"power": True}
        faults.append(Fault(at_ms=at_ms + 550, kind="crash_many", target="all", last_ms=60, options=options))
    watcher = ClientPlan(ttl_ms=3000, threads=(watches,))
    return Scenario(
        seed=seed,
        settings=replace(QUICK, snapshot_log_entries=5, trailing_log_bytes=0),
        clients=(ClientPlan(ttl_ms=3000, threads=(changes,)), *[watcher] * 3, writer(60, 40)),
        faults=sort_faults(faults),
        heal_ms=3000,
    )


def followers_read(seed: int) -> Scenario:
    """Followers serve reads while they pause or lag, or while their leader has been deposed.

    In a third variant, learners serve reads during membership changes and leadership transfers.
    """
    rng = seeded_rng(seed, "followers read")
    if is_late := seed % 3 == 1:
        tuning = {"apply_slice": -1, "batch_commands": 1, "batches_in_flight": 9}
        settings = Settings(latency_ms=1, tuning=tuning)
        faults = [_brief_stall(rng, at_ms) for at_ms in range(300, 2500, 70)]
    elif seed % 3 == 0:
        settings = replace(QUICK, spares=4, latency_ms=2, has_zones=True)
        faults = [_change(rng, 200, "learner"), _change(rng, 300, "learner")]
        faults += [_change(rng, at_ms, rng.choice(_CHANGES)) for at_ms in range(700, 2500, 300)]
    else:
        settings = Settings(replicas=5, latency_ms=1, election_timeout_ms=600, heartbeat_ms=100)
        options = {"shape": "pair", "clients": "some", "reset": True}
        faults = [
            Fault(at_ms=at_ms, kind="partition", target="leader", last_ms=650, options=options)
            for at_ms in (500, 1600)
        ]
    reads = [
        Step(kind="get", name=f"v{1 + number % 3}", think_ms=15 if settings.spares else 3, timeout_ms=3000)
        for number in range(120)
    ]
    writes = writer(60, 5, threads=4 if is_late else 1).threads
    client = ClientPlan(ttl_ms=3000, threads=(*writes, *[tuple(reads)] * 2), reads_from_followers=True)
    return Scenario(seed=seed, settings=settings, clients=(client,) * 3, faults=tuple(faults), heal_ms=2700)


def _change(rng: random.Random, at_ms: int, what: str) -> Fault:
    """Return a membership change, a leadership transfer or a partition of the leader."""
    if what == "transfer":
        return Fault(at_ms=at_ms, kind="transfer", target="leader")
    if what == "partition":
        options = {"shape": "pair", "clients": "some", "reset": True}
        return Fault(at_ms=at_ms, kind="partition", target="leader", last_ms=400, options=options)
    change: dict[str, Any] = {"action": "add", "learner": True} if what == "learner" else {"action": what}
    return Fault(at_ms=at_ms, kind="members", target=rng.choice(("leader", "follower")), options=change)


def _brief_stall(rng: random.Random, at_ms: int) -> Fault:
    """Return a short fault that pauses a replica or stalls its link from the leader."""
    last_ms, name = rng.choice((10, 30, 60)), random_replica(rng)
    if rng.random() < 0.5:
        return Fault(at_ms=at_ms, kind="pause", target=name, last_ms=last_ms)
    return Fault(at_ms=at_ms, kind="stall", target="leader", last_ms=last_ms, options={"other": name})


def short_timeout_watches(seed: int) -> Scenario:
    """Variables change during a paginated prefix listing, while watchers time out and retry.

    There are few changes, so no later change can mask a missed one.
    """
    rng = seeded_rng(seed, "hasty watches")
    names = [f"f/{number}" for number in range(3, 7)]
    changes = tuple(
        Step(kind="set", name=name, think_ms=rng.choice((0, 200)))
        for name in (*names, *rng.choices(names, k=4))
    )
    watches = tuple(
        Step(
            kind="watch_folder",
            name="f/1",
            think_ms=rng.choice((0, 100)),  # the listing may finish while no call is waiting
            timeout_ms=timeout_ms,
            count=count,
        )
        for count in range(5)
        for timeout_ms in (rng.choice((20, 70, 110)), 1000)
    )
    watcher = ClientPlan(ttl_ms=3000, threads=(watches,))
    return Scenario(
        seed=seed,
        settings=Settings(latency_ms=10, tuning={"list_entries": 1}),
        clients=(ClientPlan(ttl_ms=3000, threads=(changes,)), *[watcher] * 3),
    )


def watch_bursts(seed: int) -> Scenario:
    """The leader defers variable watches, while they time out, are cancelled or lose their connection.

    Meanwhile the variable is set, deleted or expires, and the leader is replaced.
    """
    rng = seeded_rng(seed, "watch bursts")
    changes = tuple(
        Step(kind=kind, name="w1", think_ms=rng.choice((0, 50, 150, 300)), hold_ms=rng.choice((20, 300)))
        for kind in rng.choices(("set", "delete", "set_for_a_while"), (4, 1, 2), k=20)
    )

    def watcher() -> ClientPlan:
        steps = []
        for _ in range(20):
            timeout_ms, cancel_ms = rng.choice(((50, None), (200, None), (600, None), (600, 100)))
            steps.append(Step(kind="get", name="w1", timeout_ms=0))  # reads the revision to watch
            steps.append(Step(kind="watch", name="w1", timeout_ms=timeout_ms, cancel_ms=cancel_ms))
        return ClientPlan(ttl_ms=3000, threads=(tuple(steps),), reads_from_followers=rng.random() < 0.3)

    faults = []
    for at_ms in range(600, 2800, 700):
        kind = rng.choice(("crash", "transfer", "partition", "pause", "cut_client"))
        target = f"c{rng.randint(2, 5)}" if kind == "cut_client" else "leader"
        options = {"shape": "isolate", "clients": "some"} if kind == "partition" else {}
        last_ms = 0 if kind == "transfer" else 400
        faults.append(
            Fault(
                at_ms=at_ms + rng.randrange(200), kind=kind, target=target, last_ms=last_ms, options=options
            )
        )
    tuning = {"watch_burst": rng.choice((0, 0, 1)), "watches_deferred": rng.choice((2, 10))}
    return Scenario(
        seed=seed,
        settings=replace(QUICK, tuning=tuning),
        clients=(ClientPlan(ttl_ms=3000, threads=(changes,)), *(watcher() for _ in range(4))),
        faults=tuple(faults),
        heal_ms=3000,
    )


def shared_waits(seed: int) -> Scenario:
    """Each client has a crowd of subscribers and watchers, which join, time out and are cancelled.

    Besides the faults of `watch_bursts`, a client's responses are delayed until later writes have completed.
    """
    rng = seeded_rng(seed, "shared waits")

    def writes(name: str, *kinds: str) -> tuple[Step, ...]:
        return tuple(
            Step(kind=kind, name=name, think_ms=rng.choice((0, 0, 0, 50, 300)))
            for kind in rng.choices(kinds, (20, 1), k=30)
        )

    def reads(kind: str, name: str) -> tuple[Step, ...]:
        step = Step(kind=kind, name=name, timeout_ms=rng.choice((50, 200, 600)))
        return tuple(
            replace(step, think_ms=rng.choice((0, 0, rng.randrange(300))), cancel_ms=cancel_ms)
            for cancel_ms in rng.choices((None, 40), (5, 1), k=16)
        )

    topic = rng.choice(("t1", "last4"))
    writers = writes(topic, "publish", "delete_topic"), writes("iterated", "set", "delete")
    clients = [ClientPlan(ttl_ms=3000, threads=writers)]
    for subscribers, watchers in ((8, 0), (0, 5), (4, 3), (1, 1)):
        calls = [("read_topic", topic)] * subscribers + [("watch", "iterated")] * watchers
        clients.append(ClientPlan(ttl_ms=3000, threads=tuple(reads(*call) for call in calls)))
    delays = [
        Fault(at_ms=rng.randrange(400, 1500), kind="fade_client", target=name, last_ms=600)
        for name in ("c3", "c4")
    ]
    bursts = watch_bursts(seed)
    return replace(bursts, clients=tuple(clients), faults=sort_faults([*bursts.faults, *delays]))


def stale_read_ages(seed: int) -> Scenario:
    """Stale reads on partitioned, restarted or lagging replicas must report their age correctly."""
    rng = seeded_rng(seed, "old looks")
    counts = (Step(kind="count_up", name="own/", think_ms=60, timeout_ms=500),) * 90
    stale_reads = (Step(kind="look", name="own/", think_ms=150),) * 30
    faults = []
    for at_ms in range(600, 5500, 1600):
        kind, last_ms = rng.choice(("partition", "crash", "pause")), rng.choice((400, 1500))
        options = {"shape": "pair", "clients": "some"} if kind == "partition" else {}
        target = rng.choice((random_replica(rng), "leader"))
        faults.append(Fault(at_ms=at_ms, kind=kind, target=target, last_ms=last_ms, options=options))
    return Scenario(
        seed=seed,
        settings=QUICK,
        clients=(ClientPlan(ttl_ms=3000, threads=(counts, stale_reads)),) * 3,
        faults=tuple(faults),
        heal_ms=6000,
    )


def multi_change_transactions(seed: int) -> Scenario:
    """Transactions change objects repeatedly and read contended variables, while clients list queues."""
    rng = seeded_rng(seed, "changes together")
    kinds = {"list_items": 2, "change_together": 4, "fill_together": 4, "wait_for_pulse": 1}

    def steps() -> tuple[Step, ...]:
        return tuple(
            Step(
                kind=kind,
                name="own" if kind == "list_items" else "many",
                timeout_ms=0,  # a queue may be full or empty
                think_ms=rng.choice((0, 10, 40)),
                count=rng.randint(1, 3),
                hold_ms=rng.choice((0, 50)),
            )
            for kind in rng.choices(list(kinds), list(kinds.values()), k=25)
        )

    accounts = tuple(
        Step(kind=rng.choice(("transfer", "judge")), name="a1", think_ms=rng.choice((0, 5)), count=3)
        for _ in range(60)
    )
    faults = [
        Fault(at_ms=at_ms, kind=rng.choice(("crash", "partition", "pause")), target="leader", last_ms=300)
        for at_ms in range(400, 2500, 700)
    ]
    return Scenario(
        seed=seed,
        settings=replace(QUICK, snapshot_log_entries=rng.choice((10, 1_000_000))),
        clients=tuple(ClientPlan(ttl_ms=3000, threads=(steps(), accounts)) for _ in range(3)),
        faults=sort_faults(faults),
        heal_ms=3000,
    )


def stale_reads_during_outage(seed: int) -> Scenario:
    """Clients make stale reads while all replicas are briefly down."""
    rng = seeded_rng(seed, "looks at nobody")
    stale_reads = (Step(kind="look", name="own/", think_ms=20),) * 60
    faults = [
        Fault(at_ms=at_ms, kind="crash_many", target="all", last_ms=rng.choice((100, 400)))
        for at_ms in range(500, 3000, 800)
    ]
    clients = (ClientPlan(ttl_ms=3000, threads=(stale_reads,)),) * 2
    return Scenario(seed=seed, settings=QUICK, clients=clients, faults=tuple(faults), heal_ms=3500)


def old_messages(seed: int) -> Scenario:
    """Topic messages expire one by one after publishing has stopped."""
    rng = seeded_rng(seed, "old messages")
    messages = tuple(
        Step(kind="publish", name=name, think_ms=rng.choice((50, 250, 600)))
        for name in rng.choices(("aged300", "aged900"), k=8)
    )
    faults = (Fault(at_ms=rng.randrange(500, 3000), kind=rng.choice(("crash", "transfer")), target="leader"),)
    clients = (ClientPlan(ttl_ms=3000, threads=(messages,)), writer(90, 100))
    return Scenario(seed=seed, settings=QUICK, clients=clients, faults=faults, heal_ms=3500)


READER_SCENARIOS: Final = {
    "followers_read": followers_read,
    "many_names": many_names,
    "missed_folders": missed_prefix_changes,
    "changes_together": multi_change_transactions,
    "old_messages": old_messages,
    "shared_waits": shared_waits,
    "hasty_watches": short_timeout_watches,
    "old_looks": stale_read_ages,
    "looks_at_nobody": stale_reads_during_outage,
    "watch_bursts": watch_bursts,
}
