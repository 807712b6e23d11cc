"""The directed scenario for pushed topic reads. `directed.py` registers it."""

from msgspec.structs import replace

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.scenarios.directed_readers import watch_bursts
from simulator.scenarios.knobs import BOUNDS, PUSH_BOUNDS
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Step, sort_faults

# Other limits that refuse or interrupt a push.
_SHARED_BOUNDS = (
    "backlog_slice_ms",
    "read_answers_bytes",
    "reads_of_turn_bytes",
    "reads_pending",
    "subscribers_in_all",
    "subscribers_per_connection",
    "topic_read_bytes",
)


def pushed_topics(seed: int) -> Scenario:
    """Subscribers keep up with two topics, and then pause, time out, are cancelled or fall behind.

    Batches exceed the retention, topics are deleted, responses are delayed, and the leader is replaced.
    """
    rng = seeded_rng(seed, "pushes")
    names = rng.sample(("t1", "last4", "aged400"), 2)

    def writes(name: str) -> tuple[Step, ...]:
        return tuple(
            Step(kind=kind, name=name, count=rng.choice((1, 2, 6)), think_ms=rng.choice((0, 50, 150, 300)))
            for kind in rng.choices(("publish", "publish_many", "delete_topic"), (30, 5, 1), k=30)
        )

    def reads(name: str) -> tuple[Step, ...]:
        return tuple(
            Step(
                kind="read_topic",
                name=name,
                count=3,
                timeout_ms=rng.choice((0, 20, 200, 600, 600)),
                cancel_ms=rng.choices((None, 40), (6, 1))[0],
                think_ms=rng.choices((0, 30, 100, 2500), (30, 4, 4, 1))[0],
            )
            for _ in range(14)
        )

    # Every other thread reads from followers.
    subscribers = [
        ClientPlan(ttl_ms=3000, threads=tuple(reads(rng.choice(names)) for _ in range(threads)))
        for threads in (2, 2, 4, 6)
    ]
    bounds = PUSH_BOUNDS | {name: BOUNDS[name] for name in rng.sample(_SHARED_BOUNDS, 2)}
    tuning = {name: rng.choice(bound.small) for name, bound in bounds.items() if rng.random() < 0.4}
    bursts = watch_bursts(seed)
    delay = Fault(at_ms=rng.randrange(600, 2500), kind="fade_client", target="c3", last_ms=600)
    return replace(
        bursts,
        settings=replace(bursts.settings, tuning=tuning),
        clients=(ClientPlan(ttl_ms=3000, threads=tuple(map(writes, names))), *subscribers),
        faults=sort_faults([*rng.sample(bursts.faults, 2), delay]),
    )
