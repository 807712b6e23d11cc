"""The directed scenarios for queue features and crowds. `directed.py` registers them."""

import random
from collections.abc import Mapping

from msgspec.structs import replace

from raftcoord.testing.world.scheduler import seeded_rng
from simulator.kinds.queue import TIMED
from simulator.scenarios.directed_clients import QUICK
from simulator.scenarios.rare_cases import with_upgrade
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Step, sort_faults

_FAILURES = {"put_ranked": 3, "claim_nack": 8, "claim_abandon": 1, "claim_ack": 1, "requeue_dead": 2}
_PREFETCHING = {"put_much_work": 6, "prefetch": 6, "claim_ack": 1, "take_back": 1, "pause_queue": 1}
_WORKERS = {"put_much_work": 6, "work": 6, "claim_ack": 1, "take_back": 1, "pause_queue": 1}
_GROUPS = {"put_grouped": 24, "claim_ack": 14, "claim_nack": 10, "work": 6, "prefetch": 3, "ack_and_put": 4}
_GROUP_EXTRAS = {  # a seed enables about half
    "set_group_limit": 4,
    "take_work": 4,
    "put_work": 3,
    "claim_abandon": 1,
    "take_back": 2,
    "cancel_item": 2,
    "reschedule_item": 1,
    "requeue_dead": 1,
    "take_dead": 1,
    "clear_ranked": 1,
    "pause_queue": 1,
    "queue_status": 3,
}
_OUTCOMES = {
    "put_grouped": 24,
    "claim_ack": 8,
    "claim_nack": 8,
    "claim_snooze": 10,
    "claim_reject": 4,
    "skip": 6,
}
_OUTCOME_EXTRAS = {  # a seed enables about half
    "clear_group": 3,
    "requeue_group": 4,
    "list_group": 1,
    "skip_by_job_id": 3,
    "put_once": 3,
    "put_for_once": 3,
    "work": 4,
    # The model does not know what becomes of the blocker id of a rescheduled item.
    **{kind: weight for kind, weight in _GROUP_EXTRAS.items() if kind != "reschedule_item"},
}
_CONTROLS = {
    "put_once": 6,
    "put_work": 3,
    "take_work": 1,
    "claim_ack": 3,
    "claim_nack": 2,
    "claim_extend": 4,
    "take_back": 3,
    "cancel_item": 2,
    "reschedule_item": 2,
    "change_by_id": 1,
    "change_by_job_id": 1,
    "pause_queue": 1,
    "queue_status": 2,
    "replace_time_limit": 1,
}
_CROWDS = (
    ("q1", {"take": 6, "take_batch": 2, "put_many": 4, "drain": 2}),
    ("bounded3", {"put": 5, "put_many": 1, "take": 2, "take_batch": 2, "drain": 2}),
    ("work2", {"put_much_work": 3, "claim_ack": 6, "claim_nack": 2}),
    ("l1", {"read_lock": 5, "write_lock": 1}),
    ("e1", {"event_wait": 6, "event_set": 1, "event_clear": 2}),
    ("turns", {"take_turn": 9, "retry_after": 1}),
    ("p2", {"barrier_wait": 9, "abort_barrier": 1, "reset_barrier": 4}),
)


def crowds(seed: int) -> Scenario:
    """Many calls wait for one object, and serving them spans entries, snapshots, failovers and upgrades."""
    rng = seeded_rng(seed, "crowds")
    name, weights = rng.choice(_CROWDS)
    base = _with_crashes(seed, rng, name, weights, (0, 20))

    def thread(steps: tuple[Step, ...]) -> tuple[Step, ...]:
        return tuple(replace(step, timeout_ms=rng.choice((0, 20, 300, 300))) for step in steps)

    tuning = {"served_per_batch": rng.choice((0, 0, 1))}
    scenario = replace(
        base,
        settings=replace(base.settings, latency_ms=4, snapshot_log_entries=7, tuning=tuning),
        clients=tuple(replace(plan, threads=tuple(map(thread, plan.threads * 2))) for plan in base.clients),
    )
    return with_upgrade(scenario) if rng.random() < 0.5 else scenario


def dead_letters(seed: int) -> Scenario:
    """Items fail, become dead letters and are requeued, while clients and leaders crash."""
    return _with_crashes(seed, seeded_rng(seed, "dead_letters"), "work2", _FAILURES, (0, 0, 20))


def job_controls(seed: int) -> Scenario:
    """Claims time out or are taken back, items are cancelled or rescheduled, and the queue is paused."""
    return _with_crashes(seed, seeded_rng(seed, "job_controls"), TIMED, _CONTROLS, (0, 20, 70, 250))


def prefetching(seed: int) -> Scenario:
    """Workers prefetch items, with or without a time limit, while clients and leaders crash."""
    rng = seeded_rng(seed, "prefetching")
    return _with_crashes(seed, rng, rng.choice(("work2", TIMED)), _PREFETCHING, (0, 0, 0, 20, 70, 250))


def workers(seed: int) -> Scenario:
    """Workers run jobs with `work`, with or without a time limit, while clients and leaders crash."""
    rng = seeded_rng(seed, "workers")
    return _with_blocking_client(
        _with_crashes(seed, rng, rng.choice(("work2", TIMED)), _WORKERS, (0, 20, 250))
    )


def queue_groups(seed: int) -> Scenario:
    """Items of a few groups are retried, parked and dropped, across failovers, snapshots and upgrades."""
    return _with_groups(seed, seeded_rng(seed, "queue_groups"), _GROUPS, _GROUP_EXTRAS, "before groups")


def job_outcomes(seed: int) -> Scenario:
    """Grouped items are snoozed, rejected, skipped, cleared and requeued, also across the upgrade."""
    return _with_groups(seed, seeded_rng(seed, "job_outcomes"), _OUTCOMES, _OUTCOME_EXTRAS, "before snooze")


def _with_groups(
    seed: int, rng: random.Random, usual: dict[str, int], extras: dict[str, int], older_release: str
) -> Scenario:
    weights = usual | {kind: weight for kind, weight in extras.items() if rng.random() < 0.5}
    name = rng.choice(("jobs", "jobs", "bounded5", "work2", TIMED))  # "jobs" has no options
    if not name.startswith("work"):  # it has no dead-letter queue
        weights = {kind: weight for kind, weight in weights.items() if not kind.startswith("requeue")}
    base = _with_blocking_client(_with_crashes(seed, rng, name, weights, (0, 0, 0, 20, 70, 250)))
    budgets = ("admitted_per_batch", "leftovers_per_batch", "served_per_batch")
    tuning = {budget: 1 for budget in budgets if rng.random() < 0.4}
    scenario = replace(base, settings=replace(base.settings, tuning=tuning))
    return with_upgrade(scenario, (older_release, "this")) if rng.random() < 0.3 else scenario


def _with_blocking_client(base: Scenario) -> Scenario:
    return replace(base, clients=(replace(base.clients[0], is_synchronous=True), *base.clients[1:]))


def _with_crashes(
    seed: int, rng: random.Random, name: str, weights: Mapping[str, int], holds_ms: tuple[int, ...]
) -> Scenario:
    def step() -> Step:
        return Step(
            kind=rng.choices(list(weights), list(weights.values()))[0],
            name=name,
            think_ms=rng.choice((0, 20, 150)),
            timeout_ms=300,
            cancel_at_answer=rng.random() < 0.1,
            count=rng.randint(1, 3),
            hold_ms=rng.choice(holds_ms),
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


QUEUE_SCENARIOS = {
    make.__name__: make
    for make in (dead_letters, job_controls, prefetching, crowds, workers, queue_groups, job_outcomes)
}
