"""Scenarios small enough to run dozens of them in a test."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from simulator.checked_world import CheckedWorld
from simulator.os_patches import with_fixed_origins
from simulator.scenarios.scenario import ClientPlan, Fault, Scenario, Settings, Step
from simulator.simulation import _without_gc_and_logging

_T = TypeVar("_T")

CALLS = (
    ("set", "v1"),
    ("add", "n1"),
    ("put", "q1"),
    ("lock", "l1"),
    ("get", "v1"),
    ("take", "q1"),
    ("compare_and_set", "v1"),
    ("put_many", "bounded3"),
    ("drain", "bounded3"),
    ("locked", "l1"),
)

OTHER_CALLS = (
    ("event_set", "e1"),
    ("event_wait", "e1"),
    ("event_clear", "e1"),
    ("event_is_set", "e1"),
    ("semaphore", "s2"),
    ("semaphore_value", "s2"),
    ("semaphore", "anonymous1"),
    ("multilock", "l1+l2+l3"),
    ("multilock_holders", "l1+l2+l3"),
    ("rlock", "l1"),
    ("lock_holder", "l1"),
    ("lock_waiters", "l1"),
    ("read_lock", "l1"),
    ("write_lock", "l1"),
    ("rwlock_status", "l1"),
    ("publish", "last4"),
    ("publish_many", "last4"),
    ("read_topic", "last4"),
    ("topic_status", "last4"),
    ("update", "n1"),
    ("set_for_a_while", "w1"),
    ("set_ephemeral", "w2"),
    ("get_mortal", "w2"),
    ("put_much_work", "work2"),
    ("claim_ack", "work2"),
    ("claim_nack", "work2"),
    ("claim_abandon", "work2"),
    ("take_dead", "work2"),
)


def calling(*calls: tuple[str, str], clients: int = 1, **settings: Any) -> Scenario:
    """Return a fault-free scenario in which each client makes the given calls in order."""
    plan = ClientPlan(ttl_ms=1000, timeout_ms=4000, threads=(steps(*calls),))
    return Scenario(
        seed=1,
        settings=Settings(**{"election_timeout_ms": 150, "heartbeat_ms": 30, **settings}),
        clients=(plan,) * clients,
        heal_ms=2000,
    )


def steps(*calls: tuple[str, str], think_ms: int = 20) -> tuple[Step, ...]:
    """Return one thread's steps for the given (kind, name) calls."""
    return tuple(
        Step(kind=kind, name=name, think_ms=think_ms, timeout_ms=500, count=2, hold_ms=10)
        for kind, name in calls
    )


def scenario(
    *faults: Fault, seed: int = 1, clients: int = 2, rounds: int = 1, heal_ms: int = 1000, **settings: Any
) -> Scenario:
    """Return a scenario in which all clients repeat the same calls a few times."""
    plan = ClientPlan(ttl_ms=1000, timeout_ms=4000, threads=(steps(*CALLS * rounds), steps(*CALLS)))
    return Scenario(
        seed=seed,
        settings=Settings(**{"election_timeout_ms": 150, "heartbeat_ms": 30, **settings}),
        clients=(plan,) * clients,
        faults=faults,
        heal_ms=heal_ms,
    )


def fault(
    kind: str, target: str = "leader", *, at_ms: int = 300, last_ms: int = 300, **options: Any
) -> Fault:
    """Return a fault that occurs midway through such a scenario."""
    return Fault(at_ms=at_ms, kind=kind, target=target, last_ms=last_ms, options=options)


@contextmanager
def open_world(
    one: Scenario, on_event: Callable[[float, str, Any], None] | None = None
) -> Iterator[CheckedWorld]:
    """Yield a world and clean it up completely, since late finalizers could warn in another test."""
    with _without_gc_and_logging(), with_fixed_origins():
        world = CheckedWorld(one, on_event)
        try:
            yield world
        finally:
            world.close()
            world.__dict__.clear()


def after_run(
    one: Scenario,
    look: Callable[[CheckedWorld], _T],
    on_event: Callable[[float, str, Any], None] | None = None,
) -> _T:
    """Run a scenario to completion, then return the result of inspecting its world."""
    with open_world(one, on_event) as world:
        world.run()
        return look(world)
